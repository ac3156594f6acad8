//! Fault plans: which faults to inject, where and when.
//!
//! A plan is self-contained data, so it can be saved, replayed and shrunk, and behaves the same however it was created.
//! [`Plan::swarm`] generates one from a seed.

mod swarm;

use serde::{Deserialize, Serialize};

use crate::net::LinkConditions;

/// The replica that a fault affects.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Target {
    /// The leader at injection time, or the first replica if there is none.
    Leader,
    /// A replica by zero-based index.
    Replica(u8),
}

/// The traffic that a network fault affects, relative to its target.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Direction {
    /// Inbound and outbound.
    Both,
    /// Inbound only.
    Inward,
    /// Outbound only.
    Outward,
}

/// How a disk fails.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum DiskError {
    /// Fsync fails and drops the unsynced writes.
    Sync,
    /// The disk is full.
    Full,
}

/// How a GPU fails.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum GpuError {
    /// It reaches its temperature limit.
    Hot,
    /// Driver calls hang.
    Hung,
    /// It falls off the bus.
    Lost,
    /// It has uncorrectable memory errors.
    Memory,
}

/// An injectable fault. Variant and field names are stored in case files.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", tag = "kind")]
pub enum Fault {
    /// The process is killed and later restarted. Unsynced writes survive.
    Kill {
        /// The affected replica.
        target: Target,
        /// How long it stays down.
        down_ms: u64,
    },
    /// The process restarts gracefully, as for an upgrade, announcing the restart in the log first.
    Restart {
        /// The affected replica.
        target: Target,
        /// How long it stays down.
        down_ms: u64,
    },
    /// The host loses power. Unsynced writes survive at random.
    PowerLoss {
        /// The affected replica.
        target: Target,
        /// How long it stays down.
        down_ms: u64,
    },
    /// The host loses power after a number of disk calls, which reaches crash points that a timer cannot.
    PowerLossInWrite {
        /// The affected replica.
        target: Target,
        /// Number of mutating disk calls that still succeed.
        calls: u64,
        /// Then wait for an fsync and fail during it, which guarantees that writes are lost.
        at_sync: bool,
        /// How long it stays down.
        down_ms: u64,
    },
    /// The process is paused while its clock keeps running.
    Pause {
        /// The affected replica.
        target: Target,
        /// Duration of the fault.
        span_ms: u64,
    },
    /// The boot clock drifts.
    ClockRate {
        /// The affected replica.
        target: Target,
        /// Clock rate in parts per million of true time.
        rate_ppm: u64,
    },
    /// The wall clock jumps.
    ClockStep {
        /// The affected replica.
        target: Target,
        /// Size of the jump. Negative is backwards.
        by_ms: i64,
    },
    /// A replica is partitioned from all others.
    Isolate {
        /// The affected replica.
        target: Target,
        /// The direction to block.
        way: Direction,
        /// Duration of the fault.
        span_ms: u64,
    },
    /// One direction of one link is cut.
    CutLink {
        /// Index of the sender.
        from: u8,
        /// Index of the receiver.
        to: u8,
        /// Duration of the fault.
        span_ms: u64,
    },
    /// The cluster is partitioned into two groups.
    Split {
        /// The first replica of one group.
        target: Target,
        /// Size of that group, which consists of consecutive replicas.
        size: u8,
        /// Duration of the fault.
        span_ms: u64,
    },
    /// A replica's traffic is held back, and delivered without loss when the fault ends.
    Clog {
        /// The affected replica.
        target: Target,
        /// The direction to delay.
        way: Direction,
        /// Duration of the fault.
        span_ms: u64,
    },
    /// All links are degraded.
    Storm {
        /// Latency, loss and duplication during the fault.
        weather: LinkConditions,
        /// Duration of the fault.
        span_ms: u64,
    },
    /// Fsync is slow.
    SlowDisk {
        /// The affected replica.
        target: Target,
        /// Maximum fsync latency.
        sync_us_max: u64,
        /// Duration of the fault.
        span_ms: u64,
    },
    /// The disk returns errors. If that stops the replica, its process exits and is restarted until it stays up.
    BrokenDisk {
        /// The affected replica.
        target: Target,
        /// The failure mode.
        error: DiskError,
        /// Duration of the fault.
        span_ms: u64,
    },
    /// The host loses power and its newest snapshot is zeroed. The snapshot is left intact if it is the only one, or
    /// while another replica may have lost data.
    RottenSnapshot {
        /// The affected replica.
        target: Target,
        /// How long it stays down.
        down_ms: u64,
    },
    /// The host is destroyed, and the operator replaces it. Skipped while another replica may have lost data.
    Burn {
        /// The affected replica.
        target: Target,
    },
    /// A VM is suspended along with its clocks. This exceeds the clock drift bound, so only fencing protects its
    /// workloads.
    Suspend {
        /// The affected replica.
        target: Target,
        /// Duration of the fault.
        span_ms: u64,
    },
    /// A GPU fails until the cluster is healed.
    Card {
        /// Index of its host.
        place: u8,
        /// Its slot, from 0.
        slot: u8,
        /// The failure mode.
        error: GpuError,
    },
}

