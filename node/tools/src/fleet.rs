//! Modelled hosts: machines that exist in the log alone, to measure scheduling at a size that no test machine has.
//!
//! Each real node of a measurement carries the same models; the leader's speaks for them: it has them admitted, tells
//! what they hold, renews their node leases and reports what an executor would (prepared, started, ended). What a host
//! says next follows from the state, so another leader's models go on where the last one's stopped. The one rule: a
//! modelled host has no other way in than a real one, the log; it is no replica, and nobody dials it.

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
use holdfast_storage::machine::view::{Assignment, Want};
use holdfast_storage::machine::{LEVEL_MAX, State};

use crate::trace;

/// Where modelled hosts say that they are: a name that never leads anywhere (RFC 6761).
pub const ADDRESS: &str = holdfast_control::view::MODELLED_HOST;

/// The program of work that ends as soon as it runs. Any other work goes on until it is told to stop.
pub const ENDS_AT_ONCE: &str = "true";

/// The ids of modelled hosts begin here: those of real nodes are drawn from 64 bits.
const FIRST: u64 = 1 << 32;

/// Failure domain of all modelled hosts.
const ZONE: &str = "modelled";

/// In whose name something is said.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Speaker {
    /// An operator, who lets machines in.
    Operator,
    /// The leader's own node.
    Leader,
    /// The host itself.
    Host,
}

/// One modelled host.
#[derive(Debug, Clone)]
pub struct Host {
    spec: NodeSpec,
    inventory: Inventory,
}

/// The hosts that a file of nodes lists, numbered in its order of names.
///
/// # Errors
/// When a label or a model is no name.
pub fn hosts(listed: &trace::Inventory) -> Result<Vec<Host>, ParseIdError> {
    let numbered = (FIRST..).zip(&listed.nodes);
    numbered
        .map(|(number, line)| Host::new(NodeId(number), line, &listed.models))
        .collect()
}

/// The place of a modelled host among those that a file lists, by name; none for any other node.
#[must_use]
pub fn place_of(node: NodeId, hosts: usize) -> Option<usize> {
    let place = usize::try_from(node.0.checked_sub(FIRST)?).ok()?;
    (place < hosts).then_some(place)
}

/// The place of a device in its modelled host.
#[must_use]
pub fn slot_of(device: DeviceId) -> u16 {
    let [.., high, low] = device.0;
    u16::from_be_bytes([high, low])
}

/// The name of a model in the log: that of the file, in lower case.
///
/// # Errors
/// When it is no name.
pub fn model_name(listed: &str) -> Result<Name, ParseIdError> {
    holdfast_base::gpus::model(listed).or_else(|_| listed.parse())
}

impl Host {
    fn new(node: NodeId, line: &trace::NodeLine, models: &[String]) -> Result<Self, ParseIdError> {
        let mut key = [0; 32];
        // A node's id is how its key's digest begins; there is no key behind this one.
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

    /// Its id.
    #[must_use]
    pub fn node(&self) -> NodeId {
        self.spec.node
    }

    /// The host that joins with a token.
    #[must_use]
    pub fn joined_with(token: TokenId) -> NodeId {
        NodeId(token.0)
    }

    /// Its devices, in the order of their places.
    pub fn devices(&self) -> impl Iterator<Item = DeviceId> {
        self.inventory.devices.iter().map(|device| device.id)
    }

    /// What is to be said for it now. Saying it twice is saying it once.
    #[must_use]
    pub fn says(&self, state: &State) -> Vec<(Speaker, Command)> {
        let node = self.spec.node;
        let Some(known) = state.nodes.get(&node) else {
            return vec![self.joins(state)];
        };
        let incarnation = Incarnation(node.0);
        if known.incarnation.is_none() {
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
            return vec![(Speaker::Host, register)];
        }
        if !known.inventory_known() {
            let report = Command::ReportInventory {
                node,
                incarnation,
                inventory: self.inventory.clone(),
            };
            return vec![(Speaker::Host, report)];
        }
        let assignments = state.assignments(node);
        let reports = assignments.iter().filter_map(|part| report(node, incarnation, part));
        reports.map(|report| (Speaker::Host, report)).collect()
    }

    fn joins(&self, state: &State) -> (Speaker, Command) {
        let (token, secret) = (TokenId(self.spec.node.0), self.spec.key);
        match state.join_tokens.get(&token) {
            None => {
                let create = Command::CreateJoinToken {
                    token,
                    secret,
                    role: self.spec.role,
                    life: Span(JOIN_TOKEN_MS_DEFAULT),
                };
                (Speaker::Operator, create)
            }
            Some(_) => {
                let spec = self.spec.clone();
                (Speaker::Leader, Command::AdmitNode { token, secret, spec })
            }
        }
    }

    /// Its question for its node lease, once it has registered.
    #[must_use]
    pub fn renews(&self, state: &State, nonce: Nonce) -> Option<Renew> {
        let known = state.nodes.get(&self.spec.node)?;
        let stands = known.status != NodeStatus::Removed;
        stands.then_some(Renew {
            node: self.spec.node,
            incarnation: known.incarnation?,
            generation: known.generation,
            nonce,
            in_force: true,
        })
    }

    /// What it says when its generation was given up: all its work went on.
    #[must_use]
    pub fn returns(&self, state: &State, generation: Generation, nonce: Nonce) -> Command {
        let node = self.spec.node;
        let work = |part: &Assignment<'_>| NodeWork {
            lease: part.lease.id(),
            epoch: part.placement.epoch,
            attempt: part.placement.attempt,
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

/// What an executor would report of its part in a lease.
fn report(node: NodeId, incarnation: Incarnation, part: &Assignment<'_>) -> Option<Command> {
    let (lease, epoch, attempt) = (part.lease.id(), part.placement.epoch, part.placement.attempt);
    let ended = |exit| Command::ReportExited {
        lease,
        epoch,
        attempt,
        node,
        exit,
    };
    match part.want {
        Want::Prepare { follows } if part.member.prepared != Some(incarnation) => Some(Command::ReportPrepared {
            lease,
            epoch,
            follows,
            node,
            incarnation,
        }),
        Want::Start { .. } => Some(Command::ReportStarted {
            lease,
            epoch,
            attempt,
            node,
        }),
        Want::Run => {
            let program = part.lease.requested.workload.command.first();
            let short = program.is_some_and(|program| program == ENDS_AT_ONCE);
            short.then(|| ended(Exit::Code(0)))
        }
        Want::Stop { .. } => Some(ended(match part.member.run {
            Run::Started(_) => Exit::Stopped,
            _ => Exit::NotStarted,
        })),
        Want::Prepare { .. } | Want::Wait => None,
    }
}

#[cfg(test)]
mod tests;
