//! Drives a node's lease client and server on a dedicated thread.
//!
//! The [`LeaseDriver`] runs on a [`LeaseRuntime`], or on the simulator's runtime, and serves [`Class::Lease`]. It must never
//! block on Raft, disk IO or bulk transfers, so it reads consensus state by value and hands off each proposal as a
//! [`HostAction`].

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::marker::PhantomData;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use holdfast_base::env::{Clock, Entropy};
use holdfast_net::{Class, Refusal, Service, Transport};
use holdfast_proto::command::Command;
use holdfast_proto::id::{Generation, Incarnation, LeaseId, NodeId, Nonce};
use holdfast_proto::time::Timestamp;
use openraft_rt::AsyncRuntime;
use openraft_rt_tokio::TokioRuntime;
use tokio::runtime::Handle;
use tokio::sync::{mpsc, oneshot};

use super::client::{LeaseClient, LeaseClientConfig, LocalView, Permit};
use super::contact::{Contacts, cluster_time};
use super::server::{ClusterView, LeaseServer, Now, Verdict};
use super::wire::{Message, Renew, Reply, decode, encode};
use super::{Rules, Timing, client, server};

/// Inbox capacity. When it is full, requests are rejected and their clients retry.
const INBOX_MAX: usize = 16_384;
/// Maximum pending requests per node. The oldest is dropped first.
const PENDING_MAX: usize = 4;
/// A later response is of little use, since the client has already retried with another voter.
const CALL_TIMEOUT: Duration = Duration::from_secs(2);
/// When a quorum round times out, its requests move to the next round.
const ROUND_TIMEOUT: Duration = Duration::from_secs(1);
/// How often the nodes are counted. Only pacing depends on the number.
const COUNT_EVERY_MS: u64 = 4_000;
/// With this many nodes or more, the leader lingers before reading requests, so that a burst shares one quorum round.
/// The wait is shorter than QUIC's ACK delay, so the ACK still piggybacks on the response.
const LINGER_FROM_NODES: u64 = 16;
const LINGER: Duration = Duration::from_millis(12);

/// A snapshot of this replica's Raft leadership state.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Leadership {
    /// The current term.
    pub term: u64,
    /// Whether this replica is the leader.
    pub leads: bool,
    /// The leader, if known.
    pub leader: Option<NodeId>,
    /// The voters of the last known membership.
    pub voters: Vec<NodeId>,
    /// Whether this replica is the leader and has applied an entry of its own term.
    pub own_term_applied: bool,
}

/// An action that the driver delegates to its [`LeaseHost`], usually a proposal.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum HostAction {
    /// Propose `RegisterNode`.
    Register {
        /// The incarnation currently registered in the local state.
        replaces: Option<Incarnation>,
    },
    /// Propose `ReturnNode`.
    Return {
        /// The revoked generation.
        generation: Generation,
        /// The challenge from the leader's rejection.
        nonce: Nonce,
    },
    /// Stop the daemon, because a newer incarnation has registered.
    Superseded,
    /// Propose marking nodes unreachable or lost.
    Verdict(Verdict),
}

/// The driver's interface to the rest of the node. No method may block.
pub trait LeaseHost: Send + Sync + 'static {
    /// The replicated state.
    type View: ClusterView;

    /// Returns the locally applied state.
    fn view(&self) -> Arc<Self::View>;
    /// Returns the applied index and this node's registration.
    fn applied(&self) -> LocalView;
    /// Returns the current leadership state.
    fn leadership(&self) -> Leadership;
    /// Returns the current cluster time.
    fn stamp(&self) -> Timestamp;
    /// Starts a quorum round. Resolves to its commit index, or `None` if leadership was not confirmed.
    fn confirm(&self) -> BoxFuture<'static, Option<u64>>;
    /// Submits an action. It may be dropped, since the driver repeats it until it takes effect.
    fn duty(&self, action: HostAction);
}

/// A dedicated OS thread and runtime for lease traffic, so that a busy node still renews on time.
#[derive(Debug)]
pub struct LeaseRuntime {
    handle: Handle,
    stop: Option<oneshot::Sender<()>>,
    thread: Option<JoinHandle<()>>,
}

