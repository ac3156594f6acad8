//! The Raft log's in-memory index: each entry's position on disk, and a cache of recent entries (the tail).
//!
//! The handle updates `last`, `purged` and `tail` when it queues an operation. The writer updates `first` and `positions`
//! in the same order when it writes the operation. An entry is evicted from the tail only after it is written, so it is
//! always readable from memory or disk.

use std::collections::{BTreeSet, VecDeque};
use std::ops::Range;
use std::sync::Arc;

use super::entry::estimated_bytes;
use crate::journal::Position;
use crate::types::{Entry, LogId, Payload, Vote};

/// The handle's and the writer's views of the log, under one lock.
#[derive(Debug)]
pub(super) struct Index {
    /// The last saved vote; set once it is durable.
    pub(super) vote: Option<Vote>,
    pub(super) committed: Option<LogId>,
    /// The last submitted job at the time `committed` was set.
    committed_at: u64,
    pub(super) purged: Option<LogId>,
    pub(super) last: Option<LogId>,
    tail: VecDeque<CachedEntry>,
    tail_bytes: usize,
    tail_bytes_max: usize,
    /// Index of the first entry in `positions`.
    first: u64,
    positions: VecDeque<Position>,
    /// Jobs up to this one are in the file.
    written: u64,
    /// Jobs up to this one are durable.
    pub(super) durable: u64,
    /// The last submitted job.
    pub(super) submitted: u64,
    /// The last membership entry appended since the log was opened, with its voters.
    voters: Option<(LogId, BTreeSet<u64>)>,
    /// The log index and job of the last entry that may have demoted a voter.
    demotion: Option<(u64, u64)>,
    /// The error that stopped the log, if any.
    pub(super) failed: Option<Arc<str>>,
}

#[derive(Debug)]
struct CachedEntry {
    entry: Entry,
    /// The job that writes it.
    job: u64,
}

/// The sources of a contiguous range of entries.
#[derive(Debug, Default)]
pub(super) struct ReadPlan {
    /// The start of the range, to be read from disk.
    pub(super) positions: Vec<Position>,
    /// The rest of the range, from the cache.
    pub(super) entries: Vec<Entry>,
}

impl Index {
    pub(super) fn new(tail_bytes_max: usize) -> Self {
        Self {
            vote: None,
            committed: None,
            committed_at: 0,
            purged: None,
            last: None,
            tail: VecDeque::new(),
            tail_bytes: 0,
            tail_bytes_max,
            first: 0,
            positions: VecDeque::new(),
            written: 0,
            durable: 0,
            submitted: 0,
            voters: None,
            demotion: None,
            failed: None,
        }
    }

    /// Allocates the next job number. Jobs are numbered from 1 in write order.
    pub(super) fn next_job_number(&mut self) -> u64 {
        self.submitted += 1;
        self.submitted
    }

    /// Sets the commit index, which the writer persists with a later group.
    pub(super) fn commit(&mut self, id: LogId) {
        self.committed = Some(id);
        self.committed_at = self.submitted;
    }

    /// Returns the commit index if it is safe to write after `job`, that is, if no job submitted before it is
    /// outstanding. Written ahead of an append or truncation, it could mark stale entries in the file as committed.
    pub(super) fn committed_after(&self, job: u64) -> Option<LogId> {
        self.committed.filter(|_| self.committed_at <= job)
    }

    /// Returns the index range of the unpurged entries.
    fn bounds(&self) -> Range<u64> {
        let end = self.last.map_or(0, |id| id.index + 1);
        let first_cached = self.tail.front().map(|cached| cached.entry.log_id.index);
        let first_known = if self.positions.is_empty() {
            first_cached.unwrap_or(end)
        } else {
            self.first
        };
        let after_purge = self.purged.map_or(0, |id| id.index + 1);
        first_known.max(after_purge)..end
    }

    /// Whether any entry has a position on disk.
    pub(super) fn has_positions(&self) -> bool {
        !self.positions.is_empty()
    }

    /// Returns the actual and expected first index of a replayed log, if they differ.
    pub(super) fn gap(&self) -> Option<(u64, u64)> {
        let expected = self.purged.map_or(0, |id| id.index + 1);
        (self.has_positions() && self.first != expected).then_some((self.first, expected))
    }

    /// Caches an entry that `job` will write.
    pub(super) fn append(&mut self, entry: Entry, job: u64) {
        let index = entry.log_id.index;
        let next = self.last.map(|id| id.index + 1);
        assert!(
            next.is_none_or(|next| next == index),
            "entry {index} appended after {:?}",
            self.last
        );
        self.last = Some(entry.log_id);
        self.tail_bytes += estimated_bytes(&entry);
        if let Payload::Membership(membership) = &entry.payload {
            let voters = membership.voter_ids().collect();
            // Another leader's entry may have been truncated, or replaced by a snapshot.
            let previous = self
                .voters
                .take()
                .filter(|(id, _)| id.leader_id == entry.log_id.leader_id);
            if previous.is_none_or(|(_, previous)| !previous.is_subset(&voters)) {
                self.demotion = Some((index, job));
            }
            self.voters = Some((entry.log_id, voters));
        }
        self.tail.push_back(CachedEntry { entry, job });
    }

