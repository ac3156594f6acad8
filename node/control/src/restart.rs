//! Keeps workloads running through a planned restart of their own daemon, or of the voters that renew the node lease.
//!
//! A node first commits a quiet period (announced downtime) to the Raft log, and only then extends its supervisors'
//! deadlines. Afterwards it shortens the deadlines, and only then ends the quiet period. A leader therefore always
//! waits at least as long as a workload may run.
//!
//! `QuietNode` starts a quiet period, and `EndQuiet` ends it. `cluster.level` is the cluster version, and
//! `applied.stamp` is the cluster time of the last applied entry.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use holdfast_base::env::Clock;
use holdfast_consensus::nodelease::thread::{LeaseDriver, LeaseHost};
use holdfast_consensus::{Outcome, Propose};
use holdfast_proto::command::{Command, by_node};
use holdfast_proto::id::{Incarnation, NodeId};
use holdfast_proto::limits::NODE_QUIET_MS_MAX;
use holdfast_proto::node::NodeStatus;
use holdfast_proto::node_lease::NodeLeaseAction;
use holdfast_proto::time::Span;
use holdfast_proto::version::RESILIENCE;
use holdfast_storage::machine::State;
use holdfast_storage::source::ReadState;
use openraft::AsyncRuntime;

/// Timeout for the log and for other nodes. Without a quorum the announcement cannot commit anyway.
const ANNOUNCE_TIMEOUT: Duration = Duration::from_secs(3);
/// Two iterations of the executor, which passes a new deadline on to the supervisors.
const SETTLE: Duration = Duration::from_millis(500);
const POLL: Duration = Duration::from_millis(25);
/// A quiet period (announced downtime) with less than this left belongs to an earlier restart.
const FRESH_MS: u64 = NODE_QUIET_MS_MAX - 10_000;

/// Restart state shared by the executor and the shutdown path.
#[derive(Debug, Default)]
pub struct Progress {
    is_stopping: bool,
    is_proposing: bool,
    /// The supervisors' deadlines, which an earlier daemon may have extended, have been shortened again.
    has_shortened: bool,
}

/// One daemon's part in announced restarts. It keeps neither the node lease nor the replica alive.
pub struct Restarts<S, RT> {
    /// This node.
    pub me: NodeId,
    /// This daemon's incarnation.
    pub incarnation: Incarnation,
    /// Reads the applied state.
    pub state: ReadState,
    /// The boot clock.
    pub clock: Arc<dyn Clock>,
    /// The node lease.
    pub driver: Weak<LeaseDriver<S, RT>>,
    /// Proposes through the leader.
    pub propose: Weak<dyn Propose>,
    /// Starts as the default.
    pub progress: Mutex<Progress>,
}

impl<S: LeaseHost, RT: AsyncRuntime> Restarts<S, RT> {
    /// Announces this daemon's stop. If that stops the quorum, waits until the other nodes have committed their quiet
    /// periods.
    pub async fn announce(&self, has_work: bool) {
        self.progress().is_stopping = true;
        let own = async {
            if has_work {
                self.protect_workloads().await;
            }
        };
        let others = RT::timeout(ANNOUNCE_TIMEOUT, self.announce_voter());
        let ((), _timed_out) = futures_util::future::join(own, others).await;
    }

    /// Commits a stopping daemon's quiet period, and gives the executor time to extend its supervisors' deadlines.
    pub async fn protect_workloads(&self) {
        if self.request_quiet_period().await {
            RT::sleep(SETTLE).await;
        }
    }

