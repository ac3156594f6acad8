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

use crate::modelled_hosts::{HostPrincipal, ModelledHost, hosts};
use crate::trace::Inventory;

/// Maximum reports per proposal batch.
const REPORTS_MAX: usize = 4_096;
/// Approximate size of a report.
const REPORT_BYTES: usize = 200;
/// After this long without a state change, all hosts are reconciled again.
const RESYNC_INTERVAL: Duration = Duration::from_secs(1);

struct ModelledHostDriver {
    hosts: Vec<ModelledHost>,
    me: NodeId,
    state: ReadState,
    replica: Arc<NodeReplica>,
    lease_driver: Weak<NodeLeaseDriver>,
    entropy: Arc<dyn Entropy>,
}

/// Starts driving the hosts listed in `path`. Renewals run on the `lease` runtime, so that load does not delay them.
///
/// # Errors
/// When the file is not a valid node list.
pub fn start(
    path: &Path,
    shared: &Shared,
    lease_driver: &Arc<NodeLeaseDriver>,
    lease: &Handle,
) -> Result<(), Box<dyn Error>> {
    let mut warnings = Vec::new();
    let inventory = Inventory::read_with(path, &mut warnings)?;
    for warning in warnings {
        tracing::warn!("{warning}");
    }
    let driver = Arc::new(ModelledHostDriver {
        hosts: hosts(&inventory)?,
        me: shared.me,
        state: shared.state.clone(),
        replica: shared.replica.clone(),
        lease_driver: Arc::downgrade(lease_driver),
        entropy: shared.entropy.clone(),
    });
    tokio::spawn(driver.clone().report(shared.source.arranged()));
    lease.spawn(driver.renew());
    Ok(())
}

impl ModelledHostDriver {
    fn is_leader(&self) -> bool {
        let leadership = self.replica.leadership();
        leadership.is_self && leadership.own_term_applied
    }

    /// Proposes the hosts' pending commands after each state change. Waits for their outcomes before the next pass.
    async fn report(self: Arc<Self>, mut changes: Subscription) {
        let mut previous: Option<Arc<State>> = None;
        loop {
            match tokio::time::timeout(RESYNC_INTERVAL, changes.changed()).await {
                Ok(None) => return,
                Ok(Some(_)) => {}
                // Proposals may have been lost, so reconcile every host.
                Err(_) => previous = None,
            }
            if !self.is_leader() {
                previous = None;
                continue;
            }
            let state = (self.state)();
            let envelope = |host: NodeId, (issuer, command)| self.envelope(&state, host, issuer, command);
            let pending = self.affected_hosts(&state, previous.as_deref()).flat_map(|host| {
                let pending = host.pending_commands(&state).into_iter();
                pending.filter_map(move |pending| envelope(host.node(), pending))
            });
            let pending: Vec<Envelope> = pending.collect();
            previous = Some(state.clone());
            for pending in pending.chunks(REPORTS_MAX) {
                for outcome in self
                    .replica
                    .propose_many(pending.to_vec(), pending.len() * REPORT_BYTES, false)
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
    fn affected_hosts<'a>(&'a self, state: &State, previous: Option<&State>) -> impl Iterator<Item = &'a ModelledHost> {
        let affected = previous.map(|previous| {
            let mut nodes: BTreeSet<NodeId> = state.nodes.changes(&previous.nodes).into_iter().copied().collect();
            let tokens = state.join_tokens.changes(&previous.join_tokens);
            nodes.extend(tokens.into_iter().map(|token| ModelledHost::joined_with(*token)));
            for lease in state.leases.changes(&previous.leases) {
                let placements = state.leases.get(lease).into_iter().flat_map(|lease| lease.placements());
                let members = placements.flat_map(|placement| &placement.members);
                nodes.extend(members.map(|member| member.allocation.node));
            }
            nodes
        });
        let is_affected =
            move |host: &&ModelledHost| affected.as_ref().is_none_or(|nodes| nodes.contains(&host.node()));
        self.hosts.iter().filter(is_affected)
    }

    fn envelope(&self, state: &State, host: NodeId, issuer: HostPrincipal, command: Command) -> Option<Envelope> {
        let principal = match issuer {
            HostPrincipal::Host => return Some(by_node(host, command)),
            HostPrincipal::Leader => Principal::Node(self.me),
            HostPrincipal::Operator => {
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
        let mut ticker = tokio::time::interval(Duration::from_millis(RENEW_PERIOD_MS));
        loop {
            ticker.tick().await;
            let Some(lease_driver) = self.lease_driver.upgrade() else {
                return;
            };
            if self.is_leader() {
                // Spawned so that slow responses do not delay the next renewal.
                tokio::spawn(self.clone().renew_all(lease_driver));
            }
        }
    }

    /// Renews all node leases concurrently through in-process calls, and rejoins hosts that were declared lost.
    async fn renew_all(self: Arc<Self>, lease_driver: Arc<NodeLeaseDriver>) {
        let state = (self.state)();
        let send = |host: &ModelledHost| {
            let renew = host.renewal_request(&state, Nonce(self.entropy.random_u64()))?;
            // A `Question` is a node's renewal request to a voter.
            let response = lease_driver.clone().call(renew.node, encode(&Message::Question(renew)));
            Some(async move { response.await.ok().and_then(|response| decode(&response).ok()) })
        };
        let requests = self.hosts.iter().map(|host| (host, send(host)));
        let requests = requests.filter_map(|(host, request)| Some((host, request?)));
        let responses = join_all(requests.map(|(host, request)| async move { (host, request.await) })).await;
        // `GivenUp` means that the leader has declared the host lost.
        let rejoins = responses.into_iter().filter_map(|(host, response)| match response {
            Some(Message::Reply(Reply::Refused {
                refusal: Refusal::GivenUp { generation, challenge },
                ..
            })) => Some(by_node(host.node(), host.rejoin_command(&state, generation, challenge))),
            _ => None,
        });
        let rejoins: Vec<Envelope> = rejoins.collect();
        if !rejoins.is_empty() {
            tracing::warn!(
                hosts = rejoins.len(),
                "modelled hosts missed their renewal deadline: this machine is overloaded"
            );
            let bytes = rejoins.len() * REPORT_BYTES;
            drop(self.replica.propose_many(rejoins, bytes, false).await);
        }
    }
}
