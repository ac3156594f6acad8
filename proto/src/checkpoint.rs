//! Sharded checkpoints as the log records them. File lists and data stay in the nodes' chunk stores.
//!
//! Stored as optional fields (see [`crate::fields`]): append members only, and skip them while unset.

use serde::{Deserialize, Serialize};

use crate::id::{Attempt, Digest, Epoch, Fence, Incarnation, LeaseId, NodeId, TenantId};
use crate::json_archive::{self, archive_as_json};
use crate::time::{Span, Timestamp};
use crate::workload::Checkpoint;

/// Checkpoints kept for each lease: the newest, and two to fall back on.
pub const KEPT: usize = 3;
/// How long checkpoints outlive their lease by default: 7 days.
pub const RETENTION_DEFAULT: Span = Span(7 * 24 * 3_600_000);
/// Longest retention, 90 days. Storage is free by default, so retention must be bounded.
pub const RETENTION_MAX: Span = Span(90 * 24 * 3_600_000);
/// Maximum restarts after a workload's own failures. Each leaves a run directory on the node.
pub const RETRIES_MAX: u32 = 100;

/// Content addressed by its BLAKE3 digest.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(
    Debug,
    Clone,
    Copy,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Serialize,
    Deserialize,
    rkyv::Archive,
    rkyv::Serialize,
    rkyv::Deserialize,
)]
pub struct Chunk {
    /// The digest.
    pub digest: Digest,
    /// The length.
    pub bytes: u32,
}

/// One rank's files in a checkpoint.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
pub struct Shard {
    /// The node rank.
    pub rank: u32,
    /// Root of the hash tree over its file list and data.
    pub root: Chunk,
    /// Total size of its files, without a framework's older steps.
    pub bytes: u64,
    /// Nodes that have all of it, verified and fsynced.
    pub holders: Vec<NodeId>,
}

/// A checkpoint whose shards have all been replicated.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShardedCheckpoint {
    /// Log index of its commit.
    pub id: u64,
    /// The number in its name, or else one more than that of the checkpoint before. It need not be a training step.
    pub step: u64,
    /// Its newest directory or file, such as `checkpoint-500`.
    pub name: String,
    /// When the job finished writing its newest save. Without a save, when its files were captured.
    pub taken: Timestamp,
    /// Digest of the workload's `manifest.json`, or else the first shard's root.
    pub manifest: Digest,
    /// Size of the files that a single writer's `manifest.json` lists, or else of all shards.
    pub bytes: u64,
    /// One for each rank that has files, in rank order.
    pub shards: Vec<Shard>,
    /// Set from cluster version 19.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub contents: Option<Box<Contents>>,
}

/// Maximum directories in [`Contents::incomplete`].
pub const INCOMPLETE_MAX: usize = 16;

/// The contents of a whole-directory checkpoint.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Contents {
    /// Size of all files, with older steps.
    pub total_bytes: u64,
    /// The part of `total_bytes` shared with the previous checkpoint in the list.
    pub shared_bytes: u64,
    /// For each shard, the size of the files that were new or changed at this commit.
    pub added_bytes: Vec<u64>,
    /// Directories that may hold a torn save. They are restored and downloaded under `.incomplete/`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub incomplete: Vec<String>,
    /// Its older steps did not fit, and are left out.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub partial: bool,
    /// For a volume's snapshot, the parent snapshot that `shared_bytes` refers to.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub parent: Option<u64>,
    /// For a volume's snapshot, a description of any missing data.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub warning: Option<String>,
    /// The moment at which the directory had these files. Set from cluster version 25.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub captured: Option<Timestamp>,
    /// How its newest save was recognised; unset if it has none. Set from cluster version 25.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub source: Option<SaveSource>,
    /// For a workspace's snapshot, the [`crate::volume::Volume::image_id`] of its image.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub image_id: Option<u64>,
    /// For a workspace's snapshot: the layer in its shard belongs to another image, and readers omit it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub omits_layer: bool,
}

