//! Planted bugs: each breaks one promise of a replica, to prove that the checkers notice.
//!
//! They sit between the product's parts and the seams below them, so that no build of the product contains one. The one
//! rule: a bug that goes through many seeds unseen is a hole in the checkers or in the faults, not bad luck.

use holdfast_consensus::nodelease::Rules;
use serde::{Deserialize, Serialize};

use crate::fault::{Fault, Plan, Step, Target, Way};
#[doc(hidden)]
pub use crate::hunt::{Caught, Hunted, hunt};
use crate::net::Weather;

/// Bugs that can be planted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, clap::ValueEnum, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Mutant {
    /// Syncs claim to be done and do nothing: entries and votes are acknowledged before they are durable.
    LyingSync,
    /// Syncs claim to be done one group too early: what was acknowledged last is lost with the power.
    LateSync,
    /// Entries are acknowledged to consensus before they are written.
    AcknowledgeBeforeFsync,
    /// A vote is answered and never written: after a restart the replica votes again in the same term.
    VoteForgotten,
    /// A vote is kept in a file of its own, and so is durable before the entries that came ahead of it.
    VoteInOwnFile,
    /// Entries that another leader's log overrules stay.
    TruncateIgnored,
    /// The last of several entries that come together is left out.
    AppendLosesTail,
    /// The log forgets entries that no snapshot covers.
    PurgeTooFar,
    /// The local wall clock goes into the time of an entry when it is applied.
    WallClockInApply,
    /// A follower leaves out what an entry says, now and then.
    ApplySkips,
    /// A follower applies the first two of a batch in the wrong order.
    ApplySwaps,
    /// A follower takes in a snapshot and keeps its old state.
    SnapshotNotInstalled,
    /// A request that takes long, so that its fate is unknown, is told as done.
    UnknownToldAsDone,
    /// A request that took effect is told as refused, now and then.
    DoneToldAsRefused,
    /// A retry comes under another request id, so that it is served twice.
    RetryServedTwice,
    /// A read that is to be fresh is answered from what the replica has, without asking who leads.
    StaleRead,
    /// A leader answers reads from what it has, without asking a quorum whether it still leads.
    UnconfirmedRead,
    /// Requests are not remembered: one that is sent again is served again.
    DedupForgotten,
    /// A leader that restarts leads on in its old term, as openraft does by default.
    LeaderRestored,
    /// Whoever is reached answers for replicas that are cut off, so that entries are committed without a quorum.
    FollowerCountedTwice,
    /// A machine whose disk was wiped comes back as the node that it was.
    WipedDiskComesBack,
    /// A leader answers renewals without asking a quorum whether it still leads.
    RenewalWithoutRound,
    /// A leader answers renewals before it has applied an entry of its own term.
    RenewalBeforeOwnTerm,
    /// A leader goes on to renew a node that it has given up.
    RenewalAfterGivingUp,
    /// A leader declares a node lost without waiting until its work has stopped.
    LossWithoutWait,
    /// The clocks of two nodes are slower than any is allowed to be.
    ClockBeyondRho,
    /// A node counts its deadline from the answer to its question, not from the question.
    DeadlineFromReceipt,
    /// A node takes steps by any renewal in force, though its replica has not caught up with it.
    StepWithoutBarrier,
    /// An executor starts what it has prepared before the log has accepted the start.
    StartWithoutAcceptance,
    /// An executor keeps to itself how its work ended.
    ExitNotReported,
    /// A fence is not shown to the gates before its attempt starts.
    FenceNotShown,
    /// A store tells that it holds a saved state before that is durable.
    HeldUnsynced,
    /// A saved state is damaged on its way, and the store that it goes to says that it holds it.
    DamagedHeld,
    /// A saved state is committed as held by a store that was never sent it.
    HeldUnsent,
    /// Work begins from nothing though it has saved its state.
    RestoreForgotten,
    /// Neither leader nor node ends a lease whose time is up.
    TermIgnored,
    /// A line of a bill is left out, now and then.
    ChargeLost,
    /// A line of a bill is rounded up.
    ChargeRoundedUp,
    /// A gang is placed without its last member.
    GangTorn,
    /// A tenant gets more than its quota.
    QuotaIgnored,
    /// A reader of events misses one, now and then.
    EventMissed,
    /// A reader of events gets one twice, now and then.
    EventRepeated,
    /// A reader of events gets two in the wrong order, now and then.
    EventsSwapped,
}

impl Mutant {
    /// The rules of the node lease, without the one that a bug breaks.
    pub fn rules(mutant: Option<Self>) -> Rules {
        let mut rules = Rules::ALL;
        match mutant {
            Some(Self::RenewalWithoutRound) => rules.quorum_round = false,
            Some(Self::RenewalBeforeOwnTerm) => rules.own_term = false,
            Some(Self::RenewalAfterGivingUp) => rules.refuse_after_unreachable = false,
            Some(Self::LossWithoutWait) => rules.lost_wait = false,
            Some(Self::DeadlineFromReceipt) => rules.deadline_from_asking = false,
            // Either rule alone keeps a replica that lags from doing harm.
            Some(Self::StepWithoutBarrier) => (rules.step_barrier, rules.step_generation) = (false, false),
            _ => {}
        }
        rules
    }

