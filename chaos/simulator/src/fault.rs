//! Faults as data: a plan says what befalls whom and when, and a seed makes a plan.
//!
//! A plan can be written to a file, replayed, and shrunk; `swarm` draws one from a seed. The one rule: a plan says
//! everything, so that what befalls a cluster is the same whoever made the plan.

mod swarm;

use serde::{Deserialize, Serialize};

use crate::net::Weather;

/// Who is meant. Leaders are found when the fault strikes, for nobody knows them before.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Target {
    /// The replica that leads when the fault strikes; the first one when none does.
    Leader,
    /// A replica by its place, from 0.
    Replica(u8),
}

/// Which way a cut goes, seen from its target.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Way {
    /// It neither hears nor is heard.
    Both,
    /// It hears nobody, and is heard.
    Inward,
    /// It hears, and nobody hears it.
    Outward,
}

/// How a disk fails.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum DiskError {
    /// Syncs fail, and drop what they were for.
    Sync,
    /// There is no room for anything more.
    Full,
}

/// What goes wrong with a card.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum CardError {
    /// It is as hot as it may get.
    Hot,
    /// Calls to its driver do not come back.
    Hung,
    /// It falls off the bus.
    Lost,
    /// Its memory has errors that cannot be corrected.
    Memory,
}

/// What goes wrong.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", tag = "kind")]
pub enum Fault {
    /// The process dies at once, and starts again; its disk keeps what was written.
    Kill {
        /// Whose.
        target: Target,
        /// How long it stays down.
        down_ms: u64,
    },
    /// The process is stopped as for an upgrade: the log hears of its silence first.
    Restart {
        /// Whose.
        target: Target,
        /// How long it stays down.
        down_ms: u64,
    },
    /// The machine loses its power at once: unsynced writes survive by chance.
    PowerLoss {
        /// Whose.
        target: Target,
        /// How long it stays down.
        down_ms: u64,
    },
    /// The power goes between two disk calls of this many from now, which no timer could hit.
    PowerLossInWrite {
        /// Whose.
        target: Target,
        /// Changing disk calls that still succeed.
        calls: u64,
        /// Wait after them for a sync, so that what it was to cover is surely lost.
        at_sync: bool,
        /// How long it stays down.
        down_ms: u64,
    },
    /// The process stands still, its clock goes on.
    Pause {
        /// Whose.
        target: Target,
        /// How long.
        span_ms: u64,
    },
    /// The boot clock runs at another rate.
    ClockRate {
        /// Whose.
        target: Target,
        /// Parts per million of true time.
        rate_ppm: u64,
    },
    /// The wall clock jumps.
    ClockStep {
        /// Whose.
        target: Target,
        /// By how much.
        by_ms: i64,
    },
    /// A replica is cut off from all others.
    Isolate {
        /// Which.
        target: Target,
        /// Which way.
        way: Way,
        /// How long.
        span_ms: u64,
    },
    /// One direction of one link is cut.
    CutLink {
        /// Place of the sender.
        from: u8,
        /// Place of the receiver.
        to: u8,
        /// How long.
        span_ms: u64,
    },
    /// A part of the cluster is cut off from the rest; those in it hear each other.
    Split {
        /// One of them.
        target: Target,
        /// How many they are: the target and those whose places follow its own.
        size: u8,
        /// How long.
        span_ms: u64,
    },
    /// What is sent to a replica, or by it, waits and arrives when the clog is gone; nothing is lost.
    Clog {
        /// Whose.
        target: Target,
        /// Which way.
        way: Way,
        /// How long.
        span_ms: u64,
    },
    /// All links get worse.
    Storm {
        /// How they behave.
        weather: Weather,
        /// How long.
        span_ms: u64,
    },
    /// Syncs take long.
    SlowDisk {
        /// Whose.
        target: Target,
        /// Longest time that a sync takes.
        sync_us_max: u64,
        /// How long.
        span_ms: u64,
    },
    /// The disk fails. A process whose replica stops over it ends, and is started again until it stays.
    BrokenDisk {
        /// Whose.
        target: Target,
        /// In which way.
        error: DiskError,
        /// How long.
        span_ms: u64,
    },
    /// The machine loses its power, and its newest snapshot reads as zeros when it is back. Does nothing to the snapshot
    /// when there is no other, or while another copy of the log is in doubt.
    RottenSnapshot {
        /// Whose.
        target: Target,
        /// How long it stays down.
        down_ms: u64,
    },
    /// The machine burns down, and its operator puts another one in its place. Does nothing while another copy of the log
    /// is in doubt.
    Burn {
        /// Which.
        target: Target,
    },
    /// A virtual machine is paused together with its clocks: beyond what clocks are allowed to do, so that for its work
    /// only the gates hold.
    Suspend {
        /// Which.
        target: Target,
        /// How long.
        span_ms: u64,
    },
    /// A card goes wrong, until everything heals.
    Card {
        /// Place of its machine.
        place: u8,
        /// Its slot, from 0.
        slot: u8,
        /// In which way.
        error: CardError,
    },
}

