//! Reserves memory for the daemon and the supervisors, and raises their cgroups' CPU and I/O weights.

use std::path::Path;
use std::sync::OnceLock;
use std::{fs, io};

use super::hierarchy::{HELPERS_LEAF, SUPERVISORS_LEAF, Version};
use super::{CgroupDir, read};

/// The daemon reserves 1/16 of the memory. By default a node withholds 1/8 from the scheduler, so leases within their
/// own limits never reach the combined limit.
const RESERVED_DIVISOR: u64 = 16;
/// The kernel, system services and the daemon need this much on any host. With less, the host thrashes before the limit
/// is reached.
const RESERVED_BYTES_MIN: u64 = 512 << 20;
const RESERVED_BYTES_MAX: u64 = 4 << 30;
/// Ten times the default, and the most that BFQ accepts.
const FAVOURED_WEIGHT: &str = "1000";

/// Passes [`OFFERED`] to supervisors.
pub(super) const OFFER_VARIABLE: &str = "HOLDFAST_OFFERED_BYTES";
/// The node's allocatable memory, as offered to the scheduler. If the leases' combined limit were lower, one tenant
/// could get another's workload OOM-killed.
pub(super) static OFFERED: OnceLock<u64> = OnceLock::new();

pub(super) fn offered_bytes() -> u64 {
    let inherited = || std::env::var(OFFER_VARIABLE).ok()?.parse::<u64>().ok();
    OFFERED.get().copied().or_else(inherited).unwrap_or(0)
}

/// The limit for leases and supervisors together.
pub(super) fn slice_bytes(total: u64, offered: u64) -> u64 {
    (total - daemon_bytes(total)).max(offered + supervisor_bytes(total))
}

pub(super) fn host_bytes() -> u64 {
    nix::sys::sysinfo::sysinfo().map_or(u64::MAX, |host| host.ram_total())
}

/// The memory reserved for the daemon, out of `total` bytes.
pub(super) fn daemon_bytes(total: u64) -> u64 {
    let wanted = (total / RESERVED_DIVISOR).clamp(RESERVED_BYTES_MIN, RESERVED_BYTES_MAX);
    wanted.min(total / 4)
}

/// The memory reserved for supervisors, if they have their own cgroup.
pub(super) fn supervisor_bytes(total: u64) -> u64 {
    daemon_bytes(total) / 4
}

pub(super) fn number(dir: &Path, file: &str) -> Option<u64> {
    read(dir, file).trim().parse().ok()
}

fn limit_file(version: Version) -> &'static str {
    match version {
        Version::V1 => "memory.limit_in_bytes",
        Version::V2 => "memory.max",
    }
}

/// The memory that a cgroup can use: the host's, or less in a container or a limited unit.
pub(super) fn available_bytes(dir: &Path, version: Version) -> u64 {
    let limits = dir.ancestors().filter_map(|dir| number(dir, limit_file(version)));
    limits.fold(host_bytes(), u64::min)
}

/// Limits the parent of a lease's memory cgroup, and with it the sum of the node's leases.
pub(super) fn limit_sum(lease: &CgroupDir, offered: u64) -> io::Result<()> {
    let root = lease.dir.parent().ok_or(io::ErrorKind::NotFound)?;
    let base = root.parent().ok_or(io::ErrorKind::NotFound)?;
    let total = available_bytes(base, lease.version);
    // In a systemd scope, the slice's limit already excludes the daemon's reserve.
    let reserved = match base.join(SUPERVISORS_LEAF).exists() {
        true => supervisor_bytes(total),
        false => daemon_bytes(total),
    };
    fs::write(
        root.join(limit_file(lease.version)),
        (total - reserved).max(offered).to_string(),
    )
}

/// Favours a leaf of a delegated v2 subtree over the leases beside it, as far as the delegated controllers allow.
pub(super) fn favour(leaf: &Path, memory_min: u64) {
    let _ = fs::create_dir(leaf.with_file_name(HELPERS_LEAF));
    for controller in ["+cpu", "+io", "+memory"] {
        let _ = fs::write(leaf.with_file_name("cgroup.subtree_control"), controller);
    }
    for file in ["cpu.weight", "io.weight", "io.bfq.weight"] {
        let _ = fs::write(leaf.join(file), FAVOURED_WEIGHT);
    }
    let _ = fs::write(leaf.join("memory.min"), memory_min.to_string());
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_default_offer_fits_beside_the_reserves() {
        for total in [6 << 30, 64 << 30, 2 << 40] {
            assert!(daemon_bytes(total) + supervisor_bytes(total) < total / 8);
        }
    }

    #[test]
    fn the_reserve_comes_off_the_tightest_ancestor() {
        let top = tempfile::tempdir().unwrap();
        let (version, dir) = (Version::V2, top.path().join("base/root/lease"));
        fs::create_dir_all(&dir).unwrap();
        fs::write(top.path().join("memory.max"), "1600\n").unwrap();
        fs::write(top.path().join("base/memory.max"), "max\n").unwrap();
        let lease = CgroupDir { version, dir };
        for (offered, limit) in [(0, 1_200), (1_400, 1_400), (1_000, 1_200)] {
            limit_sum(&lease, offered).unwrap();
            assert_eq!(number(&top.path().join("base/root"), "memory.max"), Some(limit));
        }
    }

    #[test]
    fn the_slice_holds_the_offer_and_the_supervisors() {
        assert_eq!(slice_bytes(2_048 << 20, 1_792 << 20), 1_920 << 20);
        assert_eq!(slice_bytes(64 << 30, 56 << 30), 60 << 30);
        assert_eq!(slice_bytes(64 << 30, 62 << 30), 63 << 30);
    }
}
