//! Builds the record by which a daemon finds a supervisor and authenticates to it.

use holdfast_base::env::{Entropy, OsEntropy};

use super::record::{Identity, Namespace};
use super::spec::Spec;
use crate::cgroup::Group;
use crate::procfs;

pub(super) fn identity(
    spec: &Spec,
    pid: i32,
    guard_pid: i32,
    nonce: String,
    namespace: Namespace,
    group: &Group,
) -> Identity {
    let start = |pid| procfs::stat(pid).map_or(0, |stat| stat.start_ticks);
    Identity {
        run: spec.run.clone(),
        boot_id: procfs::boot_id(),
        pid,
        start_ticks: start(pid),
        guard_pid,
        guard_start_ticks: start(guard_pid),
        nonce,
        namespace,
        group: group.clone(),
    }
}

pub(super) fn nonce() -> String {
    let mut bytes = [0; 16];
    OsEntropy.fill(&mut bytes);
    hex::encode(bytes)
}