/// Kinds of faults, to enable and to count.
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
    /// The kind that it counts as.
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

    /// The replicas that it names by place.
    fn places(&self) -> Vec<u8> {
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
                Target::Replica(place) => vec![*place],
            },
            Self::CutLink { from, to, .. } => vec![*from, *to],
            Self::Card { place, .. } => vec![*place],
            Self::Storm { .. } => Vec::new(),
        }
    }
}

/// A fault and its time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Step {
    /// Milliseconds after the cluster has started to serve.
    pub at_ms: u64,
    /// What happens.
    #[serde(flatten)]
    pub fault: Fault,
}

/// What befalls a cluster, in order of time.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Plan {
    /// How many replicas it is for.
    pub replicas: u8,
    /// How long faults go on before everything heals.
    pub span_ms: u64,
    /// The faults.
    pub steps: Vec<Step>,
}

/// A plan that fits no cluster.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PlanError {
    /// It names a replica that is not there.
    #[error("step {step} names replica {place}, and the cluster has {replicas}, counted from 0")]
    NoSuchReplica {
        /// The step, counted from 0.
        step: usize,
        /// The place that it names.
        place: u8,
        /// How many there are.
        replicas: u8,
    },
    /// It comes when everything has healed.
    #[error("step {step} comes after {at_ms} ms, and the plan is over after {span_ms}")]
    Late {
        /// The step, counted from 0.
        step: usize,
        /// When it comes.
        at_ms: u64,
        /// How long the plan lasts.
        span_ms: u64,
    },
    /// A clock that stands still or runs backwards.
    #[error("step {step} sets a clock's rate to zero")]
    NoRate {
        /// The step, counted from 0.
        step: usize,
    },
}

impl Plan {
    /// A plan without faults.
    pub const fn calm(replicas: u8, span_ms: u64) -> Self {
        Self {
            replicas,
            span_ms,
            steps: Vec::new(),
        }
    }

    /// Machines that its operator needs beside those of the cluster: one for each that burns down or may have to join anew.
    pub fn spares(&self) -> u8 {
        let lost = |step: &&Step| matches!(step.fault.kind(), FaultKind::Burn | FaultKind::Rot);
        u8::try_from(self.steps.iter().filter(lost).count()).unwrap_or(u8::MAX)
    }

    /// Checks that the plan fits its cluster.
    ///
    /// # Errors
    /// The first step that does not.
    pub fn check(&self) -> Result<(), PlanError> {
        for (step, at) in self.steps.iter().enumerate() {
            if let Some(place) = at.fault.places().into_iter().find(|place| *place >= self.replicas) {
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

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::random::Stream;

    fn plan(seed: u64) -> Plan {
        Plan::swarm(&Stream::seeded(seed), 3, 20_000)
    }

    #[test]
    fn seed_makes_one_plan_and_another_seed_another() {
        assert_eq!(plan(7), plan(7));
        assert_ne!(plan(7), plan(8));
    }

    #[test]
    fn every_plan_fits_its_cluster_and_is_in_order() {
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
    fn seeds_differ_in_the_kinds_that_they_enable_and_reach_all() {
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
    fn cut_link_never_joins_a_replica_with_itself() {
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
    fn plan_survives_its_text_form() {
        let plan = plan(7);
        let text = serde_json::to_string(&plan).expect("plain data serialises");
        assert_eq!(serde_json::from_str::<Plan>(&text).expect("its own text reads"), plan);
    }

    #[test]
    fn plan_that_names_an_absent_replica_is_refused_by_name() {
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
            "step 0 names replica 3, and the cluster has 3, counted from 0"
        );
        let late = Plan {
            steps: vec![Step { at_ms: 11, fault }],
            ..Plan::calm(4, 10)
        };
        let error = late.check().expect_err("it would come after the end");
        assert_eq!(
            error.to_string(),
            "step 0 comes after 11 ms, and the plan is over after 10"
        );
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