impl LeaseRuntime {
    /// Starts the thread.
    ///
    /// # Errors
    /// If the thread or the runtime cannot be created.
    pub fn start() -> io::Result<Self> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let handle = runtime.handle().clone();
        let (stop, stopped) = oneshot::channel::<()>();
        let run = move || {
            // Dropping the sender also stops the runtime.
            let _ = runtime.block_on(stopped);
        };
        let thread = std::thread::Builder::new().name("lease".to_owned()).spawn(run)?;
        Ok(Self {
            handle,
            stop: Some(stop),
            thread: Some(thread),
        })
    }

    /// Returns a handle for spawning tasks on this thread.
    #[must_use]
    pub fn handle(&self) -> &Handle {
        &self.handle
    }
}

impl Drop for LeaseRuntime {
    fn drop(&mut self) {
        drop(self.stop.take());
        if let Some(thread) = self.thread.take()
            && thread.thread().id() != std::thread::current().id()
        {
            // If the thread panicked, the panic has already been printed.
            let _ = thread.join();
        }
    }
}

/// The configuration and dependencies of a [`LeaseDriver`].
pub struct LeaseDriverConfig<S> {
    /// Durations, the same on all nodes.
    pub timing: Timing,
    /// The lease client's configuration.
    pub asker: LeaseClientConfig,
    /// The interface to the rest of the node.
    pub surroundings: Arc<S>,
    /// The transport to other nodes.
    pub transport: Arc<dyn Transport>,
    /// The boot clock.
    pub clock: Arc<dyn Clock>,
    /// Randomness for challenges.
    pub entropy: Arc<dyn Entropy>,
}

enum Input {
    Request {
        from: NodeId,
        renew: Renew,
        responder: oneshot::Sender<Bytes>,
    },
    Reply {
        from: NodeId,
        reply: Reply,
    },
    RoundFinished {
        number: u64,
        barrier: Option<u64>,
    },
    Wake,
}

/// Both state machines, and the calls awaiting the server's response.
struct Core {
    client: LeaseClient,
    server: LeaseServer,
    contacts: Contacts,
    pending: BTreeMap<NodeId, VecDeque<(Nonce, oneshot::Sender<Bytes>)>>,
}

/// Connects a node's lease client and server to the clock and network. Cheap to query from any thread.
pub struct LeaseDriver<S, RT = TokioRuntime> {
    node: NodeId,
    core: Mutex<Core>,
    inbox: mpsc::Sender<Input>,
    host: Arc<S>,
    transport: Arc<dyn Transport>,
    clock: Arc<dyn Clock>,
    entropy: Arc<dyn Entropy>,
    timing: Timing,
    runtime: PhantomData<fn() -> RT>,
}

impl<S: LeaseHost, RT: AsyncRuntime> LeaseDriver<S, RT> {
    /// Returns the driver and its task, which should be spawned on a [`LeaseRuntime`]. The task exits once the driver
    /// is dropped.
    pub fn new(config: LeaseDriverConfig<S>) -> (Arc<Self>, impl Future<Output = ()> + Send + 'static) {
        Self::with_rules(config, Rules::ALL)
    }

    /// Like [`Self::new`], but can disable safety rules for mutation testing.
    #[doc(hidden)]
    pub fn with_rules(
        config: LeaseDriverConfig<S>,
        rules: Rules,
    ) -> (Arc<Self>, impl Future<Output = ()> + Send + 'static) {
        let (inbox, received) = mpsc::channel(INBOX_MAX);
        let leadership = config.surroundings.leadership();
        let node = config.asker.node;
        let core = Core {
            client: LeaseClient::with_rules(config.timing, rules, config.asker, leadership.voters),
            server: LeaseServer::with_rules(config.timing, rules),
            contacts: Contacts::default(),
            pending: BTreeMap::new(),
        };
        let driver = Arc::new(Self {
            node,
            core: Mutex::new(core),
            inbox,
            host: config.surroundings,
            transport: config.transport,
            clock: config.clock,
            entropy: config.entropy,
            timing: config.timing,
            runtime: PhantomData,
        });
        // A weak reference, so that the task does not keep the driver alive.
        let task = run(Arc::downgrade(&driver), received);
        (driver, task)
    }

    /// Returns permission for one executor step, based on the latest applied state.
    pub fn permit(&self) -> Option<Permit> {
        let applied = self.host.applied();
        let timing = self.host.view().timing();
        let mut core = self.lock();
        core.client.set_timing(timing);
        let outputs = core.client.applied(applied);
        let permit = core.client.permit(self.clock.boot_ms());
        self.submit_client_actions(outputs);
        permit
    }

    /// Returns the supervisors' deadline on the boot clock, or `None` before this incarnation's first renewal.
    pub fn deadline_ms(&self) -> Option<u64> {
        self.lock().client.deadline_ms()
    }

