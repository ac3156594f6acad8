//! Describes a running lease to the person at its terminal: its price, its next stop, and why it has stopped.

use holdfast_proto::billing::account::Cause;
use holdfast_proto::billing::display::price;
use holdfast_proto::id::{Attempt, Epoch};
use holdfast_proto::lease::{EndReason, LeaseStatus};
use holdfast_proto::time::{Span, Timestamp};
use holdfast_storage::machine::State;
use holdfast_storage::machine::state::Lease;

use crate::stop_reason::stopped_because;

/// A terminal is warned when this much time is left.
const WARNINGS: [Span; 3] = [Span::seconds(15 * 60), Span::seconds(5 * 60), Span::seconds(60)];

/// Why a lease will be stopped.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Limit {
    Expiry,
    Cap,
    Idle,
    /// The tenant's funds or a budget, before a notice says which.
    Runway,
    Notice(Cause),
}

/// The first stop that awaits a lease.
#[derive(Debug, Clone, Copy)]
pub(super) struct Stop {
    pub(super) limit: Limit,
    pub(super) left: Span,
}

impl Stop {
    pub(super) fn of(state: &State, lease: &Lease, now: Timestamp) -> Option<Self> {
        let due = state.lease_due(lease).map(|(at, reason)| match reason {
            EndReason::Capped => (at, Limit::Cap),
            _ => (at, Limit::Expiry),
        });
        let idle = state.idle_warned(lease).filter(|_| state.is_idle(lease));
        let idle = idle
            .zip(state.health_policy().idle_release_ms)
            .map(|(at, ms)| (at.plus(Span(ms)), Limit::Idle));
        let notice = state
            .notice_of(lease)
            .and_then(|notice| Some((notice.stop, Limit::Notice(notice.cause?))));
        let account = notice.or_else(|| Some((state.applied.stamp.plus(state.funded_runway(lease)?), Limit::Runway)));
        let (at, limit) = [due, idle, account].into_iter().flatten().min_by_key(|(at, _)| *at)?;
        Some(Self {
            limit,
            left: at.since(now),
        })
    }

    /// Counts the warnings that are due. What the cluster has announced needs one however far off it is.
    pub(super) fn urgency(self) -> usize {
        let is_announced = matches!(self.limit, Limit::Idle | Limit::Notice(_));
        WARNINGS
            .iter()
            .filter(|left| self.left <= **left)
            .count()
            .max(is_announced.into())
    }

    /// Such as `stops in 5m: its lease expires; …`.
    pub(super) fn describe(self, lease: &Lease) -> String {
        let why = match self.limit {
            Limit::Expiry => format!(
                "its lease expires; extend it with `holdfast lease renew {} --for 1h`",
                lease.id()
            ),
            Limit::Cap => "it reaches its cost cap".to_owned(),
            Limit::Idle => "its GPUs are idle; use one, or type in a terminal, to keep it".to_owned(),
            Limit::Runway => "the funds or a budget run out; see `holdfast balance` and `holdfast top-up`".to_owned(),
            Limit::Notice(Cause::Funds) => "the funds run out; add more with `holdfast top-up`".to_owned(),
            Limit::Notice(cause) => cause.to_string(),
        };
        format!("stops in {}: {why}", rounded(self.left))
    }
}

/// Formats a time in its two largest units.
fn rounded(span: Span) -> String {
    match span.0 / 1_000 {
        seconds @ ..3_600 => Span::seconds(seconds).to_string(),
        seconds @ ..86_400 => Span::seconds(seconds - seconds % 60).to_string(),
        seconds => format!("{}d{}h", seconds / 86_400, seconds / 3_600 % 24),
    }
}

/// Names a lease as its user knows it.
pub(super) fn subject(state: &State, lease: &Lease) -> String {
    match state.workspace_of(lease.id()) {
        Some(workspace) => format!("workspace {}", workspace.name.name),
        None => lease.id().to_string(),
    }
}

