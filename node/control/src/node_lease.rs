//! Connects the node lease to Raft and the applied state, in both the daemon and the simulator.
//!
//! Proposals are fire-and-forget: the node lease repeats each action until the applied state reflects it.

use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::future::BoxFuture;
use holdfast_consensus::leadership::Lead;
use holdfast_consensus::nodelease::LocalView;
use holdfast_consensus::nodelease::server::Verdict;
use holdfast_consensus::nodelease::thread::{HostAction, Leadership, LeaseDriver, LeaseHost};
use holdfast_consensus::replica::Replica;
use holdfast_consensus::{Outcome, Propose};
use holdfast_proto::command::{Command, by_node};
use holdfast_proto::fields::{Entity, Fields};
use holdfast_proto::id::{Incarnation, NodeId};
use holdfast_proto::node::{BootProof, NodeAddress};
use holdfast_proto::node_lease::NodeLeaseAction;
use holdfast_proto::rejection::Rejection;
use holdfast_proto::time::Timestamp;
use holdfast_proto::version;
use holdfast_storage::machine::State;
use holdfast_storage::source::ReadState;
use holdfast_storage::types::Types;
use openraft::AsyncRuntime;
use openraft::storage::RaftStateMachine;
use tokio::sync::mpsc;

use crate::view;
use crate::view::LeaseView;

/// Reads the current leadership without blocking.
type ReadLeadership = Arc<dyn Fn() -> Leadership + Send + Sync>;
/// Starts a quorum round, and returns the commit index if it confirms leadership.
type Confirm = Arc<dyn Fn() -> BoxFuture<'static, Option<u64>> + Send + Sync>;

/// Log an error after every so many consecutive stale-incarnation rejections. A daemon that merely lags has caught up
/// by then.
const LOG_EVERY: u32 = 20;
const REPORT_RETRY: Duration = Duration::from_millis(500);

/// Gives the node lease access to this node's replica and applied state.
pub struct NodeLeaseHost {
    me: NodeId,
    state: ReadState,
    leadership: ReadLeadership,
    confirm: Confirm,
    time: Arc<dyn Fn() -> Timestamp + Send + Sync>,
    actions: mpsc::UnboundedSender<HostAction>,
}

impl NodeLeaseHost {
    /// Returns the host for node `me`, and the receiver of the actions that its node lease requests.
    pub fn of<RT, SM>(
        me: NodeId,
        replica: &Arc<Replica<RT, SM>>,
        state: ReadState,
    ) -> (Self, mpsc::UnboundedReceiver<HostAction>)
    where
        RT: AsyncRuntime,
        SM: RaftStateMachine<Types<RT>>,
    {
        let (actions, received) = mpsc::unbounded_channel();
        let (raft, voters) = (replica.clone(), state.clone());
        let leadership = Arc::new(move || {
            let now = raft.leadership();
            Leadership {
                term: now.term,
                leads: now.is_self,
                leader: now.leader,
                voters: voters().cluster.voters.clone(),
                own_term_applied: now.own_term_applied,
            }
        });
        let raft = replica.clone();
        let confirm = Arc::new(move || {
            let raft = raft.clone();
            let round: BoxFuture<'static, Option<u64>> =
                Box::pin(async move { raft.confirm().await.ok().map(|confirmed| confirmed.index) });
            round
        });
        let clock = replica.clock().clone();
        let host = Self {
            me,
            state,
            leadership,
            confirm,
            time: Arc::new(move || clock.time()),
            actions,
        };
        (host, received)
    }
}

impl LeaseHost for NodeLeaseHost {
    type View = LeaseView;

    fn view(&self) -> Arc<LeaseView> {
        Arc::new(LeaseView((self.state)()))
    }

    fn applied(&self) -> LocalView {
        view::registration(&(self.state)(), self.me)
    }

    fn leadership(&self) -> Leadership {
        (self.leadership)()
    }

    fn stamp(&self) -> Timestamp {
        (self.time)()
    }