    /// Whether any renewal is unexpired.
    pub fn has_valid_lease(&self) -> bool {
        self.lock().client.has_valid_lease(self.clock.boot_ms())
    }

    /// Returns when each workload lease must end regardless of its isolation policy, on the boot clock.
    pub fn run_until(&self) -> Vec<(LeaseId, u64)> {
        self.lock().client.run_until().collect()
    }

    /// Drops the end times of the leases for which `keep` returns false.
    pub fn keep_leases(&self, keep: impl Fn(LeaseId) -> bool) {
        self.lock().client.keep_leases(keep);
    }

    /// Wakes the task to handle a leadership change before its next tick.
    pub fn wake(&self) {
        // If the inbox is full, the task is about to wake anyway.
        let _ = self.inbox.try_send(Input::Wake);
    }

    /// Records the generation returned by `RegisterNode` or `ReturnNode`, so that the node can renew before its replica
    /// catches up.
    pub fn observe_generation(&self, generation: Generation) {
        self.lock().client.observe_generation(generation);
    }

    /// Extends the deadline by a quiet time (the grace period for a planned restart) once `QuietNode` is applied. It is
    /// measured from when it was requested.
    pub fn quiet(&self, sent_ms: u64, for_ms: u64) {
        self.lock().client.quiet(sent_ms, for_ms);
    }

    /// Cancels the quiet time and returns the deadline based on renewals alone.
    #[doc(hidden)]
    pub fn end_restart_grace(&self) -> Option<u64> {
        self.lock().client.end_restart_grace()
    }

    /// Returns the cluster time of `node`'s last renewal request to this replica or, if later, the time at which
    /// another leader last registered or renewed the local node.
    pub fn last_heard(&self, node: NodeId) -> Option<Timestamp> {
        let contact_ms = self.lock().contacts.last_ms(node)?;
        Some(cluster_time(self.now(), contact_ms))
    }

    /// Returns the cluster time of this daemon's registration.
    #[doc(hidden)]
    pub fn registered_at(&self) -> Option<Timestamp> {
        let registered_ms = self.lock().contacts.registered_ms?;
        Some(cluster_time(self.now(), registered_ms))
    }

    /// Whether this leader issued `nonce` in its current term, and so may propose `ReturnNode` with it.
    pub fn admits_return(&self, node: NodeId, generation: Generation, nonce: Nonce) -> bool {
        self.lock().server.admits_return(node, generation, nonce)
    }

    /// Validates a command before it is proposed. `ReturnNode` must carry a challenge, which only the leader that
    /// issued it can verify.
    ///
    /// # Errors
    /// A message for the sender if the challenge is unknown.
    pub fn admits(&self, command: &Command) -> Result<(), String> {
        match command {
            Command::ReturnNode {
                node,
                generation,
                nonce,
                ..
            } if !self.admits_return(*node, *generation, *nonce) => Err(format!(
                "node {node} sent no nonce from this leader for generation {generation}; retry"
            )),
            _ => Ok(()),
        }
    }

    fn lock(&self) -> MutexGuard<'_, Core> {
        self.core.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn now(&self) -> Now {
        Now {
            boot_ms: self.clock.boot_ms(),
            stamp: self.host.stamp(),
        }
    }

    fn handle_input(self: &Arc<Self>, input: Input) {
        let view = self.host.view();
        let now = self.now();
        let mut core = self.lock();
        match input {
            Input::Request { from, renew, responder } => {
                // A node that sends but cannot receive has frozen its workloads.
                if renew.in_force {
                    core.contacts.requested(from, now.boot_ms);
                }
                let pending = core.pending.entry(from).or_default();
                if pending.len() == PENDING_MAX {
                    pending.pop_front();
                }
                pending.push_back((renew.nonce, responder));
                let outputs = core.server.request(now, from, renew, &*view);
                self.handle_server_outputs(&mut core, outputs);
            }
            Input::Reply { from, reply } => {
                if from != self.node && matches!(reply, Reply::Renewed(_)) {
                    core.contacts.renewed_elsewhere(now.boot_ms);
                }
                let outputs = core.client.reply(now.boot_ms, from, &reply);
                drop(core);
                self.handle_client_outputs(outputs);
            }
            Input::RoundFinished { number, barrier } => match barrier {
                Some(barrier) => {
                    let outputs = core.server.round_finished(now, number, barrier, &*view);
                    self.handle_server_outputs(&mut core, outputs);
                }
                None => core.server.round_failed(number),
            },
            // The loop checks leadership whenever it wakes.
            Input::Wake => {}
        }
    }

