//! Generates a deterministic sequence of faults for real nodes from a profile and a seed.
//!
//! Targets and partition directions are the simulator's types. As in a simulated plan, each fault has its own random
//! stream, so it does not depend on earlier faults.

use std::fmt;

use clap::ValueEnum;
use serde::Serialize;

use crate::fault::{Direction, Target};
use crate::random::Stream;

/// Cluster size. Every node is a voter.
pub const NODES: u8 = 3;
const PAUSE_MS_MAX: u64 = 60_000;

/// The kind of fault that a run injects repeatedly.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Profile {
    /// Kill the leader's daemon, and restart it once writes recover.
    LeaderKill,
    /// Kill a node's daemon, supervisors and workloads.
    NodeKill,
    /// Pause a daemon for 0.1 to 60 s; targets the leader half of the time.
    Pause,
    /// Partition a node from its peers for 0.1 to 13 s; clients can still reach it.
    Partition,
    /// Like partition, but in one direction only.
    OneWay,
    /// Drop 5 to 40 % of a node's packets for 1 to 16 s.
    Loss,
    /// Cut a node's power, discarding unsynced writes.
    PowerLoss,
    /// Fail all writes and syncs on a node's disk; the node must stop itself.
    DiskError,
    /// Kill every node of the leader's zone in a cluster of --nodes; its leases must run elsewhere within 30 s.
    ZoneLoss,
}

/// A fault that can be injected into a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FaultKind {
    /// SIGKILL to the daemon.
    KillDaemon,
    /// SIGKILL to all of the node's processes.
    KillNode,
    /// SIGSTOP to the daemon.
    Pause,
    /// A network partition from the other nodes.
    Cut(Direction),
    /// Packet loss, in percent.
    Lose(u8),
    /// Discards unsynced writes and kills all processes.
    LosePower,
    /// Fails every disk write.
    RefuseWrites,
}

impl FaultKind {
    /// Whether the node stays down until it is restarted.
    #[must_use]
    pub fn needs_restart(self) -> bool {
        matches!(
            self,
            Self::KillDaemon | Self::KillNode | Self::LosePower | Self::RefuseWrites
        )
    }
}

impl fmt::Display for FaultKind {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::KillDaemon => out.write_str("daemon killed"),
            Self::KillNode => out.write_str("all processes killed"),
            Self::Pause => out.write_str("daemon paused"),
            Self::Cut(Direction::Both) => out.write_str("partitioned"),
            Self::Cut(Direction::Inward) => out.write_str("partitioned (inbound)"),
            Self::Cut(Direction::Outward) => out.write_str("partitioned (outbound)"),
            Self::Lose(percent) => write!(out, "{percent} % packet loss"),
            Self::LosePower => out.write_str("power lost"),
            Self::RefuseWrites => out.write_str("disk writes fail"),
        }
    }
}

/// A fault with its target and duration.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NodeFault {
    /// The node to hit.
    pub target: Target,
    /// The kind of fault.
    pub blow: FaultKind,
    /// Duration. A node that is down also stays down until writes have recovered.
    pub span_ms: u64,
}

impl Profile {
    /// Whether each node needs its own file system.
    #[must_use]
    pub fn needs_volumes(self) -> bool {
        matches!(self, Self::PowerLoss | Self::DiskError)
    }

    /// Generates fault `number` of a seed.
    #[must_use]
    pub fn fault(self, seed: &Stream, number: u64) -> NodeFault {
        let mut rng = seed.numbered("strike", &[number]);
        let index = u8::try_from(rng.below(u64::from(NODES))).expect("fits in u8");
        let target = match self == Self::LeaderKill || rng.chance(500) {
            true => Target::Leader,
            false => Target::Replica(index),
        };
        let (kind, span_ms) = match self {
            Self::LeaderKill => (FaultKind::KillDaemon, 0),
            // Sometimes long enough for the node to be declared lost, so that its workloads migrate.
            Self::NodeKill | Self::ZoneLoss => (FaultKind::KillNode, log_uniform(&mut rng, 1_000, 4)),
            Self::Pause => {
                // Bias towards short pauses, because a long one takes as much time as a hundred short ones.
                let span_ms = log_uniform(&mut rng, 100, 10).min(log_uniform(&mut rng, 100, 10));
                (FaultKind::Pause, span_ms.min(PAUSE_MS_MAX))
            }
            Self::Partition => (FaultKind::Cut(Direction::Both), log_uniform(&mut rng, 100, 7)),
            Self::OneWay => {
                let direction = if rng.chance(500) {
                    Direction::Inward
                } else {
                    Direction::Outward
                };
                (FaultKind::Cut(direction), log_uniform(&mut rng, 100, 7))
            }
            Self::Loss => {
                let percent = u8::try_from(rng.between(5, 40)).expect("fits in u8");
                (FaultKind::Lose(percent), log_uniform(&mut rng, 1_000, 4))
            }
            Self::PowerLoss => (FaultKind::LosePower, rng.below(2_000)),
            Self::DiskError => (FaultKind::RefuseWrites, rng.below(2_000)),
        };
        NodeFault {
            target,
            blow: kind,
            span_ms,
        }
    }
}

/// Draws a roughly log-uniform duration between `low_ms` and `low_ms << doublings`.
fn log_uniform(rng: &mut Stream, low_ms: u64, doublings: u64) -> u64 {
    let from = low_ms << rng.below(doublings);
    rng.between(from, 2 * from)
}

released_names!(real::profile);

#[cfg(test)]
mod tests {
    use super::*;

    fn faults(profile: Profile) -> Vec<NodeFault> {
        let seed = Stream::seeded(7);
        (0..1_000).map(|number| profile.fault(&seed, number)).collect()
    }

    #[test]
    fn fault_depends_only_on_seed_and_number() {
        let seed = Stream::seeded(7);
        assert_eq!(faults(Profile::Pause)[900], Profile::Pause.fault(&seed, 900));
        assert_ne!(faults(Profile::Pause)[0], Profile::Pause.fault(&Stream::seeded(8), 0));
    }

    #[test]
    fn leader_kill_always_targets_the_leader() {
        let kills_leader = |fault: &NodeFault| (fault.target, fault.blow) == (Target::Leader, FaultKind::KillDaemon);
        assert!(faults(Profile::LeaderKill).iter().all(kills_leader));
    }

    #[test]
    fn pauses_are_short_and_long_and_hit_every_node() {
        let pauses = faults(Profile::Pause);
        let count = |low, high| {
            let within = |fault: &&NodeFault| (low..=high).contains(&fault.span_ms);
            pauses.iter().filter(within).count()
        };
        assert_eq!(count(100, PAUSE_MS_MAX), pauses.len());
        // A pause of over 5 s gets the node declared lost.
        assert!(count(100, 1_000) > 300 && count(5_000, PAUSE_MS_MAX) > 100);
        for index in 0..NODES {
            assert!(pauses.iter().any(|fault| fault.target == Target::Replica(index)));
        }
    }

    #[test]
    fn one_way_partitions_block_exactly_one_direction() {
        let partitions = faults(Profile::OneWay);
        let count = |direction| {
            partitions
                .iter()
                .filter(|fault| fault.blow == FaultKind::Cut(direction))
                .count()
        };
        assert_eq!(count(Direction::Both), 0);
        assert!(count(Direction::Inward) > 400 && count(Direction::Outward) > 400);
    }
}
