//! Modelled hosts: nodes that exist only in the Raft log, for measuring the scheduler at scale.
//!
//! Every real node loads the same host list, and the leader acts for the hosts: it admits them, reports their
//! inventory, renews their node leases and sends executor reports (prepared, started, exited). A host's next command is
//! a function of the replicated state, so a new leader resumes where the old one stopped.
//!
//! Modelled hosts change state only through the log, like real nodes. They are not replicas and are never dialled.

pub mod driver;
pub mod pool;

use holdfast_consensus::nodelease::Renew;
use holdfast_proto::command::Command;
use holdfast_proto::device::{Device, DeviceKind};
use holdfast_proto::event::NodeWork;
use holdfast_proto::id::{
    BootId, DeviceId, Digest, Generation, Incarnation, Name, NodeId, Nonce, ParseIdError, TokenId,
};
use holdfast_proto::limits::JOIN_TOKEN_MS_DEFAULT;
use holdfast_proto::node::{BootProof, Inventory, IsolationLevel, NodeAddress, NodeRole, NodeSpec, NodeStatus};
use holdfast_proto::placement::Exit;
use holdfast_proto::time::Span;
use holdfast_storage::machine::state::Run;
use holdfast_storage::machine::view::{Assignment, DesiredAction};
use holdfast_storage::machine::{LEVEL_MAX, State};

use crate::trace;

/// The address that modelled hosts advertise. It never resolves (RFC 6761).
pub const ADDRESS: &str = holdfast_control::view::MODELLED_HOST;

/// A workload with this program exits immediately. Any other runs until it is stopped.
pub const ENDS_AT_ONCE: &str = "true";

/// Modelled hosts are numbered from here. Real node IDs are 64 random bits, so a collision is unlikely.
const FIRST_NODE_ID: u64 = 1 << 32;

/// Failure domain of all modelled hosts.
const ZONE: &str = "modelled";

/// The principal that issues a command for a modelled host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HostPrincipal {
    /// An operator, who creates the join token.
    Operator,
    /// The leader, which admits the host.
    Leader,
    /// The host itself.
    Host,
}

/// One modelled host.
#[derive(Debug, Clone)]
pub struct ModelledHost {
    spec: NodeSpec,
    inventory: Inventory,
}

/// Builds the hosts of a node list, numbered in name order.
///
/// # Errors
/// A label or GPU model is not a valid name.
pub fn hosts(inventory: &trace::Inventory) -> Result<Vec<ModelledHost>, ParseIdError> {
    let numbered = (FIRST_NODE_ID..).zip(&inventory.nodes);
    numbered
        .map(|(number, line)| ModelledHost::new(NodeId(number), line, &inventory.models))
        .collect()
}

/// Returns a modelled host's index in the name-sorted node list, or `None` for any other node.
#[must_use]
pub fn host_index(node: NodeId, hosts: usize) -> Option<usize> {
    let index = usize::try_from(node.0.checked_sub(FIRST_NODE_ID)?).ok()?;
    (index < hosts).then_some(index)
}

/// Returns a device's index within its modelled host.
#[must_use]
pub fn slot_of(device: DeviceId) -> u16 {
    let [.., high, low] = device.0;
    u16::from_be_bytes([high, low])
}

/// Normalizes a GPU model from a node list to its lowercase name in the cluster.
///
/// # Errors
/// It is not a valid name.
pub fn model_name(listed: &str) -> Result<Name, ParseIdError> {
    holdfast_base::gpus::model(listed).or_else(|_| listed.parse())
}

impl ModelledHost {
    fn new(node: NodeId, line: &trace::NodeLine, models: &[String]) -> Result<Self, ParseIdError> {
        let mut key = [0; 32];
        // A node ID is a prefix of its key's digest. Modelled hosts have no key, so the digest is made up to match.
        key[..8].copy_from_slice(&node.0.to_be_bytes());
        let model = models.get(usize::from(line.model)).map(|model| model_name(model));
        let model = model.transpose()?;
        let device = |slot: u16| {
            let mut id = [0; 16];
            id[..8].copy_from_slice(&node.0.to_be_bytes());
            id[14..].copy_from_slice(&slot.to_be_bytes()); // Read by `slot_of`.
            model.clone().map(|model| Device {
                id: DeviceId(id),
                kind: DeviceKind::Gpu,
                model,
                memory_mib: 0,
                compute_capability: 0,
                island: 0,
                numa: None,
            })
        };
        Ok(Self {
            spec: NodeSpec {
                node,
                label: line.name.to_ascii_lowercase().parse()?,
                zone: ZONE.parse()?,
                role: NodeRole::Worker,
                address: NodeAddress {
                    host: ADDRESS.to_owned(),
                    main_port: 1,
                    lease_port: 2,
                    bulk_port: 3,
                },
                key: Digest(key),
            },
            inventory: Inventory {
                devices: (0..line.devices).filter_map(device).collect(),
                cpu_milli: line.cpu_milli,
                memory_mib: line.memory_mib,
                isolation: IsolationLevel::Cgroup,
                version: format!("{}+rules.{LEVEL_MAX}.simulate", env!("CARGO_PKG_VERSION")),
                simulated: true,
            },
        })
    }