    /// Whether an entry before `end` may demote a voter and is not durable yet.
    pub(super) fn has_unsynced_demotion(&self, end: u64) -> bool {
        self.demotion
            .is_some_and(|(index, job)| index < end && job > self.durable)
    }

    /// Removes the entries after `after`.
    pub(super) fn truncate(&mut self, after: Option<LogId>) {
        let end = after.map_or(0, |id| id.index + 1);
        while self.tail.back().is_some_and(|cached| cached.entry.log_id.index >= end) {
            self.drop_back();
        }
        // Nothing is removed when the log ends before `after`.
        if self.last.is_some_and(|last| last.index >= end) {
            self.last = after.or(self.purged);
        }
    }

    /// Removes the entries up to and including `upto`.
    pub(super) fn purge(&mut self, upto: LogId) {
        while self
            .tail
            .front()
            .is_some_and(|cached| cached.entry.log_id.index <= upto.index)
        {
            self.drop_front();
        }
        self.purged = self.purged.max(Some(upto));
        // Compare indexes, not log ids: a snapshot can supersede a later leader's uncommitted entries, whose ids are
        // higher.
        if self.last.is_none_or(|last| last.index <= upto.index) {
            self.last = self.purged;
        }
    }

    /// Records where the writer put an entry.
    pub(super) fn push_position(&mut self, index: u64, position: Position) {
        if self.positions.is_empty() {
            self.first = index;
        }
        assert_eq!(
            index,
            self.first + self.positions.len() as u64,
            "the writer's entries are not consecutive"
        );
        self.positions.push_back(position);
    }

    /// Applies a truncation to the writer's view.
    pub(super) fn truncate_positions(&mut self, after: Option<LogId>) {
        let end = after.map_or(0, |id| id.index + 1);
        self.positions.truncate(end.saturating_sub(self.first) as usize);
    }

    /// Applies a purge to the writer's view.
    pub(super) fn purge_positions(&mut self, upto: LogId) {
        let removed = (upto.index + 1)
            .saturating_sub(self.first)
            .min(self.positions.len() as u64);
        self.positions.drain(..removed as usize);
        self.first += removed;
    }

    /// Marks jobs up to `job` as written, and evicts written entries while the cache is over its limit.
    pub(super) fn mark_written(&mut self, job: u64) {
        self.written = job;
        while self.tail_bytes > self.tail_bytes_max
            && self.tail.front().is_some_and(|cached| cached.job <= self.written)
        {
            self.drop_front();
        }
    }

    /// Locates the entries of `range`, clamped to the log's bounds, until `bytes_max` is reached.
    pub(super) fn plan_read(&self, range: Range<u64>, bytes_max: usize) -> ReadPlan {
        let bounds = self.bounds();
        let (start, end) = (range.start.max(bounds.start), range.end.min(bounds.end));
        let mut plan = ReadPlan::default();
        let cached_from = self.tail.front().map_or(bounds.end, |cached| cached.entry.log_id.index);
        let mut bytes = 0;
        for index in start..end {
            if bytes >= bytes_max {
                break;
            }
            if index < cached_from {
                let position = self.positions[(index - self.first) as usize];
                bytes += position.size as usize;
                plan.positions.push(position);
            } else {
                let entry = &self.tail[(index - cached_from) as usize].entry;
                bytes += estimated_bytes(entry);
                plan.entries.push(entry.clone());
            }
        }
        plan
    }

    fn drop_front(&mut self) {
        if let Some(cached) = self.tail.pop_front() {
            self.tail_bytes -= estimated_bytes(&cached.entry);
        }
    }

    fn drop_back(&mut self) {
        if let Some(cached) = self.tail.pop_back() {
            self.tail_bytes -= estimated_bytes(&cached.entry);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::LeaderId;

    /// Until a queued truncation is written, the file may hold another leader's entries at the commit index.
    #[test]
    fn commit_index_is_written_after_earlier_jobs() {
        let leader_id = LeaderId { term: 2, node_id: 1 };
        let (mut index, id) = (Index::new(0), LogId { leader_id, index: 7 });
        let (before, truncation) = (index.next_job_number(), index.next_job_number());
        index.commit(id);
        assert_eq!(index.committed_after(before), None);
        assert_eq!(index.committed_after(truncation), Some(id));
    }
}
