//! One rank's replicated outputs: whether they are final, and their archive.

use std::cmp::Reverse;
use std::io;

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use holdfast_client::wire::job::CopyReport;
use holdfast_proto::checkpoint::Shard;
use holdfast_proto::id::{Attempt, Epoch, LeaseId, TenantId};
use holdfast_storage::machine::State;
use holdfast_storage::machine::state::Run;

use super::merged::{END_MARKER, add_listing};
use super::{Download, Outputs};
use crate::backend::{Archive, JobError};
use crate::merge::{Merge, Provenance, Selection};

/// Which attempt wrote some files. The newest sorts first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Age {
    Current,
    Earlier(Reverse<(Epoch, Attempt)>),
    /// The files were saved before cluster version 19, so their attempt is not recorded.
    Unknown,
}

impl Age {
    pub(super) fn of(state: &State, lease: LeaseId, rank: u32) -> Self {
        let history = state.output_history(lease).unwrap_or_default();
        match history.written_by(rank) {
            Some(writer) if writer == (history.epoch, history.attempt) => Self::Current,
            Some(writer) => Self::Earlier(Reverse(writer)),
            None => Self::Unknown,
        }
    }

    pub(super) fn warning(self, rank: u32) -> Option<String> {
        let Self::Earlier(Reverse((epoch, attempt))) = self else {
            return None;
        };
        Some(format!(
            "files of rank {rank} are from an earlier attempt (epoch {}, attempt {})",
            epoch.0, attempt.0
        ))
    }
}

/// Whether a rank of the last attempt has saved all the outputs that it had.
pub(super) fn is_final(state: &State, lease: LeaseId, rank: u32) -> bool {
    if let Some(history) = state.output_history(lease) {
        return history.saved.contains(&rank);
    }
    // A rank reports success only after saving.
    let placement = state.leases.get(&lease).and_then(|lease| lease.placement.as_ref());
    let members = placement.iter().flat_map(|placement| &placement.members);
    members
        .filter(|member| member.allocation.rank == rank)
        .all(|member| matches!(&member.run, Run::Exited(exit) if exit.is_success()))
}

/// Names the outputs of ranks that the last attempt did not have.
pub(super) fn surplus_warnings(state: &State, lease: LeaseId, ranks: usize) -> Vec<String> {
    let outputs = state.checkpoints_of(lease).into_iter().flat_map(|set| &set.outputs);
    outputs
        .filter(|shard| shard.rank as usize >= ranks && shard.bytes > 0)
        .map(|Shard { rank, .. }| {
            format!("an earlier attempt's outputs of rank {rank} are left out; use --rank {rank}")
        })
        .collect()
}

/// Archives a rank's outputs, plus the restored files that it also held but that only other ranks saved.
pub(super) async fn archive(download: &Download, state: &State, (tenant, own): Outputs) -> Result<Archive, JobError> {
    let (lease, rank) = (download.lease, own.rank);
    let age = Age::of(state, lease, rank);
    // Nothing is restored without a checkpoint, and outputs of earlier cluster versions are whole.
    let set = state
        .checkpoints_of(lease)
        .filter(|set| set.committed > 0 && age != Age::Unknown);
    let is_peer = |other: &&Shard| other.rank != rank && Age::of(state, lease, other.rank) == age;
    let peers: Vec<_> = set
        .iter()
        .flat_map(|set| &set.outputs)
        .filter(is_peer)
        .cloned()
        .collect();
    let archive = match peers.is_empty() {
        true => download.read_outputs((tenant, own), Selection::All).await?,
        false => with_restored(download.clone(), tenant, own, peers).await?,
    };
    let mut report = CopyReport::default();
    if download.query.merge && download.query.rank.is_none() && age != Age::Unknown {
        report.missing = surplus_warnings(state, lease, 1);
        report.missing.extend(age.warning(rank));
    }
    let trailer = (!report.missing.is_empty()).then(|| Ok(report.to_trailer()));
    Ok(archive.chain(stream::iter(trailer)).boxed())
}

async fn with_restored(
    download: Download,
    tenant: TenantId,
    own: Shard,
    peers: Vec<Shard>,
) -> Result<Archive, JobError> {
    let (mut merge, rank) = (Merge::default(), own.rank);
    let shards: Vec<_> = [own].into_iter().chain(peers).collect();
    for shard in &shards {
        let listing = download
            .read_outputs((tenant.clone(), shard.clone()), Selection::Listing)
            .await?;
        let effective_provenance = |provenance| match shard.rank == rank {
            true => Some(Provenance::Written),
            false => (provenance == Provenance::Restored).then_some(provenance),
        };
        let added = add_listing(&mut merge, shard.rank, effective_provenance, listing).await;
        added.map_err(|error| JobError::Unavailable(error.to_string()))?;
    }
    let (mut members, _) = merge.finish();
    if members.is_empty() {
        let (path, lease) = (&download.query.path, download.lease);
        return Err(JobError::NotFound(format!(
            "{path} is not among the outputs of {lease}"
        )));
    }
    let reads = shards.into_iter().filter_map(move |shard| {
        let selection = Selection::Members(members.remove(&shard.rank)?);
        let (download, outputs) = (download.clone(), (tenant.clone(), shard));
        Some(async move {
            download
                .read_outputs(outputs, selection)
                .await
                .map_err(io::Error::other)
        })
    });
    let end = stream::iter([Ok(Bytes::from_static(END_MARKER))]);
    Ok(stream::iter(reads).buffered(1).try_flatten().chain(end).boxed())
}
