//! Batches a gang's reports on the leader, so that each phase takes one log entry instead of one per node.
//!
//! To the state machine, a buffered report looks like one delayed by the network. The last report of a phase is never
//! delayed, so batching does not change when a lease starts, ends or is metered. Batches are not durable: a node
//! resends a report until it sees it applied.

#[cfg(test)]
mod tests;
mod urgency;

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

use self::urgency::{Gang, Urgency};
use crate::proposer::{PendingGroup, QUEUE, STOPPED, SubmitResult};

/// How long a batch waits for more reports: a base plus a time per rank. The cap is below the timeout of a forwarded
/// command.
const WINDOW_BASE: Duration = Duration::from_millis(250);
const WINDOW_PER_RANK: Duration = Duration::from_millis(25);
const WINDOW_MAX: Duration = Duration::from_secs(3);
/// How often open batches are checked against the applied state, since other log entries may complete them.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Approximate size of one encoded report.
const REPORT_BYTES: usize = 128;

type Proposer<RT> = <<RT as AsyncRuntime>::Mpsc as Mpsc>::Sender<PendingGroup<RT>>;
type QueuedReport = (GangAttempt, NodeId, Report, oneshot::Sender<SubmitResult>);

/// Handle for submitting reports to the batching task.
pub(crate) struct ReportBatcher {
    me: NodeId,
    state: ReadState,
    inbox: mpsc::Sender<QueuedReport>,
}

impl ReportBatcher {
    /// Also returns the task, which ends when the batcher is dropped.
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
        let (gang_attempt, node, report) = Report::of(&envelope.command)?;
        // The leader proposes the batch as itself, so the state machine cannot check the report's sender.
        let is_own = envelope.origin == node && envelope.principal == Principal::Node(node);
        let may_batch = |state: &State| {
            // `level` is the cluster version.
            state.cluster.level >= RESILIENCE
                && state.cluster.voters.contains(&self.me)
                && Gang::find(state, gang_attempt).is_some_and(|gang| !gang.is_urgent(node, &report))
        };
        if !is_own || envelope.request.is_some() || !may_batch(&(self.state)()) {
            return None;
        }
        let (responder, response) = oneshot::channel();
        self.inbox.send((gang_attempt, node, report, responder)).await.ok()?;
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
    buffered: BTreeMap<NodeId, PendingReport>,
}

impl<RT: AsyncRuntime> Batch<RT> {
    /// Responds to duplicates, and returns `true` if the batch should be flushed: it is complete, urgent, empty or
    /// timed out, or its gang is gone.
    fn poll_flush(&mut self, state: &State, gang_attempt: GangAttempt) -> bool {
        let Some(gang) = Gang::find(state, gang_attempt) else {
            return true;
        };
        let (mut is_complete, mut is_urgent) = (true, false);
        for member in gang.members() {
            let node = member.allocation.node;
            match self
                .buffered
                .get(&node)
                .map(|pending| gang.urgency(member, &pending.report))
            {
                None => is_complete = is_complete && !gang.expects(member, &self.kind),
                Some(Urgency::Urgent) => is_urgent = true,
                Some(Urgency::Duplicate) if let Some(pending) = self.buffered.remove(&node) => {
                    pending.respond(&applied(state.applied.index));
                }
                Some(_) => {}
            }
        }
        let window = (WINDOW_BASE + WINDOW_PER_RANK * gang.members().len() as u32).min(WINDOW_MAX);
        is_complete || is_urgent || self.buffered.is_empty() || self.opened.elapsed() >= window
    }

    /// Builds the batch's proposal, and responds to the callers once it is decided.
    fn propose(self, me: NodeId, gang_attempt: GangAttempt) -> PendingGroup<RT> {
        let buffered = self.buffered;
        let reports = buffered.iter().map(|(node, pending)| (*node, pending.report.clone()));
        let (responder, decided) = RT::Oneshot::channel();
        let pending = PendingGroup::<RT> {
            envelopes: vec![by_node(me, gang_attempt.reports(reports.collect()))],
            bytes: buffered.len() * REPORT_BYTES,
            responder,
        };
        drop(RT::spawn(async move {
            let submitted = match decided.await.unwrap_or_default().pop() {
                Some((SubmitResult::Decided(reply), _)) if reply.outcome.is_ok() => applied(reply.index),
                Some((other, _)) => other,
                None => return,
            };
            buffered.into_values().for_each(|pending| pending.respond(&submitted));
        }));
        pending
    }
}

/// Omits the events, or each rank would receive those of every rank.
fn applied(index: u64) -> SubmitResult {
    let outcome = Ok(ReplyEvents::default());
    SubmitResult::Decided(Reply { index, outcome })
}

/// Adds a report to the open batch of its kind. It replaces the node's earlier report and inherits its callers.
fn enqueue<RT: AsyncRuntime>(
    open: &mut BTreeMap<GangAttempt, Vec<Batch<RT>>>,
    (gang_attempt, node, report, caller): QueuedReport,
) {
    let batches = open.entry(gang_attempt).or_default();
    let found = batches
        .iter()
        .position(|batch| discriminant(&batch.kind) == discriminant(&report));
    let at = found.unwrap_or_else(|| {
        batches.push(Batch {
            kind: report.clone(),
            opened: RT::Instant::now(),
            buffered: BTreeMap::new(),
        });
        batches.len() - 1
    });
    let buffered = &mut batches[at].buffered;
    let mut callers = buffered.remove(&node).map_or_else(Vec::new, |earlier| earlier.callers);
    callers.push(caller);
    buffered.insert(node, PendingReport { report, callers });
}

async fn run<RT: AsyncRuntime>(
    me: NodeId,
    state: ReadState,
    mut arrivals: mpsc::Receiver<QueuedReport>,
    proposer: Proposer<RT>,
) {
    let (mut open, mut arrived) = (BTreeMap::new(), Vec::new());
    loop {
        let next = arrivals.recv_many(&mut arrived, QUEUE);
        let count = match open.is_empty() {
            true => Some(next.await),
            false => RT::timeout(POLL_INTERVAL, next).await.ok(),
        };
        if count == Some(0) {
            return;
        }
        arrived.drain(..).for_each(|arrival| enqueue::<RT>(&mut open, arrival));
        let (applied_state, mut due) = (state(), Vec::new());
        open.retain(|gang_attempt, batches| {
            let closed = batches.extract_if(.., |batch| batch.poll_flush(&applied_state, *gang_attempt));
            due.extend(
                closed
                    .filter(|batch| !batch.buffered.is_empty())
                    .map(|batch| batch.propose(me, *gang_attempt)),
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