    fn confirm(&self) -> BoxFuture<'static, Option<u64>> {
        (self.confirm)()
    }

    fn duty(&self, action: HostAction) {
        // The receiver is dropped during shutdown.
        let _ = self.actions.send(action);
    }
}

/// Wakes the node lease on every leadership change, until the node stops.
pub async fn watch_leadership<S: LeaseHost, RT: AsyncRuntime>(driver: Weak<LeaseDriver<S, RT>>, lead: Arc<dyn Lead>) {
    let mut seen = lead.leadership();
    while let Some(driver) = driver.upgrade() {
        driver.wake();
        drop(driver);
        seen = lead.changed(seen).await;
    }
}

/// Returns the `last_heard` of [`HostActionTask::run_with`]: the time of the last contact with a node. It yields
/// nothing until the cluster version (`level`) has that field.
pub fn last_heard<S: LeaseHost, RT: AsyncRuntime>(
    driver: Weak<LeaseDriver<S, RT>>,
    state: ReadState,
) -> impl Fn(NodeId) -> Option<Timestamp> + Send + Sync {
    move |node| {
        let driver = driver.upgrade().filter(|_| state().cluster.level >= version::BILLING)?;
        // After a restart of the whole cluster, the leader has had no contact with a node that stays down.
        driver.last_heard(node).or_else(|| {
            let state = state();
            let known = state
                .nodes
                .get(&node)
                .filter(|_| state.cluster.level >= version::RESILIENCE)?;
            Some(driver.registered_at()?.max(known.since))
        })
    }
}

/// Replicates whether this node is configured with `timing = "wan"`.
#[doc(hidden)]
pub async fn report_timing<RT: AsyncRuntime>(
    me: NodeId,
    incarnation: Incarnation,
    wan: bool,
    state: ReadState,
    propose: Arc<dyn Propose>,
) {
    // Until the state has this daemon's registration, it may also lack an earlier daemon's report.
    let is_current = |state: &State| {
        state.cluster.level >= version::RESILIENCE
            && state
                .nodes
                .get(&me)
                .is_some_and(|node| node.incarnation == Some(incarnation))
    };
    loop {
        if is_current(&state()) {
            if state().fields_of(&Entity::Node(me)).wan.unwrap_or(false) == wan {
                return;
            }
            let report = NodeLeaseAction::ReportWan(me, incarnation, wan);
            log(propose.propose(by_node(me, report.into())).await);
        }
        RT::sleep(REPORT_RETRY).await;
    }
}

/// Proposes the commands that the node lease requests.
pub struct HostActionTask {
    /// This node.
    pub me: NodeId,
    /// This daemon's incarnation.
    pub incarnation: Incarnation,
    /// The boot that it runs on.
    pub boot: BootProof,
    /// The node's advertised address.
    pub address: NodeAddress,
    /// Proposes commands through the leader.
    pub propose: Arc<dyn Propose>,
    /// Returns the local workloads, and how long each was frozen.
    pub work: Arc<dyn Fn() -> Vec<holdfast_proto::event::NodeWork> + Send + Sync>,
    /// Called when a later incarnation has taken over.
    pub superseded: Arc<dyn Fn() + Send + Sync>,
}

impl HostActionTask {
    /// Runs until the node lease ends. One registration or return is in flight at a time; verdicts are not awaited.
    pub async fn run<RT: AsyncRuntime>(self, actions: mpsc::UnboundedReceiver<HostAction>) {
        self.run_with::<RT>(actions, |_| None).await;
    }

