//! Decides which working copy may replace a volume's current snapshot.
//!
//! That right begins when an attempt is accepted, and outlasts the lease: it ends with the final snapshot, or when another
//! writer takes over. So a failed save, a reboot or a lost node that returns in time loses nothing.

use std::collections::BTreeSet;

use holdfast_proto::billing::account::Cause;
use holdfast_proto::checkpoint::{Contents, ShardedCheckpoint};
use holdfast_proto::lease::EndReason;
use holdfast_proto::node::NodeStatus;
use holdfast_proto::rejection::Rejection;
use holdfast_proto::time::Timestamp;
use holdfast_proto::version::RELEASE_0_4;
use holdfast_proto::volume::{
    FINAL, INCONSISTENT, NewSnapshot, PERIODIC, RECOVERED, Rollback, SaveReport, VolumeName, VolumeProblem, WorkingCopy,
};

use super::{Change, check_quota};
use crate::machine::State;
use crate::machine::decide::{checkpoint, fees, settle, validate};
use crate::machine::draft::Draft;
use crate::machine::volume::history;

/// How much a volume may grow while its tenant is over the quota: enough to log in and delete files.
pub(super) const OVER_QUOTA_BYTES: u64 = 64 << 20;

pub(super) fn warning_of(list: &[ShardedCheckpoint], id: u64) -> Option<String> {
    list.iter()
        .find(|snapshot| snapshot.id == id)?
        .contents
        .as_ref()?
        .warning
        .clone()
}

impl Change {
    /// The current snapshot, and those that leases and services read.
    pub(super) fn snapshots_in_use(&self, state: &State) -> BTreeSet<u64> {
        let read = state.readers_of(&self.name).filter_map(|(_, snapshot)| snapshot);
        read.chain(super::service_snapshots(state, &self.name).map(|(_, id)| id))
            .chain(self.status.head)
            .collect()
    }

    /// Adds a snapshot under this entry's index, and drops those that are no longer kept.
    pub(super) fn add(&mut self, draft: &Draft, new: &NewSnapshot, name: &str, taken: Timestamp) {
        let (id, bytes, mut contents) = (draft.index(), new.shard.bytes, Contents::default());
        (contents.total_bytes, contents.shared_bytes, contents.parent) =
            (bytes, new.shared_bytes.min(bytes), new.parent);
        contents.added_bytes = vec![bytes - contents.shared_bytes];
        contents.image_id = self.record.image_id;
        contents.warning = self
            .status
            .warning
            .clone()
            .filter(|_| self.status.head == Some(id) || name == INCONSISTENT);
        self.files.committed = id;
        self.files.list.push(ShardedCheckpoint {
            id,
            step: id,
            name: name.to_owned(),
            taken,
            manifest: new.shard.root.digest,
            bytes,
            shards: vec![new.shard.clone()],
            contents: Some(Box::new(contents)),
        });
        let retained = match draft.level() >= RELEASE_0_4 {
            true => history::retained_by_age(&self.files.list, draft.at()),
            false => history::retained(&self.files.list),
        };
        let kept = &retained | &self.snapshots_in_use(draft.state());
        history::prune(&mut self.files.list, |id| kept.contains(&id));
    }

    pub(super) fn annotate(&mut self, id: u64, change: impl FnOnce(&mut Contents)) {
        let found = self.files.list.iter_mut().find(|snapshot| snapshot.id == id);
        if let Some(contents) = found.and_then(|snapshot| snapshot.contents.as_mut()) {
            change(contents);
        }
    }

    /// Makes snapshot `id` current, with its image. No node has a matching working copy.
    pub(super) fn replace_head(&mut self, draft: &Draft, id: u64) {
        assert!(self.status.dirty.is_none(), "{} would have two writers", self.name);
        self.mark_final();
        self.use_image_of(id);
        let status = &mut self.status;
        (status.head, status.saved, status.saved_index) = (Some(id), draft.at(), draft.index());
        (status.clean_on, status.warning) = (None, warning_of(&self.files.list, id));
        status
            .rollback
            .take_if(|rollback| id < draft.index() || rollback.at < draft.at());
    }

    /// Relabels a periodic current snapshot as final (taken at a stop), so that it is retained longer.
    fn mark_final(&mut self) {
        let head = self
            .files
            .list
            .iter_mut()
            .find(|snapshot| Some(snapshot.id) == self.status.head);
        if let Some(head) = head.filter(|head| head.name == PERIODIC) {
            FINAL.clone_into(&mut head.name);
        }
    }

