//! Builds the supervisor spec for an assignment.
//!
//! Cluster-defined variables (`HOLDFAST_*` and the visible devices) override the tenant's, because fencing and the GPU
//! driver rely on them.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use holdfast_proto::id::NodeId;
use holdfast_proto::lease::Isolation;
use holdfast_proto::limits::{self, DEVICE_MILLI};
use holdfast_proto::placement::master_port;

use crate::assignment::{Assignment, GpuFraction, RankSpec, RunKey};
use crate::cgroup::spec::GroupLimits;
use crate::notice;
pub use crate::supervisor::record::CHECKPOINTS_DIR;
use crate::supervisor::setup::NO_COMMAND;
use crate::supervisor::spec::{DeadlinePolicy, Spec};

/// How long torchrun lets its workers live after SIGTERM by default, which would cut a longer grace period short.
const TORCHRUN_SHUTDOWN_S: u64 = 30;

/// Launch settings shared by all runs on a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LaunchConfig {
    /// This node.
    pub node: NodeId,
    /// The cgroup under which this node keeps its leases.
    pub group_root: String,
    /// The default `PATH` of workloads.
    pub path: String,
}

/// A run's deadlines at launch, on the boot clock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Deadlines {
    /// The fencing deadline from the node lease.
    pub deadline_ms: u64,
    /// When the lease expires or runs out of money.
    pub run_until_ms: Option<u64>,
}

impl LaunchConfig {
    /// The cgroup root of a node. It includes the node id because several nodes may share a host.
    pub fn group_root_of(node: NodeId) -> String {
        format!("holdfast-{:016x}", node.0)
    }

    /// The cgroup root of the test containers that check a node's runtime. Under the node's own root, the executor
    /// would take them for orphans.
    #[doc(hidden)]
    pub fn trial_root_of(node: NodeId) -> String {
        format!("{}-trial", Self::group_root_of(node))
    }

    /// Builds the spec of a run that will use the given directory.
    pub fn spec(&self, run: RunKey, assignment: &Assignment, run_dir: &Path, deadlines: Deadlines) -> Spec {
        let rank_spec = &assignment.work;
        let workload = &rank_spec.requested.workload;
        let terms = &rank_spec.requested.terms;
        let mut spec = Spec::new(
            run.to_string(),
            self.group_root.clone(),
            workload.command.clone(),
            deadlines.deadline_ms,
        );
        if spec.argv.is_empty() {
            spec.argv.push(NO_COMMAND.to_owned());
        }
        spec.env = self.environment(run, assignment, run_dir);
        spec.cwd = workload.folder.as_ref().map(PathBuf::from);
        spec.policy = match terms.isolation {
            Isolation::Freeze => DeadlinePolicy::Freeze,
            Isolation::Stop => DeadlinePolicy::Stop,
            Isolation::Keep => DeadlinePolicy::Keep,
        };
        spec.run_until_boot_ms = deadlines.run_until_ms;
        spec.freeze_max_ms = limits::FREEZE_MS_MAX;
        spec.freeze_bound_ms = limits::STOP_BOUND_MS;
        spec.grace_ms = terms.grace.0;
        spec.limits = GroupLimits {
            memory_bytes: nonzero(u64::from(rank_spec.allocation.memory_mib) << 20),
            cpu_millis: nonzero(u64::from(rank_spec.allocation.cpu_milli)),
            pids_max: Some(crate::cgroup::PIDS_PER_LEASE),
        };
        spec
    }

