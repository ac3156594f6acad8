//! The size and free space of the node's disk, and the limits that follow from them.

use std::io;
use std::path::Path;

use holdfast_base::tree::cost::Cost;

use super::{du, usage};
use crate::context::JobContext;

#[derive(Debug, Clone, Copy)]
pub(crate) struct Disk {
    pub(crate) total: u64,
    pub(crate) free: u64,
    /// While inodes are scarcer than blocks, each counts as this many bytes; otherwise 0.
    pub(super) inode_bytes: u64,
    /// The disk's size divided by its inodes; 0 if their number is not fixed.
    pub(super) bytes_per_inode: u64,
    pub(super) free_inodes: u64,
}

impl Disk {
    pub(crate) fn of(context: &JobContext) -> Self {
        let unknown = Self {
            total: u64::MAX,
            free: u64::MAX,
            inode_bytes: 0,
            bytes_per_inode: 0,
            free_inodes: 0,
        };
        rustix::fs::statvfs(&context.runs).map_or(unknown, |disk| {
            let (total, free) = (disk.f_blocks * disk.f_frsize, disk.f_bavail * disk.f_frsize);
            // Some file systems have no fixed number of inodes, and report 0.
            let bytes_per_inode = total
                .checked_div(disk.f_files)
                .filter(|bytes_per_inode| *bytes_per_inode > 0 && bytes_per_inode * disk.f_favail < free);
            Self {
                total,
                free: bytes_per_inode.map_or(free, |bytes_per_inode| bytes_per_inode * disk.f_favail),
                inode_bytes: bytes_per_inode.unwrap_or(0),
                bytes_per_inode: total.checked_div(disk.f_files).unwrap_or(0),
                free_inodes: disk.f_favail,
            }
        })
    }

    /// A directory's usage of bytes or inodes, whichever runs out first, scaled to bytes.
    pub(crate) fn usage(self, directory: &Path) -> u64 {
        match self.inode_bytes {
            0 => usage(directory),
            bytes_per_inode => usage(directory).max(du("--inodes", directory) * bytes_per_inode),
        }
    }

    /// What a tree would take of its bytes or inodes, whichever is more, scaled to bytes.
    pub(crate) fn space_for(self, cost: Cost) -> u64 {
        cost.bytes().max(cost.entries.saturating_mul(self.bytes_per_inode))
    }

    /// What a tree would take of [`Self::free`]: more than that if either its data or its entries do not fit.
    pub(crate) fn needed_for(self, cost: Cost) -> u64 {
        let inode_bytes = self.free.checked_div(self.free_inodes).unwrap_or(0);
        cost.bytes().max(cost.entries.saturating_mul(inode_bytes))
    }

    /// The scratch limit of one run.
    pub(crate) fn limit(self, context: &JobContext) -> u64 {
        self.configured(context.config.scratch_mib)
    }

    pub(crate) fn image_limit(self, context: &JobContext) -> u64 {
        self.configured(context.config.image_mib)
    }

    fn configured(self, mib: Option<u64>) -> u64 {
        mib.map_or(self.total / 2, |mib| mib.saturating_mul(1 << 20))
    }

    /// Below 20 % free, or 20 GiB on a large disk, old files are evicted.
    pub(crate) fn is_under_pressure(self) -> bool {
        self.free < (self.total / 5).min(20 << 30)
    }

    /// Fails if free inodes are below the hard threshold.
    pub(super) fn check_inodes(self) -> io::Result<()> {
        match self.inode_bytes > 0 && self.free < self.hard_threshold() {
            true => Err(io::Error::new(
                io::ErrorKind::StorageFull,
                "the node's disk has too few inodes left",
            )),
            false => Ok(()),
        }
    }

    /// Whether `bytes` more fit without triggering eviction.
    pub(crate) fn can_cache(mut self, bytes: u64) -> bool {
        self.free = self.free.saturating_sub(bytes);
        !self.is_under_pressure()
    }

    /// Whether `bytes` that may never be used fit, and leave a margin before the next write triggers eviction.
    pub(crate) fn can_spare(self, bytes: u64) -> bool {
        self.can_cache(bytes.saturating_add(self.soft_threshold()))
    }

    /// Soft free-space threshold: below it, a sandboxed tenant over its fair share may write no more. Leaves time to
    /// stop a fast writer.
    pub(super) fn soft_threshold(self) -> u64 {
        (self.total / 10).min(4 << 30)
    }

    /// Hard free-space threshold: below it, a workload is killed. Lies within the reserve that checkpoints and uploads
    /// leave free.
    pub(super) fn hard_threshold(self) -> u64 {
        (self.total / 25).min(800 << 20)
    }
}
