//! Generates a fault plan from a seed.
//!
//! Each seed enables a random subset of the fault kinds (swarm testing), because mixing all kinds hides bugs that need
//! many faults of a few kinds. Each random step has its own stream, so omitting one does not change the others.

use super::{Direction, DiskError, Fault, FaultKind, GpuError, Plan, Step, Target};
use crate::net::LinkConditions;
use crate::random::Stream;
use crate::workload::setup;

const DIRECTIONS: [Direction; 3] = [Direction::Both, Direction::Inward, Direction::Outward];

/// Every plan enables at least one of these. `Cut` is a partition, `Clog` holds a replica's traffic back without loss,
/// and `Storm` degrades all links.
const COMMON_KINDS: [FaultKind; 9] = [
    FaultKind::Kill,
    FaultKind::Restart,
    FaultKind::Power,
    FaultKind::Pause,
    FaultKind::Clock,
    FaultKind::Cut,
    FaultKind::Clog,
    FaultKind::Storm,
    FaultKind::Disk,
];
/// Kinds injected at most once, because they dominate the rest of the run, with their frequency per 1,000 plans.
/// `Rot` corrupts a snapshot, `Burn` destroys a host, and `Card` fails a GPU.
const RARE_KINDS: [(FaultKind, u64); 5] = [
    (FaultKind::BrokenDisk, 100),
    (FaultKind::Rot, 100),
    (FaultKind::Burn, 150),
    (FaultKind::Suspend, 70),
    (FaultKind::Card, 150),
];
/// Share of plans that partition the leader repeatedly.
const FLAPS_PER_1000: u64 = 60;

/// Share of plans with an outage long enough for a node to be declared lost before it returns.
const LONG_OUTAGE_PER_1000: u64 = 350;
/// Share of long outages during which no other fault is injected. Each new leader restarts failure detection, so
/// further faults tend to keep the node from being declared lost.
const UNDISTURBED_PER_1000: u64 = 700;
/// Duration range of a long outage. It covers failure detection, the wait for workloads to stop, and failover.
const LONG_OUTAGE_MS: (u64, u64) = (6_500, 9_000);

impl Plan {
    /// Generates the plan for a seed.
    ///
    /// Every plan has two mandatory faults, since a run without them proves little and is void. First the leader loses
    /// power during a write. Later, either the leader is killed or partitioned, or a node has a long outage.
    pub fn swarm(seed: &Stream, replicas: u8, span_ms: u64) -> Self {
        assert!(replicas > 0, "a plan needs at least one replica");
        let mut plan_rng = seed.child("plan");
        let mut enabled: Vec<FaultKind> = COMMON_KINDS.into_iter().filter(|_| plan_rng.chance(500)).collect();
        if enabled.is_empty() {
            enabled.push(FaultKind::Cut);
        }
        let mut steps = Self::mandatory_steps(&mut plan_rng, span_ms);
        let (mut span_ms, mut random_faults_until_ms) = (span_ms, span_ms);
        if plan_rng.chance(LONG_OUTAGE_PER_1000) {
            let (outage, outage_end_ms) = long_outage(&mut plan_rng, replicas, span_ms);
            if plan_rng.chance(UNDISTURBED_PER_1000) {
                random_faults_until_ms = outage[0].at_ms;
            }
            // The outage replaces the second mandatory fault.
            steps.truncate(1);
            steps.extend(outage);
            // Leave time for the workloads to fail over and for the node to return.
            span_ms = span_ms.max(outage_end_ms + 2_000);
        }
        let count = plan_rng.between(4, 14);
        steps.extend((0..count).map(|number| {
            let mut rng = seed.numbered("step", &[number]);
            let kind = *rng.pick(&enabled).expect("at least one kind is enabled");
            Step {
                at_ms: rng.below(random_faults_until_ms),
                fault: random_fault(&mut rng, kind, replicas),
            }
        }));
        steps.extend(Self::rare_steps(seed, replicas, random_faults_until_ms));
        steps.sort_by_key(|step| step.at_ms);
        Self {
            replicas,
            span_ms,
            steps,
        }
    }

