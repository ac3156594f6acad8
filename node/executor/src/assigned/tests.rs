//! Tests the executor core against the real state machine, covering both sides of the node's protocol with the log.
#![allow(clippy::unwrap_used)]

use std::collections::BTreeMap;
use std::path::Path;

use holdfast_proto::command::{Command, CreateLease, Envelope, InitCluster};
use holdfast_proto::device::{Device, DeviceKind};
use holdfast_proto::event::Event;
use holdfast_proto::id::{
    BootId, ClusterId, DeviceId, Digest, Epoch, Era, Generation, Incarnation, LeaseId, Nonce, TokenId,
};
use holdfast_proto::lease::{EndReason, Plan};
use holdfast_proto::node::{BootProof, Inventory, IsolationLevel, NodeAddress, NodeRole, NodeSpec, NodeStatus};
use holdfast_proto::placement::{Allocation, Exit};
use holdfast_proto::tariff::{Price, Tariff};
use holdfast_proto::tenant::{AccessToken, Principal, Quota, Role};
use holdfast_proto::time::{Span, Timestamp};
use holdfast_storage::disk::memory::MemoryDisk;
use holdfast_storage::machine::Machine;

use super::*;
use crate::core::tests::FakeProcesses;
use crate::core::{Core, Inputs, RunPermit};
use crate::journal::Journal;
use crate::launch_config::LaunchConfig;
use crate::processes::ObservedState;

const RUNNING: ObservedState = ObservedState::Running {
    frozen: false,
    ending: false,
    frozen_ms: 0,
};
const FROZEN: ObservedState = ObservedState::Running {
    frozen: true,
    ending: false,
    frozen_ms: 70,
};

struct Node {
    disk: MemoryDisk,
    incarnation: Incarnation,
    core: Core<FakeProcesses>,
}

/// A state machine and its nodes' executors, with no replication lag.
struct Cluster {
    machine: Machine,
    index: u64,
    now_ms: u64,
    nodes: BTreeMap<NodeId, Node>,
    events: Vec<Event>,
}

fn operator() -> Principal {
    Principal::Bearer {
        token: TokenId(1),
        role: Role::Operator,
        tenant: None,
    }
}

fn spec(node: NodeId) -> NodeSpec {
    let mut key = [0; 32];
    key[..8].copy_from_slice(&node.0.to_be_bytes());
    NodeSpec {
        node,
        label: format!("n{}", node.0).parse().unwrap(),
        zone: "a".parse().unwrap(),
        role: NodeRole::Replica,
        address: address(node),
        key: Digest(key),
    }
}

fn address(node: NodeId) -> NodeAddress {
    NodeAddress {
        host: format!("n{}", node.0),
        main_port: 7400,
        lease_port: 7401,
        bulk_port: 7402,
    }
}

fn device(node: NodeId) -> DeviceId {
    DeviceId([u8::try_from(node.0).unwrap(); 16])
}

fn start(node: NodeId, disk: &MemoryDisk, incarnation: Incarnation, processes: FakeProcesses) -> Core<FakeProcesses> {
    let config = LaunchConfig {
        node,
        group_root: "holdfast-1".into(),
        path: "/bin".into(),
    };
    let dir = Path::new("/executor");
    let journal = Journal::open(Arc::new(disk.clone()), dir).unwrap();
    Core::new(config, incarnation, dir, processes, journal).unwrap()
}

fn init(first: NodeId) -> InitCluster {
    let operator = AccessToken {
        token: TokenId(1),
        secret: Digest([1; 32]),
        role: Role::Operator,
        tenant: None,
        project: None,
        note: "operator".into(),
        expires: None,
    };
    let price = Price {
        model: "h100".parse().unwrap(),
        plan: Plan::OnDemand,
        micros_per_device_hour: 3_600_000,
    };
    let tariff = Tariff {
        version: 1,
        currency: "USD".into(),
        prices: vec![price],
    };
    InitCluster {
        cluster: ClusterId([9; 16]),
        era: Era(0),
        node: spec(first),
        operator,
        tariff,
    }
}

