//! What befalls real nodes: a profile and a seed make one strike after the other. Pure.
//!
//! Whom a strike is meant for and which way a cut goes are the words of simulated plans; the faults are those that can be
//! made on a real machine. The one rule: each strike draws from a stream of its own number, as the steps of a plan do.

use std::fmt;

use clap::ValueEnum;
use serde::Serialize;

use crate::fault::{Target, Way};
use crate::random::Stream;

/// Nodes of the cluster, all of which vote.
pub const NODES: u8 = 3;
/// Longest time that a process stands still, in milliseconds.
const PAUSE_MS_MAX: u64 = 60_000;

/// A kind of fault, again and again.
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

/// What is done to a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Blow {
    /// SIGKILL to the daemon.
    KillDaemon,
    /// SIGKILL to all that the node has started.
    KillNode,
    /// SIGSTOP to the daemon.
    Pause,
    /// It is cut off from the other nodes.
    Cut(Way),
    /// So many of a hundred packets are lost.
    Lose(u8),
    /// Its disk and all processes are gone at once.
    LosePower,
    /// Its disk refuses to write.
    RefuseWrites,
}

impl Blow {
    /// Reports whether the node is down until it is started again.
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
            Self::KillNode => out.write_str("everything killed"),
            Self::Pause => out.write_str("daemon stopped"),
            Self::Cut(Way::Both) => out.write_str("cut off"),
            Self::Cut(Way::Inward) => out.write_str("hears no node"),
            Self::Cut(Way::Outward) => out.write_str("heard by no node"),
            Self::Lose(percent) => write!(out, "loses {percent} % of its packets"),
            Self::LosePower => out.write_str("power lost"),
            Self::RefuseWrites => out.write_str("disk refuses writes"),
        }
    }
}

/// One fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Strike {
    /// Who is meant.
    pub target: Target,
    /// What is done.
    pub blow: Blow,
    /// How long it lasts, in milliseconds; a node that is down stays so at least until writes are back.
    pub span_ms: u64,
}

impl Profile {
    /// Reports whether the nodes need disks of their own.
    #[must_use]
    pub fn needs_volumes(self) -> bool {
        matches!(self, Self::PowerLoss | Self::DiskError)
    }

    /// Makes the `number`th strike of a seed.
    #[must_use]
    pub fn strike(self, seed: &Stream, number: u64) -> Strike {
        let mut draws = seed.numbered("strike", &[number]);
        let place = u8::try_from(draws.below(u64::from(NODES))).expect("below a byte");
        let target = match self == Self::LeaderKill || draws.chance(500) {
            true => Target::Leader,
            false => Target::Replica(place),
        };
        let (blow, span_ms) = match self {
            Self::LeaderKill => (Blow::KillDaemon, 0),
            // Long enough for some nodes to be declared lost, so that their work moves.
            Self::NodeKill | Self::ZoneLoss => (Blow::KillNode, doubling(&mut draws, 1_000, 4)),
            Self::Pause => {
                // The shorter of two, because one long pause takes the time of a hundred short ones.
                let span_ms = doubling(&mut draws, 100, 10).min(doubling(&mut draws, 100, 10));
                (Blow::Pause, span_ms.min(PAUSE_MS_MAX))
            }
            Self::Partition => (Blow::Cut(Way::Both), doubling(&mut draws, 100, 7)),
            Self::OneWay => {
                let way = if draws.chance(500) { Way::Inward } else { Way::Outward };
                (Blow::Cut(way), doubling(&mut draws, 100, 7))
            }
            Self::Loss => {
                let percent = u8::try_from(draws.between(5, 40)).expect("below a byte");
                (Blow::Lose(percent), doubling(&mut draws, 1_000, 4))
            }
            Self::PowerLoss => (Blow::LosePower, draws.below(2_000)),
            Self::DiskError => (Blow::RefuseWrites, draws.below(2_000)),
        };
        Strike { target, blow, span_ms }
    }
}

/// A time from `low_ms` on over so many doublings, each of which is as likely as any other.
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
    fn one_seed_strikes_alike_whatever_came_before() {
        let seed = Stream::seeded(7);
        assert_eq!(strikes(Profile::Pause)[900], Profile::Pause.strike(&seed, 900));
        assert_ne!(strikes(Profile::Pause)[0], Profile::Pause.strike(&Stream::seeded(8), 0));
    }

    #[test]
    fn every_kill_of_a_leader_hits_the_leader() {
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
        // A node whose daemon is silent for this long is declared lost.
        assert!(count(100, 1_000) > 300 && count(5_000, PAUSE_MS_MAX) > 100);
        for place in 0..NODES {
            assert!(strikes.iter().any(|strike| strike.target == Target::Replica(place)));
        }
    }

    #[test]
    fn one_way_cuts_go_either_way_and_never_both() {
        let strikes = strikes(Profile::OneWay);
        let count = |way| strikes.iter().filter(|strike| strike.blow == Blow::Cut(way)).count();
        assert_eq!(count(Way::Both), 0);
        assert!(count(Way::Inward) > 400 && count(Way::Outward) > 400);
    }
}