/// Fault categories, for swarm testing and coverage.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum FaultKind {
    /// See [`Fault::Kill`].
    Kill,
    /// See [`Fault::Restart`].
    Restart,
    /// See [`Fault::PowerLoss`] and [`Fault::PowerLossInWrite`].
    Power,
    /// See [`Fault::Pause`].
    Pause,
    /// See [`Fault::ClockRate`] and [`Fault::ClockStep`].
    Clock,
    /// See [`Fault::Isolate`], [`Fault::CutLink`] and [`Fault::Split`].
    Cut,
    /// See [`Fault::Clog`].
    Clog,
    /// See [`Fault::Storm`].
    Storm,
    /// See [`Fault::SlowDisk`].
    Disk,
    /// See [`Fault::BrokenDisk`].
    BrokenDisk,
    /// See [`Fault::RottenSnapshot`].
    Rot,
    /// See [`Fault::Burn`].
    Burn,
    /// See [`Fault::Suspend`].
    Suspend,
    /// See [`Fault::Card`].
    Card,
}

impl FaultKind {
    /// All kinds.
    pub const ALL: [Self; 14] = [
        Self::Kill,
        Self::Restart,
        Self::Power,
        Self::Pause,
        Self::Clock,
        Self::Cut,
        Self::Clog,
        Self::Storm,
        Self::Disk,
        Self::BrokenDisk,
        Self::Rot,
        Self::Burn,
        Self::Suspend,
        Self::Card,
    ];
}

impl Fault {
    /// Returns the fault's category.
    pub fn kind(&self) -> FaultKind {
        match self {
            Self::Kill { .. } => FaultKind::Kill,
            Self::Restart { .. } => FaultKind::Restart,
            Self::PowerLoss { .. } | Self::PowerLossInWrite { .. } => FaultKind::Power,
            Self::Pause { .. } => FaultKind::Pause,
            Self::ClockRate { .. } | Self::ClockStep { .. } => FaultKind::Clock,
            Self::Isolate { .. } | Self::CutLink { .. } | Self::Split { .. } => FaultKind::Cut,
            Self::Clog { .. } => FaultKind::Clog,
            Self::Storm { .. } => FaultKind::Storm,
            Self::SlowDisk { .. } => FaultKind::Disk,
            Self::BrokenDisk { .. } => FaultKind::BrokenDisk,
            Self::RottenSnapshot { .. } => FaultKind::Rot,
            Self::Burn { .. } => FaultKind::Burn,
            Self::Suspend { .. } => FaultKind::Suspend,
            Self::Card { .. } => FaultKind::Card,
        }
    }

    /// Returns the replica indexes that the fault refers to.
    fn replica_indexes(&self) -> Vec<u8> {
        match self {
            Self::Kill { target, .. }
            | Self::Restart { target, .. }
            | Self::PowerLoss { target, .. }
            | Self::PowerLossInWrite { target, .. }
            | Self::Pause { target, .. }
            | Self::ClockRate { target, .. }
            | Self::ClockStep { target, .. }
            | Self::Isolate { target, .. }
            | Self::Split { target, .. }
            | Self::Clog { target, .. }
            | Self::SlowDisk { target, .. }
            | Self::BrokenDisk { target, .. }
            | Self::RottenSnapshot { target, .. }
            | Self::Burn { target }
            | Self::Suspend { target, .. } => match target {
                Target::Leader => Vec::new(),
                Target::Replica(index) => vec![*index],
            },
            Self::CutLink { from, to, .. } => vec![*from, *to],
            Self::Card { place: index, .. } => vec![*index],
            Self::Storm { .. } => Vec::new(),
        }
    }
}

/// A fault and its time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Step {
    /// Milliseconds after the cluster has started to serve.
    pub at_ms: u64,
    /// The fault to inject.
    #[serde(flatten)]
    pub fault: Fault,
}

/// A schedule of faults, in time order.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Plan {
    /// Number of replicas.
    pub replicas: u8,
    /// Duration of the fault phase, after which the cluster is healed.
    pub span_ms: u64,
    /// The faults.
    pub steps: Vec<Step>,
}

/// An invalid fault plan.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PlanError {
    /// A step targets a replica that does not exist.
    #[error("step {step} targets replica {place}, but the cluster has {replicas} replicas, numbered from 0")]
    NoSuchReplica {
        /// The step, counted from 0.
        step: usize,
        /// The replica index.
        place: u8,
        /// Number of replicas.
        replicas: u8,
    },
    /// A step is scheduled after the end of the plan.
    #[error("step {step} is at {at_ms} ms, but the plan ends at {span_ms} ms")]
    Late {
        /// The step, counted from 0.
        step: usize,
        /// The step's time.
        at_ms: u64,
        /// How long the plan lasts.
        span_ms: u64,
    },
    /// A step sets a clock rate of zero.
    #[error("step {step} sets a clock's rate to zero")]
    NoRate {
        /// The step, counted from 0.
        step: usize,
    },
}