/// The lines that every login shows.
pub(super) fn greeting(state: &State, lease: &Lease, now: Timestamp) -> Vec<String> {
    let view = crate::lease::view(state, lease, now);
    let rate = price(view.micros_per_hour.unwrap_or(0), &view.currency);
    let stop = Stop::of(state, lease, now).map(|stop| format!("It {}", stop.describe(lease)));
    [format!("Holdfast {} costs {rate}/h", subject(state, lease))]
        .into_iter()
        .chain(stop)
        .collect()
}

/// The lines that the first login after a restart shows.
pub(super) fn restart(state: &State, lease: &Lease, now: Timestamp) -> Vec<String> {
    let Some(restart) = state.last_restart(lease.id()) else {
        return Vec::new();
    };
    let (ago, why) = (
        rounded(now.since(restart.restarted.unwrap_or(restart.at))),
        state.describe_interruption(&restart),
    );
    let files = restart
        .files_from
        .zip(state.workspace_of(lease.id()))
        .map(|(from, workspace)| {
            format!(
                "Its files were rolled back to {from}; see `holdfast workspace show {}`",
                workspace.name.name
            )
        });
    [format!("It restarted {ago} ago, which ended its programs: {why}")]
        .into_iter()
        .chain(files)
        .collect()
}

/// Identifies one run of a lease's workload.
pub(super) fn run_of(lease: &Lease) -> (Epoch, Option<Attempt>) {
    (lease.epoch, lease.placement.as_ref().map(|placement| placement.attempt))
}

/// Says why a run does not continue; `None` if it does.
pub(super) fn closure(state: &State, lease: &Lease, run: (Epoch, Option<Attempt>)) -> Option<String> {
    let (id, subject) = (lease.id(), subject(state, lease));
    let workspace = state.workspace_of(id);
    let interruption = workspace.and_then(|workspace| workspace.status.interruption.as_ref());
    let interruption = interruption.filter(|last| last.restarted.is_none() || run != run_of(lease));
    let interruption = interruption.map(|last| state.describe_interruption(last));
    if lease.end_reason().is_some() {
        let preempted = workspace.and_then(|workspace| workspace.status.preempted.as_ref());
        let why = (preempted.map(|why| format!("preempted: {why}")))
            .or(interruption)
            .or_else(|| stopped_because(state, &crate::lease::view(state, lease, state.applied.stamp)))?;
        let start =
            workspace.map(|workspace| format!("; start it with `holdfast workspace start {}`", workspace.name.name));
        return Some(format!("{subject} is stopping: {why}{}", start.unwrap_or_default()));
    }
    let runs = run == run_of(lease)
        && lease
            .placement
            .as_ref()
            .is_some_and(|placement| placement.attempt_runs());
    match state.reported_status(lease, state.applied.stamp) {
        LeaseStatus::Active if runs => None,
        LeaseStatus::Frozen => Some(format!(
            "{subject} is frozen: a node is unreachable; see `holdfast why {id}`"
        )),
        _ => {
            let notice = state
                .notice_of(lease)
                .and_then(|notice| Some(notice.cause?.to_string()));
            let why = interruption
                .or(notice)
                .or(lease.reason.clone())
                .map(|why| format!(": {why}"));
            Some(format!(
                "{subject} is restarting{}; see `holdfast why {id}`",
                why.unwrap_or_default()
            ))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warnings_repeat_as_a_stop_comes_closer() {
        let urgency = |limit| {
            [3_600, 900, 301, 300, 59].map(|left| {
                Stop {
                    limit,
                    left: Span::seconds(left),
                }
                .urgency()
            })
        };
        assert_eq!(urgency(Limit::Expiry), [0, 1, 1, 2, 3]);
        assert_eq!(urgency(Limit::Idle), [1, 1, 1, 2, 3]);
    }

    #[test]
    fn times_have_two_units() {
        assert_eq!(
            [59_999, 299_000, 7_325_000, 604_799_000].map(|ms| rounded(Span(ms))),
            ["59s", "4m59s", "2h2m", "6d23h"]
        );
    }
}