    fn environment(&self, run: RunKey, assignment: &Assignment, run_dir: &Path) -> BTreeMap<String, String> {
        let work = &assignment.work;
        let home = run_dir.join(crate::supervisor::record::WORK_DIR).display().to_string();
        let devices: Vec<String> = work.allocation.devices.iter().map(ToString::to_string).collect();
        let devices = devices.join(",");
        let mut environment = BTreeMap::from([
            ("PATH".to_owned(), self.path.clone()),
            ("HOME".to_owned(), home),
            ("LANG".to_owned(), "C.UTF-8".to_owned()),
            // Python buffers output to a pipe, and loses the buffer when it is killed.
            ("PYTHONUNBUFFERED".to_owned(), "1".to_owned()),
        ]);
        environment.extend(work.requested.workload.environment.iter().cloned());
        set_rendezvous_defaults(&mut environment, run, work);
        let overrides = [
            // By UUID: indexes change when a GPU falls off the bus.
            ("CUDA_VISIBLE_DEVICES", devices.clone()),
            ("CUDA_DEVICE_ORDER", "PCI_BUS_ID".to_owned()),
            ("HOLDFAST_LEASE", run.lease.to_string()),
            ("HOLDFAST_EPOCH", run.epoch.0.to_string()),
            ("HOLDFAST_ATTEMPT", run.attempt.0.to_string()),
            ("HOLDFAST_FENCING_TOKEN", assignment.token.to_string()),
            ("HOLDFAST_NODE", self.node.to_string()),
            ("HOLDFAST_TENANT", work.requested.tenant.to_string()),
            ("HOLDFAST_RANK", work.allocation.rank.to_string()),
            ("HOLDFAST_WORLD_SIZE", work.members.len().to_string()),
            ("HOLDFAST_LEADER_HOST", work.leader_host.clone()),
            ("HOLDFAST_GANG_DEVICES", work.gang_devices.to_string()),
            ("HOLDFAST_LOCAL_DEVICES", work.allocation.devices.len().to_string()),
            ("HOLDFAST_DEVICES", devices),
            ("HOLDFAST_GRACE_MS", work.requested.terms.grace.0.to_string()),
            (notice::VARIABLE, notice::path(run_dir).display().to_string()),
            (
                "HOLDFAST_CHECKPOINT_DIR",
                run_dir.join(CHECKPOINTS_DIR).display().to_string(),
            ),
        ];
        environment.extend(overrides.map(|(name, value)| (name.to_owned(), value)));
        environment.extend(fraction_variables(work.part).map(|(name, value)| (name.to_owned(), value)));
        if work.allocation.devices.is_empty() {
            environment.insert("HOLDFAST_GPU_SHARE".to_owned(), "0".to_owned());
        }
        environment
    }
}

/// Sets what PyTorch launchers read, unless the tenant has. torchrun takes the default of each flag from `PET_<FLAG>`.
fn set_rendezvous_defaults(environment: &mut BTreeMap<String, String>, run: RunKey, work: &RankSpec) {
    let leader = work.members.first().copied().unwrap_or(work.allocation.node);
    let mut default = |name: &str, value: String| environment.entry(name.to_owned()).or_insert(value).clone();
    default("PET_NNODES", work.members.len().to_string());
    default("PET_NPROC_PER_NODE", work.allocation.devices.len().max(1).to_string());
    let grace_s = work.requested.terms.grace.0.div_ceil(1000);
    default(
        "TORCH_ELASTIC_SHUTDOWN_TIMEOUT",
        grace_s.max(TORCHRUN_SHUTDOWN_S).to_string(),
    );
    for (name, value) in [
        ("MASTER_ADDR", work.leader_host.clone()),
        ("MASTER_PORT", master_port(run.lease, leader, 0).to_string()),
        ("NODE_RANK", work.allocation.rank.to_string()),
    ] {
        let value = default(name, value);
        default(&format!("PET_{name}"), value);
    }
}

/// The variables that describe a GPU fraction. The `CUDA_MPS_*` limits are enforced if the node runs MPS;
/// otherwise they are advisory.
fn fraction_variables(fraction: Option<GpuFraction>) -> impl Iterator<Item = (&'static str, String)> {
    let percent = |milli: u16| match milli % 10 {
        0 => format!("{}", milli / 10),
        rest => format!("{}.{rest}", milli / 10),
    };
    let share = percent(fraction.map_or(DEVICE_MILLI, |fraction| fraction.milli));
    let limits = fraction.into_iter().flat_map(|fraction| {
        [
            ("CUDA_MPS_ACTIVE_THREAD_PERCENTAGE", percent_up(fraction.milli)),
            (
                "CUDA_MPS_PINNED_DEVICE_MEM_LIMIT",
                format!("0={}M", fraction.memory_mib),
            ),
            ("HOLDFAST_GPU_MEMORY_MIB", fraction.memory_mib.to_string()),
        ]
    });
    std::iter::once(("HOLDFAST_GPU_SHARE", share)).chain(limits)
}

