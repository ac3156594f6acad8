//! Measures and limits the volumes of each shared root, and removes deleted ones. One of the root's nodes does so.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::{Arc, Weak};
use std::time::Duration;

use holdfast_base::share::Party;
use holdfast_proto::id::{LeaseId, Name};
use holdfast_proto::setting::Setting;
use holdfast_proto::volume::VolumeName;
use holdfast_proto::volume::shared::{RootAction, SharedRoot};
use holdfast_storage::machine::State;
use tokio::task::JoinHandle;

use super::SharedVolume;
use crate::admission::Work;
use crate::context::{JobContext, printable};
use crate::remote::{Location, Operation};

const TICK: Duration = Duration::from_secs(1);
/// A volume that no lease writes is measured this much less often. Programs outside the cluster may still change it.
const IDLE_FACTOR: u64 = 10;
/// The pause after a walk, as a multiple of its duration, so that a large tree does not keep the file server busy.
const PAUSE_FACTOR: u64 = 4;

/// The upkeep of one directory.
#[derive(Default)]
struct Upkeep {
    /// Returns the size that it has found.
    task: Option<JoinHandle<Option<u64>>>,
    /// When the last task began and ended.
    last_ms: Option<(u64, u64)>,
    bytes: Option<u64>,
    /// The directory may have changed since that task began.
    is_stale: bool,
}

impl Upkeep {
    /// Starts `task` if the last one has ended long enough ago.
    async fn advance(
        &mut self,
        context: &Arc<JobContext>,
        party: Party,
        task: impl FnOnce(&JobContext) -> io::Result<Option<u64>> + Send + 'static,
    ) {
        let now_ms = context.clock.boot_ms();
        if let Some(ended) = self.task.take_if(|task| task.is_finished()) {
            self.bytes = ended.await.ok().flatten();
            self.last_ms = self.last_ms.map(|(began_ms, _)| (began_ms, now_ms));
        }
        let interval_ms = context.config.snapshot_interval_ms * if self.is_stale { 1 } else { IDLE_FACTOR };
        // A task is seen to have ended only at the next tick.
        let took_ms = |(began_ms, ended_ms): (u64, u64)| (ended_ms - began_ms).saturating_sub(TICK.as_millis() as u64);
        let is_due = |last: (u64, u64)| now_ms >= last.1 + interval_ms.max(PAUSE_FACTOR * took_ms(last));
        if self.task.is_none() && self.last_ms.is_none_or(is_due) {
            (self.last_ms, self.is_stale) = (Some((now_ms, now_ms)), false);
            self.task = Some(context.spawn(Work::Upkeep(party), |context| {
                let failed = |error: &io::Error| tracing::info!(%error, "cannot maintain a shared volume");
                task(context).inspect_err(failed).ok().flatten()
            }));
        }
    }
}

fn measure(context: &JobContext, id: LeaseId) -> io::Result<Option<u64>> {
    let Some(volume) = SharedVolume::find(context, id)? else {
        return Ok(None);
    };
    volume.open(context)?;
    let applied = volume.apply_quota(context).unwrap_or(Ok(None));
    let warning = applied
        .as_ref()
        .err()
        .map(|error| printable(&format!("its quota command failed: {error}")));
    let operation = Operation::Measure(volume.location.clone());
    let bytes = match applied {
        Ok(Some(bytes)) => bytes,
        _ => super::run(context, &volume.location.root, &operation, |_, _| Ok(()))?,
    };
    volume.report(context, bytes, warning);
    Ok(Some(bytes))
}

fn remove(context: &JobContext, name: Name, location: Location) -> io::Result<Option<u64>> {
    let action = Box::new(RootAction::Purged(context.node, location.directory.clone()));
    super::run::<()>(context, &location.root.clone(), &Operation::Remove(location), |_, _| {
        Ok(())
    })?;
    context.set(Setting::SharedRoot(name, action));
    Ok(None)
}

/// Returns the volumes that placed leases may write.
fn written(state: &State) -> BTreeSet<VolumeName> {
    let written = state.placed_leases().flat_map(|lease| {
        let mounts = state.mounts_of(lease.id()).iter().filter(|mount| mount.may_write());
        mounts.map(|mount| mount.of(&lease.requested.tenant))
    });
    written.collect()
}

/// Advances the upkeep of each directory of the roots that this node keeps, and forgets all others.
async fn advance(context: &Arc<JobContext>, all: &mut BTreeMap<String, Upkeep>) {
    let (state, mut earlier) = ((context.state)(), std::mem::take(all));
    let keeps = |(_, root): &(&Name, &SharedRoot)| {
        state.nodes_offering(root).min_by_key(|node| !state.may_vote(*node)) == Some(context.node)
    };
    for (name, root) in state.shared_roots().iter().filter(keeps) {
        let written = written(&state);
        for volume in state.volumes_on(name) {
            let Some(shared) = &volume.record.on_root else { continue };
            let (mut upkeep, id) = (earlier.remove(&shared.directory).unwrap_or_default(), volume.id());
            upkeep.is_stale |= written.contains(volume.name) || upkeep.bytes != volume.status.measured_bytes;
            let party = Party::Tenant(volume.name.tenant.clone());
            upkeep
                .advance(context, party, move |context| measure(context, id))
                .await;
            all.insert(shared.directory.clone(), upkeep);
        }
        for directory in &root.deleted {
            let key = format!("/{directory}");
            let mut upkeep = earlier.remove(&key).unwrap_or_default();
            let tenant = directory.split_once('/').and_then(|(tenant, _)| tenant.parse().ok());
            let (name, root, directory) = (name.clone(), root.directory(), directory.clone());
            let location = Location {
                root,
                directory,
                owner: None,
            };
            // A tenant has one thread, so this follows a measurement that could still create the directory.
            let party = tenant.map_or(Party::Anonymous, Party::Tenant);
            upkeep.is_stale = true;
            upkeep
                .advance(context, party, move |context| remove(context, name, location))
                .await;
            all.insert(key, upkeep);
        }
    }
}

/// Runs until the node stops.
pub(crate) async fn run(context: Weak<JobContext>) {
    let mut all = BTreeMap::new();
    while let Some(context) = context.upgrade() {
        advance(&context, &mut all).await;
        drop(context);
        tokio::time::sleep(TICK).await;
    }
}
