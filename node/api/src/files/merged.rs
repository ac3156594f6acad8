//! Merges all ranks' files into one archive. Each rank lists its files, then sends only those that the merge selects
//! from it.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::join_all;
use futures_util::{StreamExt, TryStreamExt, stream};
use holdfast_client::wire::job::CopyReport;
use holdfast_proto::id::NodeId;
use holdfast_proto::job::relative_parts;
use holdfast_storage::machine::State;

use super::saved::{self, Age};
use super::{Download, Outputs};
use crate::auth::Caller;
use crate::backend::{Archive, JobError};
use crate::merge::{ListingEntry, Merge, Provenance, Selection};
use crate::problem::Failure;

/// Most memory for the listings of one download: about a million entries.
pub(super) const MEMORY_BYTES_MAX: usize = 128 << 20;
/// Two empty blocks end a tar archive.
pub(super) const END_MARKER: &[u8] = &[0; 1024];

enum Source {
    Node(NodeId),
    Outputs(Outputs),
}

/// The files that one rank can supply.
struct RankFiles {
    rank: u32,
    /// `None` if the rank has nothing at the requested path.
    listing: Option<(Source, Archive)>,
    /// The attempt that wrote these files. Files from a newer attempt take precedence.
    age: Age,
    /// Why the listing may be incomplete.
    failure: Option<Failure>,
}

async fn unless_empty(source: Source, listing: Archive) -> Option<(Source, Archive)> {
    let mut listing = listing
        .try_filter(|chunk| std::future::ready(!chunk.is_empty()))
        .boxed();
    let first = listing.next().await?;
    Some((source, stream::iter([first]).chain(listing).boxed()))
}

/// Whether all of the path is replicated when the workload exits.
fn is_output(download: &Download, state: &State) -> bool {
    let path = &download.query.path;
    let wanted = relative_parts(path.strip_prefix("/workspace/").unwrap_or(path));
    let outputs = state.job_of(download.lease).into_iter().flat_map(|job| &job.outputs);
    let mut paths = outputs
        .filter(|output| output.url.is_none())
        .filter_map(|output| relative_parts(&output.path));
    wanted.is_some_and(|wanted| paths.any(|path| wanted.starts_with(&path)))
}

/// Lists a rank's files from its node or, if that yields nothing, from its replicated outputs.
async fn list_rank(download: &Download, caller: &Caller, state: &State, rank: u32) -> RankFiles {
    let from_node = async {
        let node = download.node(caller, state, rank).await?;
        let listing = download.read_node(node, rank, Selection::Listing).await?;
        Ok(unless_empty(Source::Node(node), listing).await)
    };
    let (listing, failure) = from_node
        .await
        .map_or_else(|failure| (None, Some(failure)), |listing| (listing, None));
    let mut files = RankFiles {
        rank,
        listing,
        age: Age::Current,
        failure,
    };
    let is_archived = !state.leases.contains_key(&download.lease);
    if is_archived {
        files.failure = Some(JobError::NotFound("no outputs of its last attempt are stored".to_owned()).into());
    }
    let Some(outputs) = download
        .outputs(caller, state, rank)
        .filter(|_| files.listing.is_none())
    else {
        return files;
    };
    let is_final = saved::is_final(state, download.lease, rank);
    match download.read_outputs(outputs.clone(), Selection::Listing).await {
        Ok(listing) => {
            files.listing = unless_empty(Source::Outputs(outputs), listing).await;
            files.age = match Age::of(state, download.lease, rank) {
                Age::Unknown if is_final && files.failure.is_some() => Age::Current,
                age => age,
            };
            files
                .failure
                .take_if(|_| is_final && (is_archived || is_output(download, state)));
        }
        Err(error) => files.failure = Some(error.into()),
    }
    files
}

/// Returns once every rank has begun to respond, because whole listings can take longer than a client waits for headers.
pub(super) async fn archive(
    download: Download,
    caller: &Caller,
    state: &State,
    ranks: Vec<u32>,
) -> Result<Archive, Failure> {
    let mut by_rank = join_all(ranks.into_iter().map(|rank| list_rank(&download, caller, state, rank))).await;
    if by_rank.iter().all(|files| files.listing.is_none()) {
        let absent = JobError::NotFound(format!(
            "{}: No such file or directory on any rank",
            download.query.path
        ));
        return Err(by_rank
            .into_iter()
            .find_map(|files| files.failure)
            .unwrap_or_else(|| absent.into()));
    }
    by_rank.sort_by_key(|files| files.age);
    let warnings = saved::surplus_warnings(state, download.lease, by_rank.len());
    Ok(stream::once(send(Arc::new(download), by_rank, warnings))
        .try_flatten()
        .boxed())
}