/// Rounds up to a whole percentage, so that a small fraction never becomes zero.
fn percent_up(milli: u16) -> String {
    milli.div_ceil(10).to_string()
}

fn nonzero(value: u64) -> Option<u64> {
    (value > 0).then_some(value)
}

released_names!(launch_config);

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use holdfast_proto::event::LeaseRequested;
    use holdfast_proto::id::{Attempt, DeviceId, Epoch, Era, FencingToken, LeaseId};

    use super::*;
    use crate::assignment::{PlacementStatus, RankStatus};

    #[test]
    fn cluster_variables_override_the_tenants_and_gpus_are_named_by_uuid() {
        let base = crate::diff::tests::rank_spec();
        let mut requested = LeaseRequested::clone(&base.requested);
        requested.workload.environment = vec![
            ("HOLDFAST_FENCING_TOKEN".into(), "9.9".into()),
            ("PATH".into(), "/opt".into()),
            ("A".into(), "1".into()),
        ];
        let mut allocation = base.allocation.clone();
        allocation.devices = vec![DeviceId([1; 16]), DeviceId([2; 16])];
        let work = RankSpec {
            requested: Arc::new(requested),
            allocation,
            ..RankSpec::clone(&base)
        };
        let assignment = Assignment {
            token: FencingToken { era: Era(1), index: 77 },
            standing: PlacementStatus::Current,
            attempt: Attempt(2),
            run: RankStatus::Idle,
            prepared: None,
            lost: false,
            work: Arc::new(work),
        };
        let config = LaunchConfig {
            node: NodeId(1),
            group_root: LaunchConfig::group_root_of(NodeId(1)),
            path: "/usr/bin:/bin".into(),
        };
        let run = RunKey {
            lease: LeaseId { cell: 0, index: 42 },
            epoch: Epoch(3),
            attempt: Attempt(2),
        };
        let deadlines = Deadlines {
            deadline_ms: 5,
            run_until_ms: Some(9),
        };
        let spec = config.spec(run, &assignment, Path::new("/x/lease-0-42-e3-a2"), deadlines);
        assert_eq!(spec.validate(), Ok(()));
        let get = |name: &str| spec.env.get(name).map(String::as_str);
        assert_eq!(get("HOLDFAST_FENCING_TOKEN"), Some("1.77"));
        assert_eq!((get("A"), get("PATH")), (Some("1"), Some("/opt")));
        assert_eq!(get("HOLDFAST_CHECKPOINT_DIR"), Some("/x/lease-0-42-e3-a2/checkpoints"));
        let devices = "GPU-01010101-0101-0101-0101-010101010101,GPU-02020202-0202-0202-0202-020202020202";
        assert_eq!(get("CUDA_VISIBLE_DEVICES"), Some(devices));
        assert_eq!(
            (spec.limits.memory_bytes, spec.limits.cpu_millis),
            (Some(64 << 20), Some(1_000))
        );
        assert_eq!((spec.deadline_boot_ms, spec.run_until_boot_ms), (5, Some(9)));
        let mps = get("CUDA_MPS_ACTIVE_THREAD_PERCENTAGE");
        assert_eq!((get("HOLDFAST_GPU_SHARE"), mps), (Some("100"), None));
    }

    #[test]
    fn fractional_gpu_sets_share_and_mps_variables() {
        let variables = |milli| {
            fraction_variables(Some(GpuFraction {
                milli,
                memory_mib: 32_768,
            }))
            .map(|(name, value)| format!("{name}={value}"))
            .collect::<Vec<_>>()
        };
        assert_eq!(
            variables(400),
            [
                "HOLDFAST_GPU_SHARE=40",
                "CUDA_MPS_ACTIVE_THREAD_PERCENTAGE=40",
                "CUDA_MPS_PINNED_DEVICE_MEM_LIMIT=0=32768M",
                "HOLDFAST_GPU_MEMORY_MIB=32768",
            ]
        );
        assert_eq!(
            variables(125)[..2],
            ["HOLDFAST_GPU_SHARE=12.5", "CUDA_MPS_ACTIVE_THREAD_PERCENTAGE=13"]
        );
    }
}