    fn rare_steps(seed: &Stream, replicas: u8, span_ms: u64) -> Vec<Step> {
        let mut steps = Vec::new();
        for (number, (kind, per_1000)) in (0..).zip(RARE_KINDS) {
            let mut rng = seed.numbered("rare", &[number]);
            if rng.chance(per_1000) {
                steps.push(Step {
                    at_ms: rng.below(span_ms),
                    fault: random_fault(&mut rng, kind, replicas),
                });
            }
        }
        let mut rng = seed.child("flaps");
        if rng.chance(FLAPS_PER_1000) {
            let (every_ms, span) = (rng.between(600, 1_800), rng.between(100, 900));
            let cut = Fault::Isolate {
                target: Target::Leader,
                way: *rng.pick(&DIRECTIONS).expect("the array is not empty"),
                span_ms: span,
            };
            let times = (1..=rng.between(3, 8)).map(|round| round * every_ms);
            steps.extend(
                times
                    .filter(|at_ms| *at_ms < span_ms)
                    .map(|at_ms| Step { at_ms, fault: cut }),
            );
        }
        steps
    }

    fn mandatory_steps(plan_rng: &mut Stream, span_ms: u64) -> Vec<Step> {
        let first_ms = plan_rng.between(span_ms / 8, span_ms / 3);
        let second_ms = plan_rng.between(span_ms / 2, span_ms * 3 / 4);
        let down_ms = plan_rng.between(400, 2_000);
        let power = Fault::PowerLossInWrite {
            target: Target::Leader,
            calls: plan_rng.below(12),
            at_sync: true,
            down_ms,
        };
        let span = plan_rng.between(1_500, 2_500);
        let other = if plan_rng.chance(500) {
            Fault::Kill {
                target: Target::Leader,
                down_ms: span,
            }
        } else {
            Fault::Isolate {
                target: Target::Leader,
                way: Direction::Both,
                span_ms: span,
            }
        };
        vec![
            Step {
                at_ms: first_ms,
                fault: power,
            },
            Step {
                at_ms: second_ms,
                fault: other,
            },
        ]
    }
}

/// Returns the steps and end time of an outage long enough for the node to be declared lost.
///
/// May also delay in-flight renewal responses, which the node must not mistake for fresh ones.
fn long_outage(plan_rng: &mut Stream, replicas: u8, plan_ms: u64) -> (Vec<Step>, u64) {
    let (at_ms, span_ms) = (
        plan_rng.between(plan_ms / 3, plan_ms / 2),
        plan_rng.between(LONG_OUTAGE_MS.0, LONG_OUTAGE_MS.1),
    );
    let target = random_target(plan_rng, replicas);
    let cut = |way| Fault::Isolate { target, way, span_ms };
    let fault = match plan_rng.below(6) {
        0 => Fault::Kill {
            target,
            down_ms: span_ms,
        },
        1 => Fault::Pause { target, span_ms },
        2 | 3 => cut(Direction::Outward),
        _ => cut(Direction::Both),
    };
    let mut steps = vec![Step { at_ms, fault }];
    if fault == cut(Direction::Outward) && plan_rng.chance(500) {
        // Start early enough to catch the response to the last renewal request, and hold it for almost the idle
        // timeout. Only a response that late could wrongly extend the node lease past its expiry.
        let before_ms = plan_rng.between(300, 700);
        let fault = Fault::Clog {
            target,
            way: Direction::Inward,
            span_ms: before_ms + plan_rng.between(1_500, 1_900),
        };
        let at_ms = at_ms.saturating_sub(before_ms);
        steps.push(Step { at_ms, fault });
    }
    (steps, at_ms + span_ms)
}

fn random_target(rng: &mut Stream, replicas: u8) -> Target {
    // Half of all faults target the leader.
    if rng.chance(500) {
        Target::Leader
    } else {
        Target::Replica(random_replica_index(rng, replicas))
    }
}

fn random_replica_index(rng: &mut Stream, replicas: u8) -> u8 {
    u8::try_from(rng.below(u64::from(replicas))).expect("fits in u8")
}