/// Adds a rank's listing to the merge. `effective_provenance` returns the provenance that decides an entry's
/// precedence, or `None` to skip the entry.
pub(super) async fn add_listing(
    merge: &mut Merge,
    rank: u32,
    effective_provenance: impl Fn(Provenance) -> Option<Provenance>,
    mut listing: Archive,
) -> io::Result<()> {
    let mut line = Vec::new();
    while let Some(chunk) = listing.try_next().await? {
        for part in chunk.split_inclusive(|byte| *byte == b'\n') {
            line.extend_from_slice(part);
            if part.ends_with(b"\n") {
                let mut listed: ListingEntry = serde_json::from_slice(&line)?;
                if let Some(provenance) = effective_provenance(listed.version.provenance) {
                    listed.version.provenance = provenance;
                    merge.add(rank, listed);
                }
                line.clear();
            }
        }
        if merge.bytes + line.len() > MEMORY_BYTES_MAX {
            return Err(io::Error::other("too many files to merge; copy one rank at a time"));
        }
    }
    Ok(())
}

async fn send(download: Arc<Download>, by_rank: Vec<RankFiles>, warnings: Vec<String>) -> io::Result<Archive> {
    let newest = by_rank
        .iter()
        .find(|files| files.listing.is_some())
        .map(|files| files.age);
    let (mut merge, mut sources, mut failures) = (Merge::default(), Vec::new(), BTreeMap::new());
    for RankFiles {
        rank,
        listing,
        age,
        failure,
    } in by_rank
    {
        failures.extend(failure.map(|failure| (rank, failure)));
        let Some((source, listing)) = listing else { continue };
        sources.push((rank, age, source));
        // Files of older attempts get the lowest precedence.
        let effective_provenance = |own| Some(if Some(age) == newest { own } else { Provenance::Given });
        if let Err(error) = add_listing(&mut merge, rank, effective_provenance, listing).await {
            failures.insert(rank, JobError::Unavailable(error.to_string()).into());
        }
    }
    let decided_by = merge.decided_by().filter(|_| newest == Some(Age::Current));
    let (mut members, differing) = merge.finish();
    let root = download.query.path.trim_end_matches('/');
    let full_path = |path: String| match root {
        "" | "." => path,
        _ if path.is_empty() => root.to_owned(),
        _ => format!("{root}/{path}"),
    };
    let mut report = CopyReport::new(differing.into_iter().map(full_path).collect());
    let used = sources.iter().filter(|(rank, ..)| members.contains_key(rank));
    report.missing = used
        .filter_map(|(rank, age, _)| age.warning(*rank))
        .chain(warnings)
        .collect();
    for (rank, failure) in failures {
        let problem = failure.problem();
        report
            .missing
            .push(format!("files of rank {rank} may be missing: {}", problem.detail));
        // Scratch space expires. Serve the remaining files then, unless nothing is left of rank 0.
        let has_expired = problem.status == 404 && sources.iter().any(|(rank, ..)| *rank == 0);
        report.incomplete |= !has_expired && decided_by.is_none_or(|winner| rank < winner);
    }
    let fetch = move |(rank, _, source): (u32, Age, Source)| {
        let (download, selection) = (download.clone(), members.remove(&rank).map(Selection::Members));
        async move {
            let archive = match (source, selection) {
                (_, None) => Ok(stream::empty().boxed()),
                (Source::Node(node), Some(selection)) => download.read_node(node, rank, selection).await,
                (Source::Outputs(outputs), Some(selection)) => {
                    download.read_outputs(outputs, selection).await.map_err(Failure::from)
                }
            };
            archive.map_err(|failure| io::Error::other(failure.problem().detail.clone()))
        }
    };
    let end = [Ok(Bytes::from_static(END_MARKER)), Ok(report.to_trailer())];
    Ok(stream::iter(sources)
        .then(fetch)
        .try_flatten()
        .chain(stream::iter(end))
        .boxed())
}