    /// Like [`Self::run`], and records an unreachable node's last contact, from which its leases' downtime counts.
    pub async fn run_with<RT: AsyncRuntime>(
        self,
        mut actions: mpsc::UnboundedReceiver<HostAction>,
        last_heard: impl Fn(NodeId) -> Option<Timestamp>,
    ) {
        let single_flight = Arc::new(SingleFlight::default());
        while let Some(action) = actions.recv().await {
            match action {
                HostAction::Register { replaces } => {
                    self.propose_single_flight::<RT>(&single_flight, self.register(replaces))
                }
                HostAction::Return { generation, nonce } => self.propose_single_flight::<RT>(
                    &single_flight,
                    Command::ReturnNode {
                        node: self.me,
                        incarnation: self.incarnation,
                        generation,
                        nonce,
                        work: (self.work)(),
                    },
                ),
                HostAction::Superseded => (self.superseded)(),
                HostAction::Verdict(verdict) => self.verdict::<RT>(verdict, &last_heard),
            }
        }
    }

    fn register(&self, replaces: Option<Incarnation>) -> Command {
        Command::RegisterNode {
            node: self.me,
            incarnation: self.incarnation,
            replaces,
            boot: self.boot,
            address: self.address.clone(),
        }
    }

    /// Proposes a command unless one is in flight. Dropping it is safe, because the node lease repeats it until it is
    /// applied.
    fn propose_single_flight<RT: AsyncRuntime>(&self, single_flight: &Arc<SingleFlight>, command: Command) {
        if single_flight.in_flight.swap(true, Ordering::SeqCst) {
            return;
        }
        let (propose, envelope, single_flight) =
            (self.propose.clone(), by_node(self.me, command), single_flight.clone());
        drop(RT::spawn(async move {
            let outcome = propose.propose(envelope).await;
            single_flight.record_outcome(&outcome);
            log(outcome);
            single_flight.in_flight.store(false, Ordering::SeqCst);
        }));
    }

    fn verdict<RT: AsyncRuntime>(&self, verdict: Verdict, last_heard: impl Fn(NodeId) -> Option<Timestamp>) {
        let commands: Vec<Command> = match verdict {
            Verdict::Unreachable(nodes) => {
                let mark = |(node, generation)| {
                    let mut fields = Fields::default();
                    fields.last_heard = last_heard(node);
                    Command::MarkNodeUnreachable { node, generation }.with_fields(fields)
                };
                nodes.into_iter().map(mark).collect()
            }
            Verdict::Lost(nodes) => nodes
                .into_iter()
                .map(|(node, generation)| Command::MarkNodeLost { node, generation })
                .collect(),
        };
        for command in commands {
            let (propose, envelope) = (self.propose.clone(), by_node(self.me, command));
            drop(RT::spawn(async move { log(propose.propose(envelope).await) }));
        }
    }
}

/// Whether a registration or return is in flight, and the number of consecutive stale-incarnation rejections.
#[derive(Debug, Default)]
struct SingleFlight {
    in_flight: AtomicBool,
    stale_rejections: AtomicU32,
}

impl SingleFlight {
    fn record_outcome(&self, outcome: &Outcome) {
        let stale = |rejection: &Rejection| matches!(rejection, Rejection::IncarnationStale { .. });
        let rejections = match outcome {
            Outcome::Refused { rejection, .. } if stale(rejection) => {
                self.stale_rejections.fetch_add(1, Ordering::SeqCst) + 1
            }
            _ => {
                self.stale_rejections.store(0, Ordering::SeqCst);
                return;
            }
        };
        if rejections.is_multiple_of(LOG_EVERY) {
            tracing::error!(
                "another daemon runs as this node, so this one receives no cluster updates; if its data directory is a \
                 copy, stop it, remove the copy, and join this machine as a new node"
            );
        }
    }
}

fn log(outcome: Outcome) {
    match outcome {
        Outcome::Applied { .. } => {}
        // The leader rejected it before appending. A return is retried with the new leader's nonce.
        Outcome::Refused {
            rejection: Rejection::OriginNotAllowed { who, .. },
            index: 0,
        } => tracing::debug!(reason = who, "retrying a node lease command"),
        Outcome::Refused { rejection, .. } => tracing::info!(%rejection, "node lease command rejected"),
        Outcome::Unknown { reason } => tracing::debug!(reason, "outcome of node lease command is unknown"),
    }
}

released_names!(node_lease);