    async fn announce_voter(&self) {
        let is_voter = |state: &State| state.cluster.level >= RESILIENCE && state.cluster.voters.contains(&self.me);
        let stopping = NodeLeaseAction::Stopping(self.me, self.incarnation);
        if !is_voter(&(self.state)()) || !self.commit(stopping.into()).await {
            return;
        }
        // Idle nodes need no quiet period, but must learn of the stop too, or they would report a lost quorum.
        let mut last_ends = ((self.state)().nodes.len() == 1).then(Vec::new);
        loop {
            let state = (self.state)();
            let nodes = state.nodes.keys().copied();
            let others = nodes.filter(|node| *node != self.me && has_workloads(&state, *node));
            let quiet_ends = Vec::from_iter(others.map(|node| state.restart_grace_end(node)));
            let min_end = Some(state.applied.stamp.plus(Span(FRESH_MS)));
            if state.is_stopping(self.me) {
                if !state.is_quorum_stopping() || last_ends.as_ref() == Some(&quiet_ends) {
                    return;
                }
                // A proposal to end an earlier restart's quiet period may be in flight, so require the periods to stay
                // unchanged for `SETTLE`.
                if quiet_ends.iter().all(|until| *until >= min_end) {
                    last_ends = Some(quiet_ends);
                    RT::sleep(SETTLE).await;
                }
            }
            RT::sleep(POLL).await;
        }
    }

    /// Starts a quiet period when the voters restart, and ends one that is no longer needed.
    ///
    /// Call only from the executor's thread, between iterations and with a valid node lease. That guarantees that no
    /// later deadline is in flight to a supervisor.
    pub fn follow(self: &Arc<Self>, shorten: &mut dyn FnMut(u64) -> bool) {
        let (mut progress, state) = (self.progress(), (self.state)());
        let may_propose = !progress.is_stopping && !progress.is_proposing && state.cluster.level >= RESILIENCE;
        let Some(driver) = self.driver.upgrade().filter(|_| may_propose) else {
            return;
        };
        let action = if state.is_quorum_stopping() {
            if !has_workloads(&state, self.me) || driver.deadline_ms() > Some(self.clock.boot_ms() + FRESH_MS) {
                return;
            }
            None
        } else {
            let end = state.restart_grace_end(self.me);
            if end.is_some() || !progress.has_shortened {
                progress.has_shortened = driver.end_restart_grace().is_some_and(shorten);
            }
            let is_restarting = state.nodes.get(&self.me).is_some_and(|node| node.quiet_until.is_some());
            Some(match end {
                Some(until) if progress.has_shortened => NodeLeaseAction::EndQuiet(self.me, self.incarnation, until),
                // Billing and failure detection do not wait for a slow launch or stop.
                Some(until) if is_restarting => NodeLeaseAction::Reconnect(self.me, self.incarnation, until),
                _ => return,
            })
        };
        progress.is_proposing = true;
        let this = self.clone();
        drop(RT::spawn(async move {
            match action {
                Some(action) => this.commit(action.into()).await,
                None => this.request_quiet_period().await,
            };
            // Lets this replica apply it, and paces retries.
            RT::sleep(SETTLE).await;
            this.progress().is_proposing = false;
        }));
    }

    /// Requests a quiet period (announced downtime) for this node, and returns whether it was granted.
    async fn request_quiet_period(&self) -> bool {
        let requested_ms = self.clock.boot_ms();
        let (node, incarnation, span) = (self.me, self.incarnation, Span(NODE_QUIET_MS_MAX));
        let is_granted = self
            .commit(Command::QuietNode {
                node,
                incarnation,
                span,
            })
            .await;
        if let Some(driver) = self.driver.upgrade().filter(|_| is_granted) {
            driver.quiet(requested_ms, span.0);
        }
        is_granted
    }

    async fn commit(&self, command: Command) -> bool {
        let Some(propose) = self.propose.upgrade() else {
            return false;
        };
        let outcome = RT::timeout(ANNOUNCE_TIMEOUT, propose.propose(by_node(self.me, command))).await;
        matches!(outcome, Ok(Outcome::Applied { .. }))
    }

    fn progress(&self) -> MutexGuard<'_, Progress> {
        self.progress.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn has_workloads(state: &State, node: NodeId) -> bool {
    state.status_of(node) == NodeStatus::Ready && !state.leases_on(node).is_empty()
}