/// How Holdfast knows that a save is complete.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum SaveSource {
    /// The job has written a manifest, or run `holdfast checkpoint commit`.
    Declared,
    /// Its framework has written a completion marker.
    Marked,
    /// Its files are closed and have stopped changing.
    Inferred,
}

impl std::fmt::Display for SaveSource {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.write_str(match self {
            Self::Declared => "declared",
            Self::Marked => "marked",
            Self::Inferred => "inferred",
        })
    }
}

impl ShardedCheckpoint {
    /// Size of all its files, with older steps.
    #[must_use]
    pub fn total_bytes(&self) -> u64 {
        match &self.contents {
            Some(contents) => contents.total_bytes,
            None => self.shards.iter().map(|shard| shard.bytes).fold(0, u64::saturating_add),
        }
    }

    /// See [`Contents::incomplete`].
    #[must_use]
    pub fn incomplete(&self) -> &[String] {
        self.contents.as_ref().map_or(&[], |contents| &contents.incomplete)
    }

    /// Whether every shard has a replica on a node that satisfies `by`.
    pub fn is_held(&self, by: impl Fn(NodeId) -> bool) -> bool {
        self.shards.iter().all(|shard| shard.holders.iter().copied().any(&by))
    }

    /// The form in `checkpoint-committed` and `placement-committed`, with the first shard's rank and holders.
    #[must_use]
    pub fn summary(&self) -> Checkpoint {
        let first = self.shards.first();
        Checkpoint {
            step: self.step,
            rank: first.map_or(0, |shard| shard.rank),
            manifest: self.manifest,
            bytes: self.bytes,
            holders: first.map(|shard| shard.holders.clone()).unwrap_or_default(),
        }
    }
}

/// A lease's checkpoints, uploads and outputs. They outlive the lease's own record.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckpointSet {
    /// The owner.
    pub tenant: TenantId,
    /// Log index of the last commit, even if that checkpoint has been removed.
    pub committed: u64,
    /// When they are deleted; unset while the lease lives.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expires: Option<Timestamp>,
    /// Oldest first.
    pub list: Vec<ShardedCheckpoint>,
    /// The lease's code and image archive.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub uploads: Vec<Shard>,
    /// Its replicated outputs, in rank order.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub outputs: Vec<Shard>,
}

impl CheckpointSet {
    /// An empty set.
    #[must_use]
    pub fn new(tenant: TenantId) -> Self {
        Self {
            tenant,
            committed: 0,
            expires: None,
            list: Vec::new(),
            uploads: Vec::new(),
            outputs: Vec::new(),
        }
    }

    /// Everything that nodes must keep, with the newest checkpoint first.
    pub fn shards(&self) -> impl Iterator<Item = &Shard> {
        let checkpoints = self.list.iter().rev().flat_map(|checkpoint| &checkpoint.shards);
        checkpoints.chain(&self.uploads).chain(&self.outputs)
    }

    /// Size of its checkpoints, in which a file that several of them have counts once.
    ///
    /// `counts` is called once for each shard, and excludes those that are lost or counted elsewhere.
    pub fn checkpoint_bytes(&self, mut counts: impl FnMut(&Shard) -> bool) -> u64 {
        let (mut sum, mut previous_bytes) = (0_u64, 0);
        for checkpoint in &self.list {
            let counted = checkpoint.shards.iter().filter(|shard| counts(shard));
            let bytes = counted.map(|shard| shard.bytes).reduce(u64::saturating_add);
            sum = sum.saturating_add(match (&checkpoint.contents, bytes) {
                // The checkpoint that it shared files with may have been deleted.
                (Some(contents), Some(_)) => contents
                    .total_bytes
                    .saturating_sub(contents.shared_bytes.min(previous_bytes)),
                _ => bytes.unwrap_or(0),
            });
            previous_bytes = checkpoint.total_bytes();
        }
        sum
    }