    /// Returns the host's node ID.
    #[must_use]
    pub fn node(&self) -> NodeId {
        self.spec.node
    }

    pub(crate) fn spec(&self) -> &NodeSpec {
        &self.spec
    }

    /// Returns the ID of the host that joins with `token`.
    #[must_use]
    pub fn joined_with(token: TokenId) -> NodeId {
        NodeId(token.0)
    }

    /// Returns the host's devices in slot order.
    pub fn devices(&self) -> impl Iterator<Item = DeviceId> {
        self.inventory.devices.iter().map(|device| device.id)
    }

    /// Returns the commands to propose for this host in `state`. They are idempotent.
    #[must_use]
    pub fn pending_commands(&self, state: &State) -> Vec<(HostPrincipal, Command)> {
        let node = self.spec.node;
        let Some(record) = state.nodes.get(&node) else {
            return vec![self.join_command(state)];
        };
        let incarnation = Incarnation(node.0);
        if record.incarnation.is_none() {
            let boot = BootProof {
                boot: BootId::default(),
                boot_ms: 0,
            };
            let register = Command::RegisterNode {
                node,
                incarnation,
                replaces: None,
                boot,
                address: self.spec.address.clone(),
            };
            return vec![(HostPrincipal::Host, register)];
        }
        if !record.inventory_known() {
            let report = Command::ReportInventory {
                node,
                incarnation,
                inventory: self.inventory.clone(),
            };
            return vec![(HostPrincipal::Host, report)];
        }
        let assignments = state.assignments(node);
        let reports = assignments
            .iter()
            .filter_map(|assignment| report(node, incarnation, assignment));
        reports.map(|report| (HostPrincipal::Host, report)).collect()
    }

    fn join_command(&self, state: &State) -> (HostPrincipal, Command) {
        let (token, secret) = (TokenId(self.spec.node.0), self.spec.key);
        match state.join_tokens.get(&token) {
            None => {
                // `life` is the token's time to live.
                let create = Command::CreateJoinToken {
                    token,
                    secret,
                    role: self.spec.role,
                    life: Span(JOIN_TOKEN_MS_DEFAULT),
                };
                (HostPrincipal::Operator, create)
            }
            Some(_) => {
                let spec = self.spec.clone();
                (HostPrincipal::Leader, Command::AdmitNode { token, secret, spec })
            }
        }
    }

    /// Returns a node lease renewal request, or `None` if the host is unregistered or removed.
    #[must_use]
    pub fn renewal_request(&self, state: &State, nonce: Nonce) -> Option<Renew> {
        let record = state.nodes.get(&self.spec.node)?;
        let is_member = record.status != NodeStatus::Removed;
        is_member.then_some(Renew {
            node: self.spec.node,
            incarnation: record.incarnation?,
            generation: record.generation,
            nonce,
            // Always report the node lease as still valid. The leader takes that as proof that its responses arrive.
            in_force: true,
        })
    }

    /// Returns the command that rejoins after the leader declared `generation` lost. It reports that all workloads kept
    /// running.
    #[must_use]
    pub fn rejoin_command(&self, state: &State, generation: Generation, nonce: Nonce) -> Command {
        let node = self.spec.node;
        let work = |assignment: &Assignment<'_>| NodeWork {
            lease: assignment.lease.id(),
            epoch: assignment.placement.epoch,
            attempt: assignment.placement.attempt,
            frozen: Span(0),
        };
        Command::ReturnNode {
            node,
            incarnation: Incarnation(node.0),
            generation,
            nonce,
            work: state.assignments(node).iter().map(work).collect(),
        }
    }
}

/// Returns the report that an executor would send next for an assignment.
fn report(node: NodeId, incarnation: Incarnation, assignment: &Assignment<'_>) -> Option<Command> {
    let (lease, epoch, attempt) = (
        assignment.lease.id(),
        assignment.placement.epoch,
        assignment.placement.attempt,
    );
    let ended = |exit| Command::ReportExited {
        lease,
        epoch,
        attempt,
        node,
        exit,
    };
    match assignment.want {
        // `follows` is the previous attempt.
        DesiredAction::Prepare { follows } if assignment.member.prepared != Some(incarnation) => {
            Some(Command::ReportPrepared {
                lease,
                epoch,
                follows,
                node,
                incarnation,
            })
        }
        DesiredAction::Start { .. } => Some(Command::ReportStarted {
            lease,
            epoch,
            attempt,
            node,
        }),
        DesiredAction::Run => {
            let program = assignment.lease.requested.workload.command.first();
            let exits_immediately = program.is_some_and(|program| program == ENDS_AT_ONCE);
            exits_immediately.then(|| ended(Exit::Code(0)))
        }
        DesiredAction::Stop { .. } => Some(ended(match assignment.member.run {
            Run::Started(_) => Exit::Stopped,
            _ => Exit::NotStarted,
        })),
        DesiredAction::Prepare { .. } | DesiredAction::Wait => None,
    }
}

released_names!(modelled_hosts);

#[cfg(test)]
mod tests;