fn random_fault(rng: &mut Stream, kind: FaultKind, replicas: u8) -> Fault {
    let target = random_target(rng, replicas);
    match kind {
        FaultKind::Kill => Fault::Kill {
            target,
            down_ms: rng.between(50, 2_000),
        },
        FaultKind::Restart => Fault::Restart {
            target,
            down_ms: rng.between(200, 3_000),
        },
        FaultKind::Power if rng.chance(500) => Fault::PowerLoss {
            target,
            down_ms: rng.between(50, 2_000),
        },
        FaultKind::Power => Fault::PowerLossInWrite {
            target,
            calls: rng.below(40),
            at_sync: rng.chance(500),
            down_ms: rng.between(50, 2_000),
        },
        FaultKind::Pause => Fault::Pause {
            target,
            span_ms: rng.between(20, 2_500),
        },
        FaultKind::Clock if rng.chance(500) => {
            // Within the clock drift bound of ±1 %.
            Fault::ClockRate {
                target,
                rate_ppm: rng.between(990_000, 1_010_000),
            }
        }
        FaultKind::Clock => {
            let by_ms = i64::try_from(rng.below(7_200_000)).expect("two hours fit") - 3_600_000;
            Fault::ClockStep { target, by_ms }
        }
        FaultKind::Cut => random_partition(rng, target, replicas),
        FaultKind::Clog => Fault::Clog {
            target,
            way: *rng.pick(&DIRECTIONS).expect("the array is not empty"),
            span_ms: rng.between(50, 2_500),
        },
        FaultKind::Storm => {
            let conditions = LinkConditions {
                tail_permille: rng.between(10, 200),
                tail_us: rng.between(5_000, 60_000),
                loss_permille: rng.below(150),
                duplicate_permille: rng.below(150),
                ..LinkConditions::FAIR
            };
            Fault::Storm {
                weather: conditions,
                span_ms: rng.between(200, 3_000),
            }
        }
        FaultKind::Disk => Fault::SlowDisk {
            target,
            sync_us_max: rng.between(2_000, 60_000),
            span_ms: rng.between(200, 3_000),
        },
        FaultKind::BrokenDisk | FaultKind::Rot | FaultKind::Burn | FaultKind::Suspend => {
            random_rare_host_fault(rng, kind, target)
        }
        FaultKind::Card => random_gpu_fault(rng, replicas),
    }
}

/// Generates one of the rare host faults.
fn random_rare_host_fault(rng: &mut Stream, kind: FaultKind, target: Target) -> Fault {
    match kind {
        FaultKind::BrokenDisk => Fault::BrokenDisk {
            target,
            error: *rng
                .pick(&[DiskError::Sync, DiskError::Full])
                .expect("the array is not empty"),
            span_ms: rng.between(200, 3_000),
        },
        FaultKind::Rot => Fault::RottenSnapshot {
            target,
            down_ms: rng.between(50, 2_000),
        },
        FaultKind::Suspend => Fault::Suspend {
            target,
            span_ms: rng.between(500, 9_000),
        },
        _ => Fault::Burn { target },
    }
}

fn random_gpu_fault(rng: &mut Stream, replicas: u8) -> Fault {
    let errors = [GpuError::Hot, GpuError::Hung, GpuError::Lost, GpuError::Memory];
    Fault::Card {
        place: random_replica_index(rng, replicas),
        slot: u8::try_from(rng.below(setup::DEVICES_PER_NODE.into())).expect("fits in u8"),
        error: *rng.pick(&errors).expect("the array is not empty"),
    }
}

fn random_partition(rng: &mut Stream, target: Target, replicas: u8) -> Fault {
    let span_ms = rng.between(100, 2_500);
    match rng.below(5) {
        0 => Fault::Isolate {
            target,
            way: Direction::Inward,
            span_ms,
        },
        1 => Fault::Isolate {
            target,
            way: Direction::Outward,
            span_ms,
        },
        2 => Fault::Isolate {
            target,
            way: Direction::Both,
            span_ms,
        },
        3 => Fault::Split {
            target,
            size: 1 + random_replica_index(rng, replicas.max(2) - 1),
            span_ms,
        },
        _ => {
            let from = random_replica_index(rng, replicas);
            let to = (from + 1 + random_replica_index(rng, replicas.max(2) - 1)) % replicas;
            Fault::CutLink { from, to, span_ms }
        }
    }
}