impl Cluster {
    /// Three nodes with a device each.
    fn new() -> Self {
        let mut cluster = Self {
            machine: Machine::default(),
            index: 0,
            now_ms: 1_000_000,
            nodes: BTreeMap::new(),
            events: Vec::new(),
        };
        let first = NodeId(1);
        cluster.apply_as_node(first, Command::InitCluster(Box::new(init(first))));
        let quota = Quota { devices_max: 100 };
        cluster.apply_as_operator(Command::SetTenant {
            tenant: "blue".parse().unwrap(),
            quota,
        });
        cluster.apply_as_node(first, Command::RecordVoters { voters: vec![first] });
        for node in [1, 2, 3].map(NodeId) {
            if node != first {
                let (token, secret) = (TokenId(node.0 + 100), Digest([7; 32]));
                let life = Span::seconds(900);
                cluster.apply_as_operator(Command::CreateJoinToken {
                    token,
                    secret,
                    role: NodeRole::Replica,
                    life,
                });
                cluster.apply_as_node(
                    first,
                    Command::AdmitNode {
                        token,
                        secret,
                        spec: spec(node),
                    },
                );
            }
            let disk = MemoryDisk::new(node.0);
            let core = start(node, &disk, Incarnation(0), FakeProcesses::default());
            cluster.nodes.insert(
                node,
                Node {
                    disk,
                    incarnation: Incarnation(0),
                    core,
                },
            );
            cluster.restart(node, Incarnation(node.0 * 10));
        }
        cluster
    }

    fn apply(&mut self, principal: Principal, origin: NodeId, command: Command) {
        self.index += 1;
        self.now_ms += 1;
        let stamp = Timestamp(self.now_ms);
        let envelope = Envelope {
            stamp,
            principal,
            project: None,
            origin,
            request: None,
            command,
        };
        match self.machine.apply(self.index, &envelope).outcome {
            Ok(events) => self.events.extend(events),
            Err(rejection) => panic!("{:?}: {rejection:?}", envelope.command),
        }
    }

    fn apply_as_operator(&mut self, command: Command) {
        self.apply(operator(), NodeId(1), command);
    }

    fn apply_as_node(&mut self, node: NodeId, command: Command) {
        self.apply(Principal::Node(node), node, command);
    }

    /// Starts or restarts a daemon under a new incarnation, keeping its disk and processes.
    fn restart(&mut self, node: NodeId, incarnation: Incarnation) {
        let before = self.machine.state().nodes.get(&node).unwrap().incarnation;
        let boot = BootProof {
            boot: BootId([3; 16]),
            boot_ms: self.now_ms,
        };
        let address = address(node);
        self.apply_as_node(
            node,
            Command::RegisterNode {
                node,
                incarnation,
                replaces: before,
                boot,
                address,
            },
        );
        let device = Device {
            id: device(node),
            kind: DeviceKind::Gpu,
            model: "h100".parse().unwrap(),
            memory_mib: 80_000,
            compute_capability: 90,
            island: 0,
            numa: None,
        };
        let inventory = Inventory {
            devices: vec![device],
            cpu_milli: 64_000,
            memory_mib: 512_000,
            isolation: IsolationLevel::Cgroup,
            version: "0.1.0".into(),
            simulated: true,
        };
        self.apply_as_node(
            node,
            Command::ReportInventory {
                node,
                incarnation,
                inventory,
            },
        );
        let host = self.nodes.get_mut(&node).unwrap();
        host.disk.crash();
        let processes = host.core.processes().clone();
        host.incarnation = incarnation;
        host.core = start(node, &host.disk, incarnation, processes);
    }

    fn lease(&mut self, devices: u32) -> LeaseId {
        self.capped_lease(devices, None)
    }

    fn capped_lease(&mut self, devices: u32, cap_micros: Option<u64>) -> LeaseId {
        let base = crate::diff::tests::rank_spec();
        let mut requested = base.requested.as_ref().clone();
        (requested.request.devices_min, requested.request.devices_max) = (devices, devices);
        requested.terms.cap_micros = cap_micros;
        let create = CreateLease {
            tenant: requested.tenant,
            kind: requested.kind,
            label: None,
            request: requested.request,
            terms: requested.terms,
            workload: requested.workload,
        };
        self.apply_as_operator(Command::CreateLease(Box::new(create)));
        LeaseId::from_index(self.index)
    }

