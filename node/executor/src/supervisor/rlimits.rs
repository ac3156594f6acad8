//! The resource limits that workloads inherit, chosen for NCCL and PyTorch.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// Some programs loop over every possible descriptor, and a container's hard limit can be a billion.
const OPEN_FILES_MAX: u64 = 1 << 20;
/// Enough for NCCL's recursive topology search. Under an unlimited stack, glibc gives threads only 2 MiB.
const STACK_BYTES: u64 = 8 << 20;

/// Raises this process's limits as far as permitted. Call it before entering a user namespace, which drops the
/// privilege to raise a hard limit.
pub(crate) fn raise() {
    // RDMA pins every buffer that it registers. Pinned pages still count towards the cgroup's memory limit.
    let unlimited = Rlimit {
        current: None,
        maximum: None,
    };
    if setrlimit(Resource::Memlock, unlimited).is_err() {
        set_soft(Resource::Memlock, u64::MAX);
    }
    // NCCL opens sockets per peer, and a DataLoader passes one descriptor per tensor.
    set_soft(Resource::Nofile, OPEN_FILES_MAX);
    if getrlimit(Resource::Stack)
        .current
        .is_none_or(|bytes| bytes < STACK_BYTES)
    {
        set_soft(Resource::Stack, STACK_BYTES);
    }
}

fn set_soft(resource: Resource, wanted: u64) {
    let maximum = getrlimit(resource).maximum;
    let current = Some(maximum.map_or(wanted, |hard| hard.min(wanted)));
    // On failure the workload keeps the daemon's limit.
    let _ = setrlimit(resource, Rlimit { current, maximum });
}