    /// Runs the timers of both state machines and returns the next wake time. `tick_due` is whether a server tick is
    /// due, and `drained` whether the inbox is empty.
    fn run_timers(self: &Arc<Self>, tick_due: bool, drained: bool) -> u64 {
        let view = self.host.view();
        let now = self.now();
        // A learner does not tick its server. Once promoted, it observes status changes late, which only lengthens its
        // waits.
        let leadership = tick_due.then(|| self.host.leadership());
        let mut core = self.lock();
        if tick_due {
            core.client.set_timing(view.timing());
        }
        if leadership.is_some_and(|known| known.leads || known.voters.contains(&self.node)) {
            core.server.applied(now.boot_ms, &*view);
            let outputs = core.server.tick(now, drained, &*view);
            self.handle_server_outputs(&mut core, outputs);
        }
        let polled = core.server.poll(now.boot_ms);
        self.handle_server_outputs(&mut core, polled.into_iter().collect());
        let mut outputs = core.client.applied(self.host.applied());
        if core.client.is_registered() {
            let leads = core.server.is_ready();
            core.contacts.registered(now.boot_ms, leads);
        }
        outputs.extend(core.client.tick(now.boot_ms));
        let wake = core.client.wake_ms(now.boot_ms);
        let wake = core.server.wake_ms().map_or(wake, |other| wake.min(other));
        drop(core);
        self.handle_client_outputs(outputs);
        wake
    }

    fn count_nodes(&self) -> u64 {
        let mut nodes = 0;
        self.host.view().for_each_node(&mut |_| nodes += 1);
        self.lock().client.set_nodes(nodes);
        nodes
    }

    /// Passes a leadership change to the client and server.
    fn on_leadership_change(&self, before: &Leadership, after: &Leadership) {
        let now_ms = self.clock.boot_ms();
        let mut core = self.lock();
        if (before.leader, &before.voters) != (after.leader, &after.voters) {
            core.client.cluster(after.voters.clone(), after.leader);
        }
        if after.leads && (!before.leads || before.term != after.term) {
            core.pending.clear();
            core.server.lead(now_ms, self.entropy.random_u64());
        }
        if after.own_term_applied {
            core.server.own_term_applied(now_ms);
        }
        if !after.leads {
            if before.leads {
                core.pending.clear();
            }
            core.server.follow(after.leader);
        }
    }

    fn handle_server_outputs(self: &Arc<Self>, core: &mut Core, outputs: Vec<server::Output>) {
        for output in outputs {
            match output {
                server::Output::BeginRound(number) => self.start_round(number),
                server::Output::Reply { to, reply } => {
                    let nonce = nonce_of(&reply);
                    let pending = core.pending.entry(to).or_default();
                    if let Some(position) = pending.iter().position(|(waiting, _)| *waiting == nonce)
                        && let Some((_, responder)) = pending.remove(position)
                    {
                        // A caller that has disconnected will retry.
                        let _ = responder.send(encode(&Message::Reply(reply)));
                    }
                }
                server::Output::Propose(verdict) => self.host.duty(HostAction::Verdict(verdict)),
            }
        }
    }

    fn start_round(self: &Arc<Self>, number: u64) {
        let confirm = self.host.confirm();
        let inbox = self.inbox.clone();
        drop(RT::spawn(async move {
            let barrier = RT::timeout(ROUND_TIMEOUT, confirm).await.ok().flatten();
            // Fails only if the driver has been dropped.
            let _ = inbox.send(Input::RoundFinished { number, barrier }).await;
        }));
    }

    fn handle_client_outputs(self: &Arc<Self>, outputs: Vec<client::Output>) {
        let rest = outputs.into_iter().filter_map(|output| match output {
            client::Output::Send { to, renew } => {
                self.send(to, renew);
                None
            }
            other => Some(other),
        });
        self.submit_client_actions(rest.collect());
    }

    fn submit_client_actions(&self, outputs: Vec<client::Output>) {
        for output in outputs {
            self.host.duty(match output {
                client::Output::RegisterNeeded { replaces } => HostAction::Register { replaces },
                client::Output::ReturnNeeded { generation, nonce } => HostAction::Return { generation, nonce },
                client::Output::Superseded => HostAction::Superseded,
                client::Output::Send { .. } => continue,
            });
        }
    }