    fn place(&mut self, lease: LeaseId, epoch: u32, nodes: &[u64]) {
        let allocation = |(rank, node): (u32, &u64)| Allocation {
            node: NodeId(*node),
            rank,
            devices: vec![device(NodeId(*node))],
            cpu_milli: 0,
            memory_mib: 0,
        };
        let allocations = (0..).zip(nodes).map(allocation).collect();
        self.apply_as_node(
            NodeId(1),
            Command::CommitPlacement {
                lease,
                epoch: Epoch(epoch),
                allocations,
            },
        );
    }

    /// Runs one pass on a node and applies its proposals. Returns whether it made any.
    fn reconcile(&mut self, node: NodeId) -> bool {
        let state = self.machine.state().clone();
        let host = self.nodes.get_mut(&node).unwrap();
        let record = state.nodes.get(&node).unwrap();
        let permitted = record.status == NodeStatus::Ready && record.incarnation == Some(host.incarnation);
        let until = permitted.then_some(self.now_ms + 4_000);
        let permit = RunPermit {
            permit_until_ms: until,
            deadline_ms: until,
            ..RunPermit::default()
        };
        let runs: Vec<RunKey> = host.core.actual().keys().copied().collect();
        let assigned = assignments(&state, node, &runs);
        let inputs = Inputs {
            now_ms: self.now_ms,
            // The time limits that the node lease grants.
            authority: &permit,
            duties: &assigned,
            prepared: Vec::new(),
        };
        let mut pass = host.core.reconcile(inputs).unwrap();
        if !pass.prepare.is_empty() {
            let prepared = pass.prepare.iter().map(|request| (request.run, Ok(()))).collect();
            let inputs = Inputs {
                now_ms: self.now_ms,
                authority: &permit,
                duties: &assigned,
                prepared,
            };
            pass.commands.extend(host.core.reconcile(inputs).unwrap().commands);
        }
        let busy = !pass.commands.is_empty();
        for command in pass.commands {
            self.apply_as_node(node, command);
        }
        busy
    }

    /// Runs passes on all nodes until none proposes anything.
    fn settle(&mut self) {
        self.events.clear();
        while self
            .nodes
            .keys()
            .copied()
            .collect::<Vec<_>>()
            .into_iter()
            .fold(false, |busy, n| self.reconcile(n) | busy)
        {}
    }

    fn processes(&mut self, node: u64) -> &mut FakeProcesses {
        self.nodes.get_mut(&NodeId(node)).unwrap().core.processes()
    }

    fn status(&self, lease: LeaseId) -> LeaseStatus {
        self.machine.state().leases.get(&lease).unwrap().status
    }

    fn mark_lost(&mut self, node: u64) {
        let (node, generation) = (NodeId(node), Generation(1));
        let generation = self
            .machine
            .state()
            .nodes
            .get(&node)
            .map_or(generation, |record| record.generation);
        self.apply_as_node(NodeId(1), Command::MarkNodeUnreachable { node, generation });
        self.apply_as_node(NodeId(1), Command::MarkNodeLost { node, generation });
    }

    fn reconnect(&mut self, node: u64) {
        let node = NodeId(node);
        let generation = self.machine.state().nodes.get(&node).unwrap().generation;
        let host = self.nodes.get_mut(&node).unwrap();
        let (incarnation, work) = (host.incarnation, host.core.live_runs());
        self.apply_as_node(
            node,
            Command::ReturnNode {
                node,
                incarnation,
                generation,
                nonce: Nonce(1),
                work,
            },
        );
    }
}

fn run(lease: LeaseId, epoch: u32, attempt: u32) -> RunKey {
    use holdfast_proto::id::Attempt;
    RunKey {
        lease,
        epoch: Epoch(epoch),
        attempt: Attempt(attempt),
    }
}

#[test]
fn gang_starts_together_and_fails_with_any_rank() {
    let mut cluster = Cluster::new();
    let lease = cluster.lease(2);
    cluster.place(lease, 1, &[2, 3]);
    cluster.settle();
    assert_eq!(cluster.status(lease), LeaseStatus::Active);
    for node in [2, 3] {
        assert_eq!(
            cluster.processes(node).runs,
            BTreeMap::from([(run(lease, 1, 1), RUNNING)])
        );
    }
    cluster
        .processes(2)
        .set(run(lease, 1, 1), ObservedState::Ended(Exit::Code(3)));
    cluster.settle();
    assert_eq!(
        cluster.status(lease),
        LeaseStatus::Ending(EndReason::Failed),
        "the other rank must exit first"
    );
    cluster
        .processes(3)
        .set(run(lease, 1, 1), ObservedState::Ended(Exit::Stopped));
    cluster.settle();
    assert_eq!(cluster.status(lease), LeaseStatus::Ended(EndReason::Failed));
    assert!(cluster.machine.state().free_devices(NodeId(2)).count() == 1);
}