    /// Removes and returns the matching checkpoints. The `shared_bytes` of each successor is capped at that of the
    /// removed checkpoint.
    pub fn remove_checkpoints(&mut self, is_removed: impl Fn(&ShardedCheckpoint) -> bool) -> Vec<ShardedCheckpoint> {
        let mut shared_max = u64::MAX;
        let visit = |checkpoint: &mut ShardedCheckpoint| {
            let shared = checkpoint.contents.as_mut().map_or(0, |contents| {
                contents.shared_bytes = contents.shared_bytes.min(shared_max);
                contents.shared_bytes
            });
            let is_removed = is_removed(checkpoint);
            shared_max = if is_removed { shared } else { u64::MAX };
            is_removed
        };
        self.list.extract_if(.., visit).collect()
    }

    /// Whether it holds nothing.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.list.is_empty() && self.uploads.is_empty() && self.outputs.is_empty()
    }
}

/// The attempt that wrote a rank's replicated outputs.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct OutputWriter {
    /// The node rank.
    pub rank: u32,
    /// The placement.
    pub epoch: Epoch,
    /// The attempt within that placement.
    pub attempt: Attempt,
}

/// Distinguishes final outputs from stale and missing ones, even after the lease is pruned.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct OutputHistory {
    /// The placement of the last attempt.
    pub epoch: Epoch,
    /// The last attempt.
    pub attempt: Attempt,
    /// Its number of ranks.
    pub ranks: u32,
    /// The ranks that have saved their outputs, or had none to save.
    pub saved: Vec<u32>,
    /// One for each rank with outputs.
    pub writers: Vec<OutputWriter>,
}

impl OutputHistory {
    /// Makes an attempt the last one, if it is later.
    pub fn advance(&mut self, epoch: Epoch, attempt: Attempt, ranks: u32) {
        if (epoch, attempt) > (self.epoch, self.attempt) {
            (self.epoch, self.attempt, self.ranks) = (epoch, attempt, ranks);
            self.saved.clear();
        }
    }

    /// Records that a rank of the last attempt has finished saving.
    pub fn record(&mut self, rank: u32, has_written: bool) {
        if let Err(at) = self.saved.binary_search(&rank) {
            self.saved.insert(at, rank);
        }
        if has_written {
            let (epoch, attempt) = (self.epoch, self.attempt);
            self.writers.retain(|writer| writer.rank != rank);
            self.writers.push(OutputWriter { rank, epoch, attempt });
            self.writers.sort_by_key(|writer| writer.rank);
        }
    }

    /// The attempt that wrote a rank's outputs.
    #[must_use]
    pub fn written_by(&self, rank: u32) -> Option<(Epoch, Attempt)> {
        let writer = self.writers.iter().find(|writer| writer.rank == rank)?;
        Some((writer.epoch, writer.attempt))
    }
}

/// A change to a lease's checkpoints.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum CheckpointChange {
    /// A rank adds a checkpoint.
    Commit {
        /// The attempt that wrote it.
        fence: Fence,
        /// The proposing daemon.
        incarnation: Incarnation,
        /// The log index at which the capture began. The commit is rejected if another one has happened since.
        since: u64,
        /// The checkpoint; its `id` is assigned here.
        checkpoint: ShardedCheckpoint,
    },
    /// A rank warns the tenant about unprotected data.
    Warn {
        /// The attempt.
        fence: Fence,
        /// The step concerned, or 0.
        step: u64,
        /// The warning; empty to clear it.
        text: String,
    },
    /// A holder has copied a shard to another node.
    AddHolder {
        /// The shard.
        root: Chunk,
        /// The new holder.
        node: NodeId,
    },
    /// The proposing node's copy of a shard is missing or corrupt.
    DropHolder {
        /// The shard.
        root: Chunk,
    },
    /// The owner deletes checkpoints of an ended lease.
    Delete {
        /// Which one; all when unset.
        id: Option<u64>,
    },
    /// The leader saw the retention period end.
    Expire,
    /// A rank replaces its outputs; from cluster version [`crate::version::JOBS`].
    Output {
        /// The attempt that wrote them.
        fence: Fence,
        /// The files.
        shard: Shard,
    },
    /// The owner deletes all that an ended lease has left: checkpoints, uploads and outputs; from [`crate::version::TENANCY`].
    Purge,
    /// The proposing node frees its intact copy of a shard, unless it is needed; from [`crate::version::ACCOUNTING`].
    Release {
        /// The shard.
        root: Chunk,
        /// The holder whose copy it has verified. Without one, only a fallback checkpoint of a live lease is released.
        verified: Option<NodeId>,
    },
    /// A rank moves the lease off its node, whose disk is full of stored data; from [`crate::version::ACCOUNTING`].
    Evict {
        /// The attempt.
        fence: Fence,
    },
    /// As `Evict`, because the workload waits for a restored file that its node cannot fetch.
    FetchFailed {
        /// The attempt.
        fence: Fence,
    },
    /// A rank's host is shutting down, so the lease stops, saves and moves; from [`crate::version::ACCOUNTING`].
    Evacuate {
        /// The attempt.
        fence: Fence,
    },
    /// A rank's attempt wrote no outputs, so its earlier ones stay; from [`crate::version::ACCOUNTING`].
    KeepOutput {
        /// The attempt.
        fence: Fence,
        /// The node rank.
        rank: u32,
    },
    /// A node has found the shards that name it as their holder, on a disk that another node wrote; from
    /// [`crate::version::RELEASE_0_4`].
    Attach(Box<CheckpointSet>),
}

