//! Mutation testing: each mutant is an injected bug that breaks one guarantee, to show that the checkers catch it.
//!
//! Mutants wrap the interfaces between production components, so production builds contain none. A mutant that survives
//! many seeds indicates a gap in the checkers or the fault plans.

use holdfast_consensus::nodelease::Rules;
use serde::{Deserialize, Serialize};

use crate::fault::{Direction, Fault, Plan, Step, Target};
#[doc(hidden)]
pub use crate::hunt::{MutantResult, MutantSummary, hunt};
use crate::net::LinkConditions;

/// An injectable bug.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, clap::ValueEnum, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Mutant {
    /// Fsync is a no-op, so entries and votes are acknowledged before they are durable.
    LyingSync,
    /// Fsync completes one group early, so power loss drops the last acknowledged writes.
    LateSync,
    /// Entries are acknowledged to consensus before they are written.
    AcknowledgeBeforeFsync,
    /// Votes are not persisted, so a restarted replica votes twice in a term.
    VoteForgotten,
    /// Votes are stored in a separate file and become durable before earlier entries.
    VoteInOwnFile,
    /// Conflicting log entries are not truncated.
    TruncateIgnored,
    /// The last entry of an append batch is dropped.
    AppendLosesTail,
    /// Log entries not covered by a snapshot are purged.
    PurgeTooFar,
    /// Apply uses the local wall clock for an entry's timestamp.
    WallClockInApply,
    /// A follower occasionally skips applying an entry.
    ApplySkips,
    /// A follower swaps the first two entries of a batch.
    ApplySwaps,
    /// A follower receives a snapshot but keeps its old state.
    SnapshotNotInstalled,
    /// A timed-out request with an unknown outcome is reported as successful.
    UnknownToldAsDone,
    /// A successful request is occasionally reported as rejected.
    DoneToldAsRefused,
    /// A retry uses a new request ID and executes twice.
    RetryServedTwice,
    /// A linearizable read is served locally without contacting the leader.
    StaleRead,
    /// A leader serves reads without confirming leadership with a quorum.
    UnconfirmedRead,
    /// Requests are not deduplicated.
    DedupForgotten,
    /// A restarted leader appends an entry in its old term, without an election.
    LeaderRestored,
    /// Reachable replicas acknowledge for partitioned ones, so entries commit without a quorum.
    FollowerCountedTwice,
    /// A node rejoins with its old identity after a disk wipe.
    WipedDiskComesBack,
    /// A leader grants renewals without confirming leadership with a quorum.
    RenewalWithoutRound,
    /// A leader grants renewals before applying an entry of its own term.
    RenewalBeforeOwnTerm,
    /// A leader keeps renewing a node that it has declared unreachable.
    RenewalAfterGivingUp,
    /// A leader declares a node lost without waiting for its workloads to stop.
    LossWithoutWait,
    /// Two nodes' clocks run slower than the drift bound allows.
    ClockBeyondRho,
    /// A node measures its deadline from the renewal response instead of the request.
    DeadlineFromReceipt,
    /// A node acts on a renewal before its replica has caught up with it.
    StepWithoutBarrier,
    /// An executor starts a workload before the start is committed.
    StartWithoutAcceptance,
    /// An executor does not report a workload's exit.
    ExitNotReported,
    /// A fencing token is not presented to the gates before its attempt starts.
    FenceNotShown,
    /// A store acknowledges a checkpoint before it is durable.
    HeldUnsynced,
    /// A store acknowledges a checkpoint that was corrupted in transit.
    DamagedHeld,
    /// A checkpoint is committed as replicated to a store that never received it.
    HeldUnsent,
    /// A workload restarts from scratch despite having a checkpoint.
    RestoreForgotten,
    /// Neither leader nor node ends an expired lease.
    TermIgnored,
    /// A charge is occasionally dropped.
    ChargeLost,
    /// A charge is rounded up.
    ChargeRoundedUp,
    /// A gang is placed without its last rank.
    GangTorn,
    /// A tenant gets more than its quota.
    QuotaIgnored,
    /// A subscriber occasionally misses an event.
    EventMissed,
    /// A subscriber occasionally receives a duplicate event.
    EventRepeated,
    /// A subscriber occasionally receives two events out of order.
    EventsSwapped,
    /// A gang's checkpoint is committed with its first shard only.
    ShardDropped,
    /// A lease that is released while it starts is not billed.
    StartingIsFree,
    /// A stop is free for longer than its lease was billed.
    ShortLeaseStopsFree,
    /// A workload that continues on an unreachable node is not billed.
    IsolatedIsFree,
    /// A workload is not billed during an announced daemon restart.
    RestartIsFree,
    /// A commitment is not billed again after an outage.
    CommitmentFreeAfterOutage,
    /// A commitment is billed during an outage.
    CommitmentBilledWhileDown,
    /// Cancelling a commitment does not cost its remaining term.
    TermVoided,
    /// A prepaid tenant is charged more than it has paid.
    PrepaidOverdrawn,
    /// A reservation is chosen before the request is committed, so two requests claim the same GPU.
    ClaimedTwice,
    /// The balance sums exact amounts, while the invoice rounds them.
    BalanceUnrounded,
    /// A new tax rate applies to earlier charges.
    TaxBackdated,
    /// After a stop of the whole cluster, time jumps to any wall clock.
    WrongClockTrusted,
    /// A volume is marked as saved at its stop, without a snapshot of its last writes.
    FinalSnapshotSkipped,
    /// A start uses the directory that its node has, although the volume has changed since.
    StaleWorkingCopy,
    /// An array runs one task in place of the next.
    TaskRepeated,
    /// An array runs more tasks at once than its limit.
    ArrayLimitIgnored,
    /// An array's tasks cost more than its cap.
    ArrayCapIgnored,
    /// An array costs less than the sum of its tasks.
    TaskCostLost,
    /// A lease starts after a dependency that had to succeed has failed.
    DependencyIgnored,
}