#[test]
fn job_completes_when_all_ranks_exit_cleanly() {
    let mut cluster = Cluster::new();
    let lease = cluster.lease(2);
    cluster.place(lease, 1, &[2, 3]);
    cluster.settle();
    cluster
        .processes(2)
        .set(run(lease, 1, 1), ObservedState::Ended(Exit::Code(0)));
    cluster.settle();
    assert_eq!(
        cluster.processes(3).runs[&run(lease, 1, 1)],
        RUNNING,
        "a clean exit does not stop the other ranks"
    );
    cluster
        .processes(3)
        .set(run(lease, 1, 1), ObservedState::Ended(Exit::Code(0)));
    cluster.settle();
    assert_eq!(cluster.status(lease), LeaseStatus::Ended(EndReason::Completed));
}

#[test]
fn released_lease_ends_once_its_exit_is_confirmed() {
    let mut cluster = Cluster::new();
    let lease = cluster.lease(1);
    cluster.place(lease, 1, &[2]);
    cluster.settle();
    cluster.apply_as_operator(Command::ReleaseLease { lease });
    cluster.settle();
    assert_eq!(cluster.status(lease), LeaseStatus::Ending(EndReason::Released));
    cluster
        .processes(2)
        .set(run(lease, 1, 1), ObservedState::Ended(Exit::Stopped));
    cluster.settle();
    assert_eq!(cluster.status(lease), LeaseStatus::Ended(EndReason::Released));
}

#[test]
fn lost_node_returning_before_failover_thaws_its_workload() {
    let mut cluster = Cluster::new();
    let lease = cluster.lease(1);
    cluster.place(lease, 1, &[2]);
    cluster.settle();
    cluster.processes(2).set(run(lease, 1, 1), FROZEN);
    cluster.mark_lost(2);
    cluster.settle();
    assert_eq!(
        cluster.processes(2).runs[&run(lease, 1, 1)],
        FROZEN,
        "no renewal, no thaw"
    );
    cluster.reconnect(2);
    cluster.settle();
    assert_eq!(cluster.processes(2).runs[&run(lease, 1, 1)], RUNNING);
    assert_eq!(cluster.status(lease), LeaseStatus::Active);
}

#[test]
fn lost_node_returning_after_failover_kills_without_thawing() {
    let mut cluster = Cluster::new();
    let lease = cluster.lease(1);
    cluster.place(lease, 1, &[2]);
    cluster.settle();
    cluster.processes(2).set(run(lease, 1, 1), FROZEN);
    cluster.mark_lost(2);
    cluster.place(lease, 2, &[3]);
    cluster.settle();
    assert_eq!(cluster.status(lease), LeaseStatus::Active);
    assert_eq!(cluster.processes(3).runs[&run(lease, 2, 1)], RUNNING);
    assert_eq!(cluster.processes(2).runs[&run(lease, 1, 1)], FROZEN);
    cluster.processes(2).calls();
    cluster.reconnect(2);
    cluster.settle();
    let calls = cluster.processes(2).calls();
    assert!(calls.contains(&format!("kill {}", run(lease, 1, 1))), "{calls:?}");
    assert!(!calls.iter().any(|call| call.starts_with("thaw")), "{calls:?}");
    cluster
        .processes(2)
        .set(run(lease, 1, 1), ObservedState::Ended(Exit::Stopped));
    cluster.settle();
    assert_eq!(
        cluster.status(lease),
        LeaseStatus::Active,
        "the newer placement is not touched"
    );
}