    /// Fences the dirty working copy, if there is one.
    pub(super) fn supersede(&mut self, draft: &Draft) {
        let status = &mut self.status;
        let Some(copy) = status.dirty.take() else { return };
        status.superseded.push(copy);
        status
            .superseded_images
            .extend(self.record.image_id.map(|id| (copy.node, id)));
        let node = draft
            .state()
            .nodes
            .get(&copy.node)
            .filter(|_| draft.level() >= RELEASE_0_4);
        status.rollback_node_lost = node
            .filter(|node| node.status == NodeStatus::Lost)
            .map(|node| node.since);
        status
            .superseded
            .retain(|copy| draft.state().status_of(copy.node) != NodeStatus::Removed);
        let inherited = status.rollback.and(status.rollback_warning.take());
        let warning = match draft.level() >= RELEASE_0_4 {
            true => status.head.and_then(|head| warning_of(&self.files.list, head)),
            false => status.warning.clone(),
        };
        status.rollback_warning = warning.or(inherited);
        status.rollback = Some(Rollback {
            node: copy.node,
            at: draft.at(),
            files_from: status.saved,
        });
        (status.failure, status.over_limit, status.rollback_cause) = (None, false, None);
    }
}

/// Applies a node's save report. The final snapshot of a fenced working copy is kept as a recovered snapshot, and does
/// not become current.
pub(super) fn report(
    draft: &mut Draft,
    name: &VolumeName,
    copy: WorkingCopy,
    report: &SaveReport,
) -> Result<(), Rejection> {
    let volume = draft.state().volume(name)?;
    let (mut change, is_current) = (Change::of(volume), volume.status.dirty == Some(copy));
    let fenced = Err(volume.conflict(VolumeProblem::Superseded));
    if volume.unsaved_on(copy.node) != Some(copy) {
        return fenced;
    }
    change.status.superseded.retain(|other| *other != copy);
    match report {
        SaveReport::Failed(why) | SaveReport::OverLimit(why) if is_current => {
            validate::text("failure", why)?;
            change.status.failure = Some(why.clone());
            change.status.over_limit = matches!(report, SaveReport::OverLimit(_));
        }
        SaveReport::Lost if is_current => {
            let cause = change.status.failure.clone().filter(|_| draft.level() >= RELEASE_0_4);
            change.supersede(draft);
            change.status.rollback_cause = cause;
            change.status.superseded.retain(|other| *other != copy);
        }
        SaveReport::Lost => {}
        SaveReport::Saved {
            since,
            taken,
            is_final,
            snapshot,
            warning,
        } => {
            // A proposal can be applied twice, or after a later one.
            if (is_current && *since <= volume.status.saved_index) || (!is_current && !is_final) {
                return fenced;
            }
            validate::text("warning", warning.as_deref().unwrap_or_default())?;
            snapshot
                .iter()
                .try_for_each(|new| checkpoint::check_holders(draft, &new.shard))?;
            let (status, taken) = (&mut change.status, draft.at().min(*taken));
            let name = match (draft.level() >= RELEASE_0_4, is_final, warning) {
                _ if !is_current => RECOVERED,
                (true, true, _) => FINAL,
                (true, false, Some(_)) => INCONSISTENT,
                _ => PERIODIC,
            };
            if is_current {
                status.saved_index = draft.index().min(*since);
                (status.failure, status.over_limit, status.warning) = (None, false, warning.clone());
            }
            if is_current && name != INCONSISTENT {
                (status.saved, status.head) = (taken, snapshot.as_ref().map(|_| draft.index()).or(status.head));
            }
            if let Some(new) = snapshot {
                change.add(draft, new, name, taken);
            }
            if !is_current {
                let image = volume
                    .status
                    .superseded_images
                    .iter()
                    .find(|(node, _)| *node == copy.node);
                change.annotate(draft.index(), |contents| contents.image_id = image.map(|(_, id)| *id));
            }
            if is_current && *is_final {
                (change.status.dirty, change.status.clean_on) = (None, Some(copy.node));
                change.mark_final();
            }
        }
        SaveReport::Failed(_) | SaveReport::OverLimit(_) => return fenced,
    }
    change.emit(draft);
    enforce_quota(draft, name);
    Ok(())
}

/// A snapshot is never rejected for its size. Instead, a writer is stopped if it keeps growing the volume while over
/// quota.
fn enforce_quota(draft: &mut Draft, name: &VolumeName) {
    let state = draft.state();
    let Ok(volume) = state.volume(name) else { return };
    let (mut change, bytes) = (Change::of(volume), volume.head().map_or(0, |shard| shard.bytes));
    let bytes_max = volume
        .status
        .bytes_max
        .unwrap_or(bytes.saturating_add(OVER_QUOTA_BYTES));
    change.status.bytes_max = check_quota(state, name, 0).is_err().then_some(bytes_max);
    let is_over = change.status.bytes_max.is_some_and(|limit| bytes > limit) && volume.status.dirty.is_some();
    let stopped = state
        .writer_of(volume)
        .filter(|lease| is_over && lease.end_reason().is_none())
        .cloned();
    change.emit(draft);
    if let Some(lease) = stopped {
        fees::warn(draft, &lease, Cause::Storage, draft.at());
        settle::end(draft, lease.id(), EndReason::Capped);
    }
}