/// Duration of the outage in the targeted plans for billing bugs.
pub(crate) const OUTAGE_MS: u64 = 7_000;

impl Mutant {
    /// Returns whether exposing the bug requires a commitment and a prepaid tenant.
    pub(crate) fn needs_renters(self) -> bool {
        (Self::StartingIsFree..=Self::WrongClockTrusted).contains(&self)
    }

    /// Returns whether exposing the bug requires workspaces and volumes.
    pub(crate) fn needs_volumes(self) -> bool {
        matches!(self, Self::FinalSnapshotSkipped | Self::StaleWorkingCopy)
    }

    /// Returns whether exposing the bug requires arrays and dependencies.
    pub(crate) fn needs_sweeps(self) -> bool {
        (Self::TaskRepeated..=Self::DependencyIgnored).contains(&self)
    }

    /// Returns the node lease safety rules, with those that the mutant breaks disabled.
    pub fn rules(mutant: Option<Self>) -> Rules {
        let mut rules = Rules::ALL;
        match mutant {
            Some(Self::RenewalWithoutRound) => rules.quorum_round = false,
            Some(Self::RenewalBeforeOwnTerm) => rules.own_term = false,
            Some(Self::RenewalAfterGivingUp) => rules.refuse_after_unreachable = false,
            Some(Self::LossWithoutWait) => rules.lost_wait = false,
            Some(Self::DeadlineFromReceipt) => rules.deadline_from_asking = false,
            // Disable both: either one alone makes a lagging replica safe.
            Some(Self::StepWithoutBarrier) => (rules.step_barrier, rules.step_generation) = (false, false),
            _ => {}
        }
        rules
    }

    /// Returns a plan that exposes the bug, if random plans rarely do. It replaces the seed's plan.
    pub fn targeted_plan(self) -> Option<Plan> {
        let (target, down_ms) = (Target::Replica(2), OUTAGE_MS);
        let single_fault = |fault| Plan {
            steps: vec![Step { at_ms: 1_000, fault }],
            ..Plan::without_faults(3, 14_000)
        };
        match self {
            Self::StartingIsFree
            | Self::ShortLeaseStopsFree
            | Self::TermVoided
            | Self::PrepaidOverdrawn
            | Self::ClaimedTwice
            | Self::BalanceUnrounded
            | Self::FinalSnapshotSkipped
            | Self::StaleWorkingCopy
            | Self::TaxBackdated => Some(Plan::without_faults(3, 8_000)),
            Self::IsolatedIsFree => Some(single_fault(Fault::Isolate {
                target,
                way: Direction::Both,
                span_ms: down_ms,
            })),
            Self::RestartIsFree => Some(single_fault(Fault::Restart { target, down_ms })),
            Self::CommitmentFreeAfterOutage | Self::CommitmentBilledWhileDown => {
                Some(single_fault(Fault::PowerLoss { target, down_ms }))
            }
            Self::WrongClockTrusted => Some(boots_with_fast_clocks()),
            Self::VoteInOwnFile => Some(campaign_with_unsynced_entries()),
            Self::DeadlineFromReceipt => Some(late_renewal_then_partition()),
            Self::RenewalBeforeOwnTerm => Some(lagging_new_leader()),
            Self::RestoreForgotten | Self::ShardDropped => Some(power_loss_after_checkpoint()),
            _ => self.needs_sweeps().then(|| Plan::without_faults(3, 4_000)),
        }
    }
}

