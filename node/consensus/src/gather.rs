//! Batches a gang's reports on the leader, so that each phase takes one log entry instead of one per node.
//!
//! To the state machine, a held report looks like one delayed by the network. The last report of a phase is never held,
//! so batching does not change when a lease starts, ends or is metered. Batches are not durable: a node resends a
//! report until it sees it applied.

mod demand;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::mem::discriminant;
use std::time::Duration;

use holdfast_proto::command::{Envelope, by_node};
use holdfast_proto::gang_report::{GangAttempt, Report};
use holdfast_proto::id::NodeId;
use holdfast_proto::tenant::Principal;
use holdfast_proto::version::RESILIENCE;
use holdfast_storage::machine::State;
use holdfast_storage::source::ReadState;
use holdfast_storage::types::{Reply, ReplyEvents};
use openraft::{AsyncRuntime, Instant as _};
use openraft_rt::mpsc::{Mpsc, MpscSender};
use openraft_rt::oneshot::Oneshot;
use tokio::sync::{mpsc, oneshot};

use self::demand::{Demand, Gang};
use crate::proposer::{PendingGroup, QUEUE, STOPPED, SubmitResult};

/// How long a batch waits for more reports: a base plus a time per rank. The cap is below the timeout of a forwarded
/// command.
const WINDOW_BASE: Duration = Duration::from_millis(250);
const WINDOW_EACH: Duration = Duration::from_millis(25);
const WINDOW_MAX: Duration = Duration::from_secs(3);
/// How often open batches are checked against the applied state, since other log entries may complete them.
const REVIEW_EVERY: Duration = Duration::from_millis(20);
/// Approximate size of one encoded report.
const REPORT_BYTES: usize = 128;

type Proposer<RT> = <<RT as AsyncRuntime>::Mpsc as Mpsc>::Sender<PendingGroup<RT>>;
type Arrival = (GangAttempt, NodeId, Report, oneshot::Sender<SubmitResult>);

/// Handle for submitting reports to the batching task.
pub(crate) struct Gatherer {
    me: NodeId,
    state: ReadState,
    inbox: mpsc::Sender<Arrival>,
}

impl Gatherer {
    /// Also returns the task, which ends when the gatherer is dropped.
    pub(crate) fn new<RT: AsyncRuntime>(
        me: NodeId,
        state: ReadState,
        proposer: Proposer<RT>,
    ) -> (Self, impl Future<Output = ()> + Send + 'static) {
        let (inbox, arrivals) = mpsc::channel(QUEUE);
        let task = run::<RT>(me, state.clone(), arrivals, proposer);
        (Self { me, state, inbox }, task)
    }

    /// Returns the outcome of the report's batch, or `None` at once if the command needs an entry of its own.
    pub(crate) async fn submit(&self, envelope: &Envelope) -> Option<SubmitResult> {
        let (named, node, report) = Report::of(&envelope.command)?;
        // The leader proposes the batch as itself, so the state machine cannot check the report's sender.
        let is_own = envelope.origin == node && envelope.principal == Principal::Node(node);
        let may_gather = |state: &State| {
            state.cluster.level >= RESILIENCE
                && state.cluster.voters.contains(&self.me)
                && Gang::find(state, named).is_some_and(|gang| !gang.is_urgent(node, &report))
        };
        if !is_own || envelope.request.is_some() || !may_gather(&(self.state)()) {
            return None;
        }
        let (responder, response) = oneshot::channel();
        self.inbox.send((named, node, report, responder)).await.ok()?;
        Some(response.await.unwrap_or_else(|_| SubmitResult::Unknown(STOPPED.into())))
    }
}

/// A node's latest report, and the callers waiting for its outcome.
struct PendingReport {
    report: Report,
    callers: Vec<oneshot::Sender<SubmitResult>>,
}

impl PendingReport {
    fn respond(self, submitted: &SubmitResult) {
        for caller in self.callers {
            // The caller may have timed out.
            let _ = caller.send(submitted.clone());
        }
    }
}