    /// Sends a renewal request (a `Question`).
    fn send(self: &Arc<Self>, to: NodeId, renew: Renew) {
        let frame = encode(&Message::Question(renew));
        let inbox = self.inbox.clone();
        let local = (to == self.node).then(|| self.clone().serve(to, frame.clone()));
        let transport = self.transport.clone();
        drop(RT::spawn(async move {
            let call = async {
                match local {
                    // A request to this node takes the same path, minus the network.
                    Some(local) => local.await.ok(),
                    None => transport.call(to, Class::Lease, frame).await.ok(),
                }
            };
            let response = RT::timeout(CALL_TIMEOUT, call).await.ok().flatten();
            if let Some(Ok(Message::Reply(reply))) = response.map(|frame| decode(&frame)) {
                let _ = inbox.send(Input::Reply { from: to, reply }).await;
            }
        }));
    }

    fn serve(self: Arc<Self>, from: NodeId, request: Bytes) -> BoxFuture<'static, Result<Bytes, Refusal>> {
        let reject = |why: String| Refusal(why);
        Box::pin(async move {
            let Message::Question(renew) = decode(&request).map_err(|error| reject(error.to_string()))? else {
                return Err(reject("expected a request, got a response".to_owned()));
            };
            if renew.node != from {
                return Err(reject(format!("node {from} sent a request as node {}", renew.node)));
            }
            let (responder, response) = oneshot::channel();
            let input = Input::Request { from, renew, responder };
            self.inbox
                .try_send(input)
                .map_err(|_| reject("too many pending requests".to_owned()))?;
            drop(self);
            response.await.map_err(|_| reject("request dropped; retry".to_owned()))
        })
    }
}

impl<S: LeaseHost, RT: AsyncRuntime> Service for LeaseDriver<S, RT> {
    fn call(self: Arc<Self>, from: NodeId, request: Bytes) -> BoxFuture<'static, Result<Bytes, Refusal>> {
        self.serve(from, request)
    }
}

fn nonce_of(reply: &Reply) -> Nonce {
    match reply {
        Reply::Renewed(renewed) => renewed.nonce,
        Reply::Refused { nonce, .. } => *nonce,
    }
}

/// The event loop: tracks leadership, drains the inbox and runs the timers.
async fn run<S: LeaseHost, RT: AsyncRuntime>(
    driver: std::sync::Weak<LeaseDriver<S, RT>>,
    mut inbox: mpsc::Receiver<Input>,
) {
    let mut leadership = Leadership::default();
    let (mut tick_ms, mut count_ms, mut nodes) = (0, 0, 0);
    let mut wait = Duration::ZERO;
    loop {
        let first = RT::timeout(wait, inbox.recv()).await;
        if leadership.leads && nodes >= LINGER_FROM_NODES && matches!(first, Ok(Some(Input::Request { .. }))) {
            RT::sleep(LINGER).await;
        }
        let Some(driver) = driver.upgrade() else { return };
        let current = driver.host.leadership();
        if current != leadership {
            driver.on_leadership_change(&leadership, &current);
            leadership = current;
        }
        if let Ok(Some(input)) = first {
            driver.handle_input(input);
        }
        // Bounded, so that a flood of requests cannot starve the timers.
        for _ in 0..INBOX_MAX {
            let Ok(input) = inbox.try_recv() else { break };
            driver.handle_input(input);
        }
        let now_ms = driver.clock.boot_ms();
        if now_ms >= count_ms {
            (nodes, count_ms) = (driver.count_nodes(), now_ms + COUNT_EVERY_MS);
        }
        let tick_due = now_ms >= tick_ms;
        if tick_due {
            // Tick at a fixed rate, but skip the ticks missed in a stall.
            let next = tick_ms + driver.timing.tick_ms;
            tick_ms = if next > now_ms {
                next
            } else {
                now_ms + driver.timing.tick_ms
            };
        }
        let wake = driver.run_timers(tick_due, inbox.is_empty());
        // A learner runs no failure detector, so while its lease is valid it wakes only to renew.
        let is_idle = !leadership.leads && !leadership.voters.contains(&driver.node) && driver.has_valid_lease();
        let latest_ms = tick_ms + u64::from(is_idle) * driver.timing.renew_every_ms;
        wait = Duration::from_millis(wake.min(latest_ms).saturating_sub(driver.clock.boot_ms()));
    }
}

released_names!(nodelease::thread);
