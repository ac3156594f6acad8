//! A state machine and its scheduler without a log, in simulated time.

use std::collections::{BTreeMap, BTreeSet};

use holdfast_client::wire::lease::LeaseOrder;
use holdfast_proto::checkpoint::{CheckpointChange, Chunk, Shard, ShardedCheckpoint};
use holdfast_proto::command::{Command, InitCluster, by_node};
use holdfast_proto::event::Event;
use holdfast_proto::fields::Fields;
use holdfast_proto::id::{ClusterId, Digest, Era, Incarnation, LeaseId, Name, NodeId, ParseIdError, TokenId};
use holdfast_proto::lease::LeaseStatus;
use holdfast_proto::node::{NodeRole, NodeSpec};
use holdfast_proto::placement::Exit;
use holdfast_proto::rejection::Rejection;
use holdfast_proto::tenant::{AccessToken, Principal, Quota, Role};
use holdfast_proto::time::Timestamp;
use holdfast_scheduler::Scheduler;
use holdfast_storage::machine::{LEVEL_MAX, Machine};

use crate::modelled_hosts::{HostPrincipal, ModelledHost, hosts, model_name};
use crate::replay::through_cluster::uniform_tariff;
use crate::trace::Inventory;

const OPERATOR: TokenId = TokenId(1);
/// Rounds of proposals in one tick. A preemption and the start that follows it take about six.
const ROUNDS_MAX: usize = 32;

