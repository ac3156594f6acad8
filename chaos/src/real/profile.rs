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
pub enum Blow {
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

impl Blow {
    /// Whether the node stays down until it is restarted.
    #[must_use]
    pub fn downs(self) -> bool {
        matches!(
            self,
            Self::KillDaemon | Self::KillNode | Self::LosePower | Self::RefuseWrites
        )
    }
}

impl fmt::Display for Blow {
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
pub struct Strike {
    /// The node to hit.
    pub target: Target,
    /// The kind of fault.
    pub blow: Blow,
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
    pub fn strike(self, seed: &Stream, number: u64) -> Strike {
        let mut draws = seed.numbered("strike", &[number]);
        let place = u8::try_from(draws.below(u64::from(NODES))).expect("fits in u8");
        let target = match self == Self::LeaderKill || draws.chance(500) {
            true => Target::Leader,
            false => Target::Replica(place),
        };
        let (blow, span_ms) = match self {
            Self::LeaderKill => (Blow::KillDaemon, 0),
            // Sometimes long enough for the node to be declared lost, so that its workloads migrate.
            Self::NodeKill | Self::ZoneLoss => (Blow::KillNode, doubling(&mut draws, 1_000, 4)),
            Self::Pause => {
                // Bias towards short pauses, because a long one takes as much time as a hundred short ones.
                let span_ms = doubling(&mut draws, 100, 10).min(doubling(&mut draws, 100, 10));
                (Blow::Pause, span_ms.min(PAUSE_MS_MAX))
            }
            Self::Partition => (Blow::Cut(Direction::Both), doubling(&mut draws, 100, 7)),
            Self::OneWay => {
                let way = if draws.chance(500) {
                    Direction::Inward
                } else {
                    Direction::Outward
                };
                (Blow::Cut(way), doubling(&mut draws, 100, 7))
            }
            Self::Loss => {
                let percent = u8::try_from(draws.between(5, 40)).expect("fits in u8");
                (Blow::Lose(percent), doubling(&mut draws, 1_000, 4))
            }
            Self::PowerLoss => (Blow::LosePower, draws.below(2_000)),
            Self::DiskError => (Blow::RefuseWrites, draws.below(2_000)),
        };
        Strike { target, blow, span_ms }
    }
}

/// Draws a roughly log-uniform duration between `low_ms` and `low_ms << doublings`.
fn doubling(draws: &mut Stream, low_ms: u64, doublings: u64) -> u64 {
    let from = low_ms << draws.below(doublings);
    draws.between(from, 2 * from)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn strikes(profile: Profile) -> Vec<Strike> {
        let seed = Stream::seeded(7);
        (0..1_000).map(|number| profile.strike(&seed, number)).collect()
    }

    #[test]
    fn fault_depends_only_on_seed_and_number() {
        let seed = Stream::seeded(7);
        assert_eq!(strikes(Profile::Pause)[900], Profile::Pause.strike(&seed, 900));
        assert_ne!(strikes(Profile::Pause)[0], Profile::Pause.strike(&Stream::seeded(8), 0));
    }

    #[test]
    fn leader_kill_always_targets_the_leader() {
        let is_meant = |strike: &Strike| (strike.target, strike.blow) == (Target::Leader, Blow::KillDaemon);
        assert!(strikes(Profile::LeaderKill).iter().all(is_meant));
    }

    #[test]
    fn pauses_are_short_and_long_and_hit_every_node() {
        let strikes = strikes(Profile::Pause);
        let count = |low, high| {
            let within = |strike: &&Strike| (low..=high).contains(&strike.span_ms);
            strikes.iter().filter(within).count()
        };
        assert_eq!(count(100, PAUSE_MS_MAX), strikes.len());
        // A pause of over 5 s gets the node declared lost.
        assert!(count(100, 1_000) > 300 && count(5_000, PAUSE_MS_MAX) > 100);
        for place in 0..NODES {
            assert!(strikes.iter().any(|strike| strike.target == Target::Replica(place)));
        }
    }

    #[test]
    fn one_way_partitions_block_exactly_one_direction() {
        let strikes = strikes(Profile::OneWay);
        let count = |way| strikes.iter().filter(|strike| strike.blow == Blow::Cut(way)).count();
        assert_eq!(count(Direction::Both), 0);
        assert!(count(Direction::Inward) > 400 && count(Direction::Outward) > 400);
    }
}