impl Plan {
    /// A plan without faults.
    pub const fn without_faults(replicas: u8, span_ms: u64) -> Self {
        Self {
            replicas,
            span_ms,
            steps: Vec::new(),
        }
    }

    /// Returns the number of spare hosts needed: one per fault that may require replacing a node.
    pub fn spares(&self) -> u8 {
        let lost = |step: &&Step| matches!(step.fault.kind(), FaultKind::Burn | FaultKind::Rot);
        u8::try_from(self.steps.iter().filter(lost).count()).unwrap_or(u8::MAX)
    }

    /// Validates the plan.
    ///
    /// # Errors
    /// The first invalid step.
    pub fn check(&self) -> Result<(), PlanError> {
        for (step, at) in self.steps.iter().enumerate() {
            if let Some(place) = at
                .fault
                .replica_indexes()
                .into_iter()
                .find(|place| *place >= self.replicas)
            {
                return Err(PlanError::NoSuchReplica {
                    step,
                    place,
                    replicas: self.replicas,
                });
            }
            if at.at_ms > self.span_ms {
                return Err(PlanError::Late {
                    step,
                    at_ms: at.at_ms,
                    span_ms: self.span_ms,
                });
            }
            if matches!(at.fault, Fault::ClockRate { rate_ppm: 0, .. }) {
                return Err(PlanError::NoRate { step });
            }
        }
        Ok(())
    }
}

released_names!(fault);

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::random::Stream;

    fn plan(seed: u64) -> Plan {
        Plan::swarm(&Stream::seeded(seed), 3, 20_000)
    }

    #[test]
    fn plan_is_determined_by_its_seed() {
        assert_eq!(plan(7), plan(7));
        assert_ne!(plan(7), plan(8));
    }

    #[test]
    fn generated_plans_are_valid_and_sorted() {
        for seed in 0..500 {
            let plan = plan(seed);
            assert_eq!(plan.check(), Ok(()));
            assert!(plan.steps.is_sorted_by_key(|step| step.at_ms));
            assert!(plan.steps.iter().all(|step| step.at_ms < plan.span_ms));
            let crashes = plan.steps.iter().any(|step| step.fault.kind() == FaultKind::Power);
            assert!(crashes, "seed {seed} loses no unsynced write");
        }
    }

    #[test]
    fn seeds_enable_different_fault_kinds_and_cover_all() {
        let kinds: Vec<BTreeSet<FaultKind>> = (0..100)
            .map(|seed| plan(seed).steps.iter().map(|step| step.fault.kind()).collect())
            .collect();
        assert!(kinds.iter().collect::<BTreeSet<_>>().len() > 20);
        assert_eq!(
            kinds.into_iter().flatten().collect::<BTreeSet<_>>().len(),
            FaultKind::ALL.len()
        );
    }

    #[test]
    fn cut_link_has_distinct_endpoints() {
        let steps = (0..500).flat_map(|seed| plan(seed).steps);
        let cuts: Vec<Fault> = steps
            .map(|step| step.fault)
            .filter(|f| matches!(f, Fault::CutLink { .. }))
            .collect();
        assert!(cuts.len() > 50);
        assert!(
            cuts.iter()
                .all(|cut| !matches!(cut, Fault::CutLink { from, to, .. } if from == to))
        );
    }

    #[test]
    fn plan_round_trips_through_json() {
        let plan = plan(7);
        let text = serde_json::to_string(&plan).expect("plain data serialises");
        assert_eq!(
            serde_json::from_str::<Plan>(&text).expect("serialized plan parses"),
            plan
        );
    }

    #[test]
    fn invalid_steps_are_rejected() {
        let fault = Fault::Kill {
            target: Target::Replica(3),
            down_ms: 1,
        };
        let plan = Plan {
            replicas: 3,
            span_ms: 10,
            steps: vec![Step { at_ms: 1, fault }],
        };
        let error = plan.check().expect_err("there is no such replica");
        assert_eq!(
            error.to_string(),
            "step 0 targets replica 3, but the cluster has 3 replicas, numbered from 0"
        );
        let late = Plan {
            steps: vec![Step { at_ms: 11, fault }],
            ..Plan::without_faults(4, 10)
        };
        let error = late.check().expect_err("the step is after the end of the plan");
        assert_eq!(error.to_string(), "step 0 is at 11 ms, but the plan ends at 10 ms");
        let fault = Fault::ClockRate {
            target: Target::Leader,
            rate_ppm: 0,
        };
        let plan = Plan {
            replicas: 3,
            span_ms: 10,
            steps: vec![Step { at_ms: 1, fault }],
        };
        assert_eq!(plan.check(), Err(PlanError::NoRate { step: 0 }));
    }
}