/// All nodes lose power, and start with their clocks 70 days ahead.
fn boots_with_fast_clocks() -> Plan {
    let (down_ms, by_ms) = (OUTAGE_MS, 70 * 86_400_000);
    let faults = (0..3)
        .map(Target::Replica)
        .flat_map(|target| [Fault::PowerLoss { target, down_ms }, Fault::ClockStep { target, by_ms }]);
    Plan {
        steps: faults.map(|fault| Step { at_ms: 1_000, fault }).collect(),
        ..Plan::without_faults(3, 14_000)
    }
}

/// The leader can reach only one follower, whose disk is slow. That follower then loses the leader, campaigns with the
/// third node's vote, and loses power while its messages to the leader are in flight.
fn campaign_with_unsynced_entries() -> Plan {
    let (leader, follower, third) = (0, 1, 2);
    let target = Target::Replica(follower);
    let slow = LinkConditions {
        delay_min_us: 1_000,
        delay_max_us: 120_000,
        ..LinkConditions::FAIR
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
        ..Plan::without_faults(3, 10_000)
    }
}

/// A renewal response to the last node is delayed just before that node's outbound traffic is blocked.
fn late_renewal_then_partition() -> Plan {
    let target = Target::Replica(2);
    let clog = Fault::Clog {
        target,
        way: Direction::Inward,
        span_ms: 2_300,
    };
    let partition = Fault::Isolate {
        target,
        way: Direction::Outward,
        span_ms: 9_000,
    };
    let steps = [(1_000, clog), (1_500, partition)];
    Plan {
        steps: steps.map(|(at_ms, fault)| Step { at_ms, fault }).to_vec(),
        ..Plan::without_faults(3, 12_000)
    }
}

/// The last node is partitioned and declared unreachable. The second node appends that entry but never learns that it
/// committed, because the leader is partitioned from it and then crashes. It becomes leader with a slow disk, just as
/// the last node returns and requests a renewal.
fn lagging_new_leader() -> Plan {
    let (leader, next, isolated) = (0, 1, 2);
    let slow = LinkConditions {
        delay_min_us: 1_000,
        delay_max_us: 120_000,
        ..LinkConditions::FAIR
    };
    let steps = [
        (
            1_000,
            Fault::Isolate {
                target: Target::Replica(isolated),
                way: Direction::Both,
                span_ms: 2_000,
            },
        ),
        (
            2_000,
            Fault::Storm {
                weather: slow,
                span_ms: 4_000,
            },
        ),
        // The last node is declared unreachable within 20 ms of this. The partition must outlast the election, or a
        // retransmission would deliver the commit.
        (
            2_850,
            Fault::CutLink {
                from: leader,
                to: next,
                span_ms: 4_000,
            },
        ),
        (
            3_000,
            Fault::SlowDisk {
                target: Target::Replica(next),
                sync_us_max: 500_000,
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
        ..Plan::without_faults(3, 8_000)
    }
}

/// The last node loses power, so its workloads must resume elsewhere from their checkpoints.
fn power_loss_after_checkpoint() -> Plan {
    let fault = Fault::PowerLoss {
        target: Target::Replica(2),
        down_ms: 9_000,
    };
    Plan {
        steps: vec![Step { at_ms: 3_000, fault }],
        ..Plan::without_faults(3, 12_000)
    }
}

released_names!(mutant);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn surviving_mutants_are_excluded_from_the_median() {
        let result = |seeds| MutantResult {
            mutant: Mutant::LateSync,
            seeds,
            checker: None,
        };
        let summary = MutantSummary::of(vec![result(Some(9)), result(None), result(Some(1)), result(Some(2))]);
        assert_eq!((summary.caught, summary.missed, summary.median_seeds), (3, 1, Some(2)));
        assert_eq!(MutantSummary::of(Vec::new()).median_seeds, None);
    }
}
