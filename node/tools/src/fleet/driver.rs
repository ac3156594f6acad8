//! Drives modelled hosts from the leader: proposes their commands and renews their node leases.
//!
//! It runs only on nodes started with a host list (`--model-hosts`).

use std::collections::BTreeSet;
use std::error::Error;
use std::path::Path;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::future::join_all;
use holdfast_base::env::Entropy;
use holdfast_consensus::leadership::Lead;
use holdfast_consensus::nodelease::wire::{decode, encode};
use holdfast_consensus::nodelease::{Message, Refusal, Reply};
use holdfast_consensus::{Outcome, Propose};
use holdfast_control::context::{NodeLeaseDriver, NodeReplica, Shared};
use holdfast_net::Service;
use holdfast_proto::command::{Command, Envelope, by_node};
use holdfast_proto::id::{NodeId, Nonce};
use holdfast_proto::limits::RENEW_PERIOD_MS;
use holdfast_proto::tenant::{Principal, Role};
use holdfast_storage::machine::State;
use holdfast_storage::source::{ReadState, Subscription};
use tokio::runtime::Handle;

use crate::fleet::{Host, Speaker, hosts};
use crate::trace::Inventory;

/// Maximum reports per proposal batch.
const REPORTS_MAX: usize = 4_096;
/// Approximate size of a report.
const REPORT_BYTES: usize = 200;
/// After this long without a state change, all hosts are reconciled again.
const LOOK_EVERY: Duration = Duration::from_secs(1);

struct Fleet {
    hosts: Vec<Host>,
    me: NodeId,
    state: ReadState,
    replica: Arc<NodeReplica>,
    keeper: Weak<NodeLeaseDriver>,
    entropy: Arc<dyn Entropy>,
}

/// Starts driving the hosts listed in `path`. Renewals run on the `lease` runtime, so that load does not delay them.
///
/// # Errors
/// When the file is not a valid node list.
pub fn start(
    path: &Path,
    shared: &Shared,
    keeper: &Arc<NodeLeaseDriver>,
    lease: &Handle,
) -> Result<(), Box<dyn Error>> {
    let mut warnings = Vec::new();
    let listed = Inventory::read_with(path, &mut warnings)?;
    for warning in warnings {
        tracing::warn!("{warning}");
    }
    let fleet = Arc::new(Fleet {
        hosts: hosts(&listed)?,
        me: shared.me,
        state: shared.state.clone(),
        replica: shared.replica.clone(),
        keeper: Arc::downgrade(keeper),
        entropy: shared.entropy.clone(),
    });
    tokio::spawn(fleet.clone().report(shared.source.arranged()));
    lease.spawn(fleet.renew());
    Ok(())
}

impl Fleet {
    fn leads(&self) -> bool {
        let leadership = self.replica.leadership();
        leadership.is_self && leadership.own_term_applied
    }

    /// Proposes the hosts' pending commands after each state change. Waits for their outcomes before the next pass.
    async fn report(self: Arc<Self>, mut arranged: Subscription) {
        let mut seen: Option<Arc<State>> = None;
        loop {
            match tokio::time::timeout(LOOK_EVERY, arranged.changed()).await {
                Ok(None) => return,
                Ok(Some(_)) => {}
                // Proposals may have been lost, so reconcile every host.
                Err(_) => seen = None,
            }
            if !self.leads() {
                seen = None;
                continue;
            }
            let state = (self.state)();
            let envelope = |host: NodeId, (speaker, command)| self.envelope(&state, host, speaker, command);
            let said = self.concerned(&state, seen.as_deref()).flat_map(|host| {
                let said = host.says(&state).into_iter();
                said.filter_map(move |said| envelope(host.node(), said))
            });
            let said: Vec<Envelope> = said.collect();
            seen = Some(state.clone());
            for said in said.chunks(REPORTS_MAX) {
                for outcome in self
                    .replica
                    .propose_many(said.to_vec(), said.len() * REPORT_BYTES, false)
                    .await
                {
                    if let Outcome::Refused { rejection, .. } = outcome {
                        tracing::debug!(%rejection, "a modelled host was rejected");
                    }
                }
            }
        }
    }

    /// Returns the hosts affected by changes since the previous state, or all hosts if there is none.
    fn concerned<'a>(&'a self, state: &State, seen: Option<&State>) -> impl Iterator<Item = &'a Host> {
        let concerned = seen.map(|seen| {
            let mut nodes: BTreeSet<NodeId> = state.nodes.changes(&seen.nodes).into_iter().copied().collect();
            let tokens = state.join_tokens.changes(&seen.join_tokens);
            nodes.extend(tokens.into_iter().map(|token| Host::joined_with(*token)));
            for lease in state.leases.changes(&seen.leases) {
                let placements = state.leases.get(lease).into_iter().flat_map(|lease| lease.placements());
                let members = placements.flat_map(|placement| &placement.members);
                nodes.extend(members.map(|member| member.allocation.node));
            }
            nodes
        });
        let may_speak = move |host: &&Host| concerned.as_ref().is_none_or(|nodes| nodes.contains(&host.node()));
        self.hosts.iter().filter(may_speak)
    }

    fn envelope(&self, state: &State, host: NodeId, speaker: Speaker, command: Command) -> Option<Envelope> {
        let principal = match speaker {
            Speaker::Host => return Some(by_node(host, command)),
            Speaker::Leader => Principal::Node(self.me),
            Speaker::Operator => {
                let mut tokens = state.access_tokens.iter();
                let (token, _) = tokens.find(|(_, access)| access.token.role == Role::Operator && !access.revoked)?;
                Principal::Bearer {
                    token: *token,
                    role: Role::Operator,
                    tenant: None,
                }
            }
        };
        Some(Envelope {
            principal,
            ..by_node(self.me, command)
        })
    }

    async fn renew(self: Arc<Self>) {
        let mut every = tokio::time::interval(Duration::from_millis(RENEW_PERIOD_MS));
        loop {
            every.tick().await;
            let Some(keeper) = self.keeper.upgrade() else { return };
            if self.leads() {
                // Spawned so that slow responses do not delay the next renewal.
                tokio::spawn(self.clone().ask(keeper));
            }
        }
    }

    /// Renews all node leases concurrently through in-process calls, and rejoins hosts that were declared lost.
    async fn ask(self: Arc<Self>, keeper: Arc<NodeLeaseDriver>) {
        let state = (self.state)();
        let ask = |host: &Host| {
            let renew = host.renews(&state, Nonce(self.entropy.random_u64()))?;
            let answer = keeper.clone().call(renew.node, encode(&Message::Question(renew)));
            Some(async move { answer.await.ok().and_then(|answer| decode(&answer).ok()) })
        };
        let asking = self.hosts.iter().map(|host| (host, ask(host)));
        let asking = asking.filter_map(|(host, asked)| Some((host, asked?)));
        let answers = join_all(asking.map(|(host, asked)| async move { (host, asked.await) })).await;
        let returns = answers.into_iter().filter_map(|(host, answer)| match answer {
            Some(Message::Reply(Reply::Refused {
                refusal: Refusal::GivenUp { generation, challenge },
                ..
            })) => Some(by_node(host.node(), host.returns(&state, generation, challenge))),
            _ => None,
        });
        let returns: Vec<Envelope> = returns.collect();
        if !returns.is_empty() {
            tracing::warn!(
                hosts = returns.len(),
                "modelled hosts missed their renewal deadline: this machine is overloaded"
            );
            let bytes = returns.len() * REPORT_BYTES;
            drop(self.replica.propose_many(returns, bytes, false).await);
        }
    }
}