    /// The situation in which it does harm, when seeds hardly ever make one: their own plans are not used then.
    pub fn trap(self) -> Option<Plan> {
        match self {
            Self::VoteInOwnFile => Some(stands_before_its_entries_are_durable()),
            Self::DeadlineFromReceipt => Some(answered_late_and_then_silent()),
            Self::RenewalBeforeOwnTerm => Some(leads_before_it_has_caught_up()),
            Self::RestoreForgotten => Some(goes_dark_with_work_that_has_saved()),
            _ => None,
        }
    }
}

/// The first node leads, and hears the second one alone. That one's disk is slow; it no longer hears its leader, stands
/// for election with the vote of the third, and loses its power while what it told its leader is on the way.
fn stands_before_its_entries_are_durable() -> Plan {
    let (leader, follower, third) = (0, 1, 2);
    let target = Target::Replica(follower);
    let slow = Weather {
        delay_min_us: 1_000,
        delay_max_us: 120_000,
        ..Weather::FAIR
    };
    let steps = [
        (
            1_000,
            Fault::CutLink {
                from: leader,
                to: third,
                span_ms: 7_000,
            },
        ),
        (
            1_000,
            Fault::SlowDisk {
                target,
                sync_us_max: 4_000_000,
                span_ms: 3_000,
            },
        ),
        (
            1_500,
            Fault::CutLink {
                from: leader,
                to: follower,
                span_ms: 6_500,
            },
        ),
        (
            1_600,
            Fault::Storm {
                weather: slow,
                span_ms: 2_000,
            },
        ),
        (2_500, Fault::PowerLoss { target, down_ms: 300 }),
    ];
    Plan {
        steps: steps.map(|(at_ms, fault)| Step { at_ms, fault }).to_vec(),
        ..Plan::calm(3, 10_000)
    }
}

/// An answer to the last node is held up just before nobody hears that node any more.
fn answered_late_and_then_silent() -> Plan {
    let target = Target::Replica(2);
    let clog = Fault::Clog {
        target,
        way: Way::Inward,
        span_ms: 2_300,
    };
    let silent = Fault::Isolate {
        target,
        way: Way::Outward,
        span_ms: 9_000,
    };
    let steps = [(1_000, clog), (1_500, silent)];
    Plan {
        steps: steps.map(|(at_ms, fault)| Step { at_ms, fault }).to_vec(),
        ..Plan::calm(3, 12_000)
    }
}

/// The last node is given up while nobody hears it. The second one has that in its log and never hears that it is decided: its leader's
/// words are lost, and then the leader dies. It leads next, on a slow disk, and the last node is back and asks it.
fn leads_before_it_has_caught_up() -> Plan {
    let (leader, next, away) = (0, 1, 2);
    let far = Weather {
        delay_min_us: 1_000,
        delay_max_us: 120_000,
        ..Weather::FAIR
    };
    let steps = [
        (
            1_000,
            Fault::Isolate {
                target: Target::Replica(away),
                way: Way::Both,
                span_ms: 2_000,
            },
        ),
        (
            2_000,
            Fault::Storm {
                weather: far,
                span_ms: 4_000,
            },
        ),
        // The last node is given up within 20 ms of this.
        (
            2_850,
            Fault::CutLink {
                from: leader,
                to: next,
                span_ms: 1_000,
            },
        ),
        (
            3_000,
            Fault::SlowDisk {
                target: Target::Replica(next),
                sync_us_max: 1_000_000,
                span_ms: 4_000,
            },
        ),
        (
            3_000,
            Fault::Kill {
                target: Target::Replica(leader),
                down_ms: 4_000,
            },
        ),
    ];
    Plan {
        steps: steps.map(|(at_ms, fault)| Step { at_ms, fault }).to_vec(),
        ..Plan::calm(3, 8_000)
    }
}

/// The last node loses its power, and what ran there has to go on elsewhere.
fn goes_dark_with_work_that_has_saved() -> Plan {
    let fault = Fault::PowerLoss {
        target: Target::Replica(2),
        down_ms: 9_000,
    };
    Plan {
        steps: vec![Step { at_ms: 3_000, fault }],
        ..Plan::calm(3, 12_000)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bugs_that_were_not_caught_are_missed_and_not_in_the_median() {
        let caught = |seeds| Caught {
            mutant: Mutant::LateSync,
            seeds,
            checker: None,
        };
        let hunted = Hunted::of(vec![caught(Some(9)), caught(None), caught(Some(1)), caught(Some(2))]);
        assert_eq!((hunted.caught, hunted.missed, hunted.median_seeds), (3, 1, Some(2)));
        assert_eq!(Hunted::of(Vec::new()).median_seeds, None);
    }
}