/// Reports of one kind, by node.
struct Batch<RT: AsyncRuntime> {
    kind: Report,
    opened: RT::Instant,
    held: BTreeMap<NodeId, PendingReport>,
}

impl<RT: AsyncRuntime> Batch<RT> {
    /// Responds to duplicates, and returns whether the batch should stop waiting.
    fn review(&mut self, state: &State, named: GangAttempt) -> bool {
        let Some(gang) = Gang::find(state, named) else {
            return true;
        };
        let (mut is_complete, mut is_urgent) = (true, false);
        for member in gang.members() {
            let node = member.allocation.node;
            match self.held.get(&node).map(|held| gang.demand(member, &held.report)) {
                None => is_complete = is_complete && !gang.expects(member, &self.kind),
                Some(Demand::Urgent) => is_urgent = true,
                Some(Demand::Duplicate) if let Some(held) = self.held.remove(&node) => {
                    held.respond(&applied(state.applied.index));
                }
                Some(_) => {}
            }
        }
        let window = (WINDOW_BASE + WINDOW_EACH * gang.members().len() as u32).min(WINDOW_MAX);
        is_complete || is_urgent || self.held.is_empty() || self.opened.elapsed() >= window
    }

    /// Builds the batch's proposal, and responds to the callers once it is decided.
    fn propose(self, me: NodeId, named: GangAttempt) -> PendingGroup<RT> {
        let held = self.held;
        let reports = held.iter().map(|(node, held)| (*node, held.report.clone()));
        let (responder, decided) = RT::Oneshot::channel();
        let pending = PendingGroup::<RT> {
            envelopes: vec![by_node(me, named.reports(reports.collect()))],
            bytes: held.len() * REPORT_BYTES,
            responder,
        };
        drop(RT::spawn(async move {
            let submitted = match decided.await.unwrap_or_default().pop() {
                Some((SubmitResult::Decided(reply), _)) if reply.outcome.is_ok() => applied(reply.index),
                Some((other, _)) => other,
                None => return,
            };
            held.into_values().for_each(|held| held.respond(&submitted));
        }));
        pending
    }
}

/// Omits the events, or each rank would receive those of every rank.
fn applied(index: u64) -> SubmitResult {
    let outcome = Ok(ReplyEvents::default());
    SubmitResult::Decided(Reply { index, outcome })
}

fn hold<RT: AsyncRuntime>(open: &mut BTreeMap<GangAttempt, Vec<Batch<RT>>>, (named, node, report, caller): Arrival) {
    let batches = open.entry(named).or_default();
    let found = batches
        .iter()
        .position(|batch| discriminant(&batch.kind) == discriminant(&report));
    let at = found.unwrap_or_else(|| {
        batches.push(Batch {
            kind: report.clone(),
            opened: RT::Instant::now(),
            held: BTreeMap::new(),
        });
        batches.len() - 1
    });
    let held = &mut batches[at].held;
    let mut callers = held.remove(&node).map_or_else(Vec::new, |earlier| earlier.callers);
    callers.push(caller);
    held.insert(node, PendingReport { report, callers });
}

async fn run<RT: AsyncRuntime>(
    me: NodeId,
    state: ReadState,
    mut arrivals: mpsc::Receiver<Arrival>,
    proposer: Proposer<RT>,
) {
    let (mut open, mut arrived) = (BTreeMap::new(), Vec::new());
    loop {
        let next = arrivals.recv_many(&mut arrived, QUEUE);
        let count = match open.is_empty() {
            true => Some(next.await),
            false => RT::timeout(REVIEW_EVERY, next).await.ok(),
        };
        if count == Some(0) {
            return;
        }
        arrived.drain(..).for_each(|arrival| hold::<RT>(&mut open, arrival));
        let (now, mut due) = (state(), Vec::new());
        open.retain(|named, batches| {
            let closed = batches.extract_if(.., |batch| batch.review(&now, *named));
            due.extend(
                closed
                    .filter(|batch| !batch.held.is_empty())
                    .map(|batch| batch.propose(me, *named)),
            );
            !batches.is_empty()
        });
        for pending in due {
            if proposer.send(pending).await.is_err() {
                return;
            }
        }
    }
}