#[test]
fn daemon_crash_between_accept_and_spawn_starts_a_new_attempt() {
    let mut cluster = Cluster::new();
    let lease = cluster.lease(2);
    cluster.place(lease, 1, &[2, 3]);
    cluster.reconcile(NodeId(2));
    // Node 3 prepares, so the attempt is accepted. Node 3 spawns it, but node 2 crashes first.
    cluster.reconcile(NodeId(3));
    cluster.reconcile(NodeId(3));
    assert_eq!(cluster.status(lease), LeaseStatus::Starting);
    assert_eq!(cluster.processes(3).runs[&run(lease, 1, 1)], RUNNING);
    cluster.restart(NodeId(2), Incarnation(21));
    cluster.settle();
    assert!(
        cluster.processes(2).runs.is_empty(),
        "another incarnation's attempt is never spawned"
    );
    cluster
        .processes(3)
        .set(run(lease, 1, 1), ObservedState::Ended(Exit::Stopped));
    cluster.settle();
    assert_eq!(cluster.status(lease), LeaseStatus::Active);
    assert_eq!(cluster.processes(2).runs, BTreeMap::from([(run(lease, 1, 2), RUNNING)]));
}

#[test]
fn restarted_daemon_adopts_running_workloads() {
    let mut cluster = Cluster::new();
    let lease = cluster.lease(1);
    cluster.place(lease, 1, &[2]);
    cluster.settle();
    cluster.restart(NodeId(2), Incarnation(21));
    cluster.processes(2).calls();
    cluster.settle();
    assert_eq!(cluster.status(lease), LeaseStatus::Active);
    let calls = cluster.processes(2).calls();
    assert!(calls.iter().all(|call| call.starts_with("deadline")), "{calls:?}");
}

#[test]
fn failed_launch_migrates_the_lease_and_frees_the_node() {
    let mut cluster = Cluster::new();
    let lease = cluster.lease(1);
    cluster.place(lease, 1, &[2]);
    let failed = Exit::LaunchFailed("command not found: pyhton".into());
    cluster
        .processes(2)
        .runs
        .insert(run(lease, 1, 1), ObservedState::Ended(failed));
    cluster.settle();
    assert_eq!(cluster.status(lease), LeaseStatus::Migrating);
    assert_eq!(cluster.machine.state().free_devices(NodeId(2)).count(), 1);
}

#[test]
fn new_daemon_enforces_the_cap_while_billing_awaits_its_report() {
    let (mut cluster, node) = (Cluster::new(), NodeId(2));
    // The cap buys 20 s.
    let lease = cluster.capped_lease(1, Some(20_000));
    cluster.place(lease, 1, &[node.0]);
    cluster.settle();
    for level in 2..=holdfast_proto::version::LATEST {
        cluster.apply_as_node(NodeId(1), Command::RaiseMachineLevel { level });
    }
    cluster.restart(node, Incarnation(99));
    let (state, now_ms) = (cluster.machine.state(), cluster.now_ms);
    assert!(!state.leases.get(&lease).unwrap().meter.runs());
    let mut permit = RunPermit {
        permit_until_ms: Some(now_ms + 4_000),
        deadline_ms: Some(now_ms + 4_000),
        run_until_ms: [(lease, u64::MAX)].into(),
    };
    crate::runway::Runways::default().shorten(&mut permit, state, node, now_ms);
    let left_ms = permit.run_until_ms[&lease] - now_ms;
    assert!((20_000..=23_000).contains(&left_ms), "{left_ms}");
}

#[test]
fn time_spent_frozen_does_not_count_against_the_cap() {
    let (mut cluster, node) = (Cluster::new(), NodeId(2));
    // The cap buys 20 s.
    let lease = cluster.capped_lease(1, Some(20_000));
    cluster.place(lease, 1, &[node.0]);
    cluster.settle();
    for level in 2..=holdfast_proto::version::LATEST {
        cluster.apply_as_node(NodeId(1), Command::RaiseMachineLevel { level });
    }
    cluster.restart(node, Incarnation(99));
    let (mut runways, began_ms) = (crate::runway::Runways::default(), cluster.now_ms);
    let mut expiry_at = |now_ms| {
        let mut permit = RunPermit {
            permit_until_ms: Some(began_ms + 4_000),
            deadline_ms: Some(began_ms + 4_000),
            run_until_ms: [(lease, u64::MAX)].into(),
        };
        runways.shorten(&mut permit, cluster.machine.state(), node, now_ms);
        permit.run_until_ms[&lease]
    };
    assert!(expiry_at(began_ms) <= began_ms + 23_000);
    // The node lease has lapsed, and the log shows the lease as active before the next renewal arrives.
    assert_eq!(expiry_at(began_ms + 90_000), u64::MAX);
}