archive_as_json!(CheckpointChange, json_archive::exact);

/// A transfer as its receiver reports it. Not stored in the log.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
pub struct Transfer {
    /// The lease that owns the checkpoint.
    pub lease: LeaseId,
    /// Its owner.
    pub tenant: TenantId,
    /// `replicate`, `repair`, `prefetch`, `restore` or `download`.
    pub purpose: String,
    /// Nodes that have sent data.
    pub from: Vec<NodeId>,
    /// The receiver.
    pub to: NodeId,
    /// `running`, `done` or `failed`.
    pub status: String,
    /// Start time, in milliseconds since 1970.
    pub started_ms: u64,
    /// Duration so far.
    pub elapsed_ms: u64,
    /// Size of the files.
    pub total_bytes: u64,
    /// How much of that has arrived or was already there.
    pub done_bytes: u64,
    /// Payload received over QUIC, file lists included.
    pub quic_bytes: u64,
    /// Payload received over RDMA.
    pub rdma_bytes: u64,
    /// Why it failed, or why it fell back to QUIC.
    pub error: Option<String>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_of_a_removed_checkpoint_count_towards_its_successor() {
        let digest = Digest([0; 32]);
        let checkpoint = |(id, shared_bytes)| ShardedCheckpoint {
            id,
            step: id,
            name: String::new(),
            taken: Timestamp(0),
            manifest: digest,
            bytes: 1,
            shards: vec![Shard {
                rank: 0,
                root: Chunk { digest, bytes: 1 },
                bytes: 1,
                holders: Vec::new(),
            }],
            contents: Some(Box::new(Contents {
                total_bytes: 10,
                shared_bytes,
                ..Contents::default()
            })),
        };
        // (ID of the removed checkpoint or 0 for none, expected bytes)
        for (removed, expected) in [(0, 19), (1, 11), (2, 18), (3, 18)] {
            let mut set = CheckpointSet::new("blue".parse().unwrap());
            set.list = [(1, 0), (2, 2), (3, 9)].map(checkpoint).into();
            set.remove_checkpoints(|checkpoint| checkpoint.id == removed);
            assert_eq!(set.checkpoint_bytes(|_| true), expected, "without {removed}");
        }
    }

    #[test]
    fn a_later_attempt_has_saved_nothing_at_first() {
        let mut history = OutputHistory::default();
        history.advance(Epoch(1), Attempt(2), 4);
        (0..4).for_each(|rank| history.record(rank, true));
        history.advance(Epoch(2), Attempt(1), 2);
        history.record(1, false);
        assert_eq!(history.written_by(1), Some((Epoch(1), Attempt(2))));
        assert_eq!((history.ranks, history.saved), (2, vec![1]));
    }
}