/// A failure to build the pool.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum PoolError {
    /// A node or a GPU model has an invalid name.
    #[error("invalid name in the node list")]
    Name(#[from] ParseIdError),
    /// The state machine rejects the node list.
    #[error("the nodes do not form a cluster")]
    Rejected(#[from] Box<Rejection>),
    /// The node list is empty.
    #[error("the node list is empty")]
    Empty,
}

pub(super) struct Pool {
    machine: Machine,
    scheduler: Scheduler,
    hosts: Vec<ModelledHost>,
    models: Vec<Name>,
    tenants: Vec<Name>,
    leader: NodeId,
    now_ms: u64,
    /// The leases that the scheduler has stopped in this tick.
    stopped: BTreeSet<LeaseId>,
}

impl Pool {
    /// With `guarantees`, each model's GPUs are divided evenly among the tenants.
    pub(super) fn new(inventory: &Inventory, tenants: usize, guarantees: bool) -> Result<Self, PoolError> {
        let hosts = hosts(inventory)?;
        let first = hosts.first().ok_or(PoolError::Empty)?.spec().clone();
        let mut pool = Self {
            machine: Machine::default(),
            scheduler: Scheduler::new(),
            hosts,
            models: inventory
                .models
                .iter()
                .map(|model| model_name(model))
                .collect::<Result<_, _>>()?,
            tenants: (0..tenants)
                .map(|number| format!("tenant-{number}").parse())
                .collect::<Result<_, _>>()?,
            leader: first.node,
            now_ms: 1_000,
            stopped: BTreeSet::new(),
        };
        pool.init(first)?;
        // The GPUs are dealt out in turn, so that no tenant gets the remainder of every model.
        let mut shares = vec![BTreeMap::<Name, u32>::new(); tenants];
        let mut gpus = Vec::from_iter(pool.machine.state().devices.values().map(|slot| &slot.device.model));
        gpus.sort_unstable();
        for (number, model) in gpus.into_iter().enumerate() {
            *shares[number % tenants].entry(model.clone()).or_default() += 1;
        }
        for (tenant, share) in pool.tenants.clone().into_iter().zip(shares) {
            let (quota, mut fields) = (Quota { devices_max: 1_000_000 }, Fields::default());
            fields.guarantees = guarantees.then_some(share);
            pool.apply(None, Command::SetTenant { tenant, quota }.with_fields(fields))?;
        }
        Ok(pool)
    }

    fn init(&mut self, first: NodeSpec) -> Result<(), Box<Rejection>> {
        let operator = AccessToken {
            token: OPERATOR,
            secret: Digest::default(),
            role: Role::Operator,
            tenant: None,
            project: None,
            note: String::new(),
            expires: None,
        };
        let init = InitCluster {
            cluster: ClusterId([1; 16]),
            era: Era(0),
            node: NodeSpec {
                role: NodeRole::Replica,
                ..first
            },
            operator,
            tariff: uniform_tariff(&self.models, 1),
        };
        self.apply(Some(self.leader), Command::InitCluster(Box::new(init)))?;
        for level in self.machine.state().cluster.level + 1..=LEVEL_MAX {
            self.apply(Some(self.leader), Command::RaiseMachineLevel { level })?;
        }
        while self.report()? {}
        Ok(())
    }

    pub(super) fn models(&self) -> &[Name] {
        &self.models
    }

    /// Applies the command of a node, or else of the operator.
    fn apply(&mut self, node: Option<NodeId>, command: Command) -> Result<(), Box<Rejection>> {
        let mut envelope = by_node(node.unwrap_or(self.leader), command);
        envelope.stamp = Timestamp(self.now_ms);
        if node.is_none() {
            envelope.principal = Principal::Bearer {
                token: OPERATOR,
                role: Role::Operator,
                tenant: None,
            };
        }
        let applied = self
            .machine
            .apply_without_response(self.machine.state().applied.index + 1, &envelope);
        let events = applied.records.iter().map(|record| &record.event);
        let stops = events.filter(|event| matches!(event, Event::LeaseMigrating { .. }));
        self.stopped.extend(stops.filter_map(Event::lease));
        applied.outcome.map(drop).map_err(Box::new)
    }

    /// Applies what the hosts have to report, and returns whether they had any.
    fn report(&mut self) -> Result<bool, Box<Rejection>> {
        let pending = self.hosts.iter().flat_map(|host| {
            let commands = host.pending_commands(self.machine.state()).into_iter();
            commands.map(|(principal, command)| match principal {
                HostPrincipal::Operator => (None, command),
                HostPrincipal::Leader => (Some(self.leader), command),
                HostPrincipal::Host => (Some(host.node()), command),
            })
        });
        let pending = Vec::from_iter(pending);
        let has_any = !pending.is_empty();
        pending
            .into_iter()
            .try_for_each(|(node, command)| self.apply(node, command))?;
        Ok(has_any)
    }

    /// Lets the scheduler and the hosts act until neither has more to do.
    pub(super) fn settle(&mut self) {
        for _ in 0..ROUNDS_MAX {
            let commands = self
                .scheduler
                .step(self.now_ms, Timestamp(self.now_ms), self.machine.state());
            let is_idle = commands.is_empty();
            for command in commands {
                // The scheduler repeats a proposal that has had no effect.
                let _ = self.apply(Some(self.leader), command);
            }
            if matches!(self.report(), Ok(false)) && is_idle {
                return;
            }
        }
    }

    pub(super) fn advance(&mut self, seconds: u64) {
        self.now_ms += seconds * 1_000;
        self.stopped.clear();
    }

    pub(super) fn status(&self, lease: LeaseId) -> Option<LeaseStatus> {
        Some(self.machine.state().leases.get(&lease)?.status)
    }

    pub(super) fn was_stopped(&self, lease: LeaseId) -> bool {
        self.stopped.contains(&lease)
    }

    /// Returns the lease, unless it is rejected.
    pub(super) fn submit(&mut self, tenant: usize, order: LeaseOrder) -> Option<LeaseId> {
        self.apply(None, holdfast_api::order::command(order, self.tenants[tenant].clone()))
            .ok()?;
        Some(LeaseId::from_index(self.machine.state().applied.index))
    }

    /// Reports that a running lease has succeeded.
    pub(super) fn complete(&mut self, lease: LeaseId) -> Option<()> {
        let found = self.machine.state().leases.get(&lease)?;
        let (epoch, attempt, node) = (found.epoch, found.placement.as_ref()?.attempt, found.nodes().next()?);
        let exit = Exit::Code(0);
        self.apply(
            Some(node),
            Command::ReportExited {
                lease,
                epoch,
                attempt,
                node,
                exit,
            },
        )
        .ok()
    }

    /// Commits an empty checkpoint of a running lease.
    pub(super) fn save(&mut self, lease: LeaseId) -> Option<()> {
        let (index, found) = (
            self.machine.state().applied.index,
            self.machine.state().leases.get(&lease)?,
        );
        let (node, digest) = (found.nodes().next()?, Digest::default());
        let shard = Shard {
            rank: 0,
            root: Chunk { digest, bytes: 1 },
            bytes: 1,
            holders: vec![node],
        };
        let change = Box::new(CheckpointChange::Commit {
            fence: found.checkpoint_fence()?,
            incarnation: Incarnation(node.0),
            since: index,
            checkpoint: ShardedCheckpoint {
                id: 0,
                step: index,
                name: format!("step-{index}"),
                taken: Timestamp(self.now_ms),
                manifest: digest,
                bytes: 1,
                shards: vec![shard],
                contents: None,
            },
        });
        self.apply(Some(node), Command::ChangeCheckpoints { lease, change })
            .ok()
    }
}
