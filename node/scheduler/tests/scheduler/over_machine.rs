//! Runs the scheduler against the real state machine, which applies or rejects its proposals.

use holdfast_proto::command::{Command, CreateLease, CreateLeaseWith, Envelope, InitCluster};
use holdfast_proto::condition::{Condition, Share};
use holdfast_proto::device::{Device, DeviceKind};
use holdfast_proto::event::Event;
use holdfast_proto::id::{
    Attempt, BootId, ClusterId, DeviceId, Digest, Epoch, Era, Incarnation, LeaseId, Name, NodeId, TokenId,
};
use holdfast_proto::lease::{EndReason, Isolation, LeaseKind, LeaseStatus, Plan, ResourceRequest, Spread, Terms};
use holdfast_proto::node::{BootProof, Inventory, IsolationLevel, NodeAddress, NodeRole, NodeSpec};
use holdfast_proto::placement::Exit;
use holdfast_proto::rejection::Rejection;
use holdfast_proto::tariff::{Price, Tariff};
use holdfast_proto::tenant::{AccessToken, Principal, Quota, Role};
use holdfast_proto::time::{Span, Timestamp};
use holdfast_proto::workload::Workload;
use holdfast_scheduler::reason::Reason;
use holdfast_scheduler::{Scheduler, explain};
use holdfast_storage::machine::{LEVEL_MAX, Machine, Precedence, State};

mod backlog;
mod clock;
mod commitments;
mod constraints;
mod cpu_only;
mod displacement;
mod failover;
mod fields;
mod forecast;
mod gates;
mod guarantees;
mod known_failures;
mod launches;
mod locality;
mod precedence;
mod reservations;
mod services;
mod topology;

/// The state machine and the leader's clock.
struct Cluster {
    machine: Machine,
    index: u64,
    now_ms: u64,
    nodes: Vec<NodeId>,
    /// The duration of new leases.
    duration: Span,
}

fn name(text: &str) -> Name {
    text.parse().unwrap()
}

fn spec(id: u64, zone: &str) -> NodeSpec {
    let mut key = [0; 32];
    key[..8].copy_from_slice(&id.to_be_bytes());
    NodeSpec {
        node: NodeId(id),
        label: name(&format!("node-{id}")),
        zone: name(zone),
        role: NodeRole::Replica,
        address: address(),
        key: Digest(key),
    }
}

fn address() -> NodeAddress {
    NodeAddress {
        host: "127.0.0.1".to_owned(),
        main_port: 1,
        lease_port: 2,
        bulk_port: 3,
    }
}

fn operator() -> Principal {
    Principal::Bearer {
        token: TokenId(1),
        role: Role::Operator,
        tenant: None,
    }
}

impl Cluster {
    /// Creates a node for each device count and model, round-robin in zones a, b and c.
    fn new(nodes: &[(u32, &str)]) -> Self {
        let ids: Vec<NodeId> = (1..=nodes.len() as u64).map(NodeId).collect();
        let mut cluster = Self {
            machine: Machine::default(),
            index: 0,
            now_ms: 1_000,
            nodes: ids,
            duration: Span::seconds(60),
        };
        let price = |model: &str, plan, micros_per_device_hour| Price {
            model: name(model),
            plan,
            micros_per_device_hour,
        };
        let init = InitCluster {
            cluster: ClusterId([7; 16]),
            era: Era(0),
            node: spec(1, "a"),
            operator: AccessToken {
                token: TokenId(1),
                secret: Digest([1; 32]),
                role: Role::Operator,
                tenant: None,
                project: None,
                note: String::new(),
                expires: None,
            },
            tariff: Tariff {
                version: 1,
                currency: "USD".to_owned(),
                prices: vec![
                    price("a100", Plan::OnDemand, 2_000_000),
                    price("a100", Plan::Spot, 500_000),
                    price("h100", Plan::OnDemand, 4_000_000),
                ],
            },
        };
        let first = Principal::Node(NodeId(1));
        cluster
            .apply(first.clone(), Command::InitCluster(Box::new(init)))
            .unwrap();
        let voters = Command::RecordVoters {
            voters: vec![NodeId(1)],
        };
        // The first node may already be a voter, so ignore a rejection.
        let _ = cluster.apply(first, voters);
        cluster
            .apply(
                operator(),
                Command::SetTenant {
                    tenant: name("blue"),
                    quota: Quota { devices_max: 10_000 },
                },
            )
            .unwrap();
        for (position, (count, model)) in nodes.iter().enumerate() {
            cluster.join(position as u64 + 1, ["a", "b", "c"][position % 3], *count, model);
        }
        cluster
    }

    fn state(&self) -> &State {
        self.machine.state()
    }

    fn apply(&mut self, principal: Principal, command: Command) -> Result<Vec<Event>, Rejection> {
        self.index += 1;
        let origin = match &principal {
            Principal::Node(node) => *node,
            Principal::Bearer { .. } => NodeId(1),
        };
        let stamp = Timestamp(self.now_ms);
        let envelope = Envelope {
            stamp,
            principal,
            project: None,
            origin,
            request: None,
            command,
        };
        self.machine.apply(self.index, &envelope).outcome
    }

    fn join(&mut self, id: u64, zone: &str, count: u32, model: &str) {
        if id > 1 {
            let (token, secret) = (TokenId(100 + id), Digest([9; 32]));
            let life = Span::seconds(600);
            self.apply(
                operator(),
                Command::CreateJoinToken {
                    token,
                    secret,
                    role: NodeRole::Replica,
                    life,
                },
            )
            .unwrap();
            let admit = Command::AdmitNode {
                token,
                secret,
                spec: spec(id, zone),
            };
            self.apply(Principal::Node(NodeId(1)), admit).unwrap();
        }
        let (node, incarnation) = (NodeId(id), Incarnation(id));
        let boot = BootProof {
            boot: BootId([1; 16]),
            boot_ms: 1,
        };
        let register = Command::RegisterNode {
            node,
            incarnation,
            replaces: None,
            boot,
            address: address(),
        };
        self.apply(Principal::Node(node), register).unwrap();
        let device = |number: u32| Device {
            id: DeviceId((u128::from(id) << 32 | u128::from(number)).to_be_bytes()),
            kind: if model == "u250" {
                DeviceKind::Fpga
            } else {
                DeviceKind::Gpu
            },
            model: name(model),
            memory_mib: 80_000,
            compute_capability: 80,
            island: 0,
            numa: None,
        };
        let inventory = Inventory {
            devices: (0..count).map(device).collect(),
            cpu_milli: 1_000_000,
            memory_mib: 1_000_000,
            isolation: IsolationLevel::Descendants,
            version: "0.1.0".to_owned(),
            simulated: true,
        };
        self.apply(
            Principal::Node(node),
            Command::ReportInventory {
                node,
                incarnation,
                inventory,
            },
        )
        .unwrap();
    }

    fn request(&mut self, devices: u32, cap_micros: Option<u64>) -> LeaseId {
        let create = self.lease_spec(devices, cap_micros);
        self.create(create)
    }

    fn create(&mut self, create: CreateLease) -> LeaseId {
        self.apply(operator(), Command::CreateLease(Box::new(create))).unwrap();
        LeaseId::from_index(self.index)
    }

    fn lease_spec(&self, devices: u32, cap_micros: Option<u64>) -> CreateLease {
        CreateLease {
            tenant: name("blue"),
            kind: LeaseKind::Job,
            label: None,
            request: ResourceRequest {
                devices_min: devices,
                devices_max: devices,
                models: Vec::new(),
                same_model: true,
                single_node: false,
                cpu_milli_per_device: 1_000,
                memory_mib_per_device: 1_000,
                zones: Vec::new(),
                spread: Spread::Pack,
            },
            terms: Terms {
                duration: self.duration,
                plan: Plan::OnDemand,
                cap_micros,
                isolation: Isolation::Freeze,
                priority: 0,
                grace: Span::seconds(1),
            },
            workload: Workload {
                command: vec!["true".to_owned()],
                environment: Vec::new(),
                folder: None,
                image: None,
                checkpoints: false,
            },
        }
    }

    /// Makes every node report support for a cluster version.
    fn support_version(&mut self, level: u32) {
        for node in self.nodes.clone() {
            let record = self.state().nodes.get(&node).unwrap().clone();
            let mut inventory = record.inventory.clone().unwrap();
            inventory.version = format!("0.1.0+rules.{level}.simulate");
            let incarnation = record.incarnation.unwrap();
            let report = Command::ReportInventory {
                node,
                incarnation,
                inventory,
            };
            self.apply(Principal::Node(node), report).unwrap();
        }
    }

    /// Requests a fractional GPU.
    fn request_fraction(&mut self, milli: u16) -> LeaseId {
        let whole = self.request(1, None);
        let requested = self.state().leases.get(&whole).unwrap().requested.clone();
        self.apply(operator(), Command::ReleaseLease { lease: whole }).unwrap();
        let create = CreateLeaseWith {
            lease: CreateLease {
                tenant: requested.tenant.clone(),
                kind: requested.kind,
                label: None,
                request: requested.request.clone(),
                terms: requested.terms.clone(),
                workload: requested.workload.clone(),
            },
            conditions: vec![Condition::Share(Box::new(Share { milli }))],
        };
        self.apply(operator(), Command::CreateLeaseWith(Box::new(create)))
            .unwrap();
        LeaseId::from_index(self.index)
    }

    /// Reports that all ranks of a lease have stopped.
    fn stop(&mut self, lease: LeaseId) {
        let found = self.state().leases.get(&lease).unwrap().clone();
        let attempt = found.placement.as_ref().unwrap().attempt;
        for node in found.nodes().collect::<Vec<_>>() {
            let exited = Command::ReportExited {
                lease,
                epoch: found.epoch,
                attempt,
                node,
                exit: Exit::Stopped,
            };
            self.apply(Principal::Node(node), exited).unwrap();
        }
    }

    /// Advances one second, starting placed leases and stopping ending ones.
    fn tick(&mut self, scheduler: &mut Scheduler) {
        self.now_ms += 1_000;
        self.settle(scheduler);
        let live: Vec<_> = self
            .state()
            .live_leases()
            .map(|lease| (lease.id(), lease.status))
            .collect();
        for (lease, status) in live {
            match status {
                LeaseStatus::Placed => self.start(lease),
                LeaseStatus::Ending(_) => self.stop(lease),
                _ => {}
            }
        }
        self.settle(scheduler);
    }

    /// Steps the scheduler and applies its proposals until there are no more. Returns them all.
    fn settle(&mut self, scheduler: &mut Scheduler) -> Vec<Command> {
        let mut proposals = Vec::new();
        loop {
            let commands = scheduler.step(self.now_ms, Timestamp(self.now_ms), self.state());
            if commands.is_empty() {
                return proposals;
            }
            for command in &commands {
                self.apply(Principal::Node(NodeId(1)), command.clone()).unwrap();
            }
            proposals.extend(commands);
        }
    }

    /// Reports that all ranks of a lease have prepared and started.
    fn start(&mut self, lease: LeaseId) {
        let found = self.state().leases.get(&lease).unwrap().clone();
        let (epoch, previous_attempt) = (found.epoch, found.placement.as_ref().unwrap().attempt);
        for node in found.nodes().collect::<Vec<_>>() {
            let incarnation = self.state().nodes.get(&node).unwrap().incarnation.unwrap();
            let prepared = Command::ReportPrepared {
                lease,
                epoch,
                follows: previous_attempt,
                node,
                incarnation,
            };
            self.apply(Principal::Node(node), prepared).unwrap();
        }
        for node in found.nodes().collect::<Vec<_>>() {
            let started = Command::ReportStarted {
                lease,
                epoch,
                attempt: previous_attempt.next(),
                node,
            };
            self.apply(Principal::Node(node), started).unwrap();
        }
        assert_eq!(self.status(lease), LeaseStatus::Active);
    }

    /// Marks a node as unreachable, and then as lost.
    fn lose(&mut self, node: NodeId) {
        let leader = Principal::Node(self.nodes.iter().copied().find(|other| *other != node).unwrap_or(node));
        let leader = if node == NodeId(1) {
            leader
        } else {
            Principal::Node(NodeId(1))
        };
        let generation = self.state().nodes.get(&node).unwrap().generation;
        self.apply(leader.clone(), Command::MarkNodeUnreachable { node, generation })
            .unwrap();
        self.apply(leader, Command::MarkNodeLost { node, generation }).unwrap();
    }

    fn status(&self, lease: LeaseId) -> LeaseStatus {
        self.state().leases.get(&lease).unwrap().status
    }

    fn reason(&self, lease: LeaseId) -> Option<String> {
        self.state().leases.get(&lease).unwrap().reason.clone()
    }

    fn nodes_of(&self, lease: LeaseId) -> Vec<u64> {
        self.state()
            .leases
            .get(&lease)
            .unwrap()
            .nodes()
            .map(|node| node.0)
            .collect()
    }
}

fn ends(commands: &[Command]) -> Vec<(LeaseId, EndReason)> {
    let end = |command: &Command| match command {
        Command::EndLease { lease, reason, .. } => Some((*lease, *reason)),
        _ => None,
    };
    commands.iter().filter_map(end).collect()
}

#[test]
fn leases_fill_the_cheapest_model_first() {
    let mut cluster = Cluster::new(&[(8, "h100"), (4, "a100"), (4, "a100")]);
    let mut scheduler = Scheduler::new();
    let (first, second, third) = (
        cluster.request(3, None),
        cluster.request(4, None),
        cluster.request(2, None),
    );
    let proposals = cluster.settle(&mut scheduler);
    assert_eq!(proposals.len(), 3);
    assert_eq!(cluster.nodes_of(first), [2]);
    assert_eq!(cluster.nodes_of(second), [3]);
    assert_eq!(
        cluster.nodes_of(third),
        [1],
        "only one a100 is left, and both GPUs must be of one model"
    );
    assert!(
        proposals
            .iter()
            .all(|command| matches!(command, Command::CommitPlacement { .. }))
    );
}

/// Two gangs that each held part of the cluster would deadlock.
#[test]
fn waiting_gang_holds_no_devices() {
    let nodes = vec![(1, "a100"); 20];
    let mut cluster = Cluster::new(&nodes);
    let mut scheduler = Scheduler::new();
    let (first, second) = (cluster.request(20, None), cluster.request(20, None));
    cluster.settle(&mut scheduler);
    assert_eq!(cluster.status(first), LeaseStatus::Placed);
    assert_eq!(cluster.status(second), LeaseStatus::Pending);
    assert_eq!(cluster.reason(second).unwrap(), "busy: 0 of 20 GPUs free, 20 requested");
    let holders: std::collections::BTreeSet<LeaseId> = cluster
        .state()
        .devices
        .values()
        .filter_map(|slot| slot.holder)
        .map(|holder| holder.lease)
        .collect();
    assert_eq!(holders, [first].into());
}

#[test]
fn small_lease_overtakes_a_blocked_large_one() {
    let mut cluster = Cluster::new(&[(8, "a100"), (8, "a100")]);
    let mut scheduler = Scheduler::new();
    let first = cluster.request(10, None);
    cluster.settle(&mut scheduler);
    let (large, small) = (cluster.request(12, None), cluster.request(4, None));
    cluster.settle(&mut scheduler);
    assert_eq!(cluster.status(first), LeaseStatus::Placed);
    assert_eq!(cluster.status(large), LeaseStatus::Pending);
    assert_eq!(cluster.status(small), LeaseStatus::Placed);
}

#[test]
fn in_flight_proposal_is_repeated_only_after_a_timeout() {
    let mut cluster = Cluster::new(&[(8, "a100")]);
    let mut scheduler = Scheduler::new();
    cluster.request(3, None);
    let stamp = Timestamp(cluster.now_ms);
    let first = scheduler.step(0, stamp, cluster.state());
    assert_eq!(first.len(), 1);
    // A lease that arrives while the first proposal is in flight gets other devices.
    cluster.request(5, None);
    let second = scheduler.step(10, stamp, cluster.state());
    let devices = |commands: &[Command]| match &commands[0] {
        Command::CommitPlacement { allocations, .. } => allocations[0].devices.clone(),
        other => panic!("{other:?}"),
    };
    assert!(devices(&first).iter().all(|device| !devices(&second).contains(device)));
    assert!(scheduler.step(20, stamp, cluster.state()).is_empty());
    let again = scheduler.step(2_500, stamp, cluster.state());
    assert_eq!(again.len(), 2, "neither proposal was applied");
}

#[test]
fn rejected_proposal_is_retried_immediately() {
    let mut cluster = Cluster::new(&[(8, "a100")]);
    let mut scheduler = Scheduler::new();
    let lease = cluster.request(3, None);
    let stamp = Timestamp(cluster.now_ms);
    assert_eq!(scheduler.step(0, stamp, cluster.state()).len(), 1);
    scheduler.proposal_failed(lease);
    assert_eq!(scheduler.step(1, stamp, cluster.state()).len(), 1);
}

#[test]
fn reason_is_reported_only_when_it_changes() {
    let mut cluster = Cluster::new(&[(8, "a100")]);
    let mut scheduler = Scheduler::new();
    cluster.request(6, None);
    cluster.settle(&mut scheduler);
    let waiting = cluster.request(4, None);
    assert_eq!(cluster.settle(&mut scheduler).len(), 1);
    assert_eq!(cluster.reason(waiting).unwrap(), "busy: 2 of 8 GPUs free, 4 requested");
    cluster.now_ms += 60_000;
    let note = Command::Annotate {
        subject: name("note"),
        text: "nothing changes".to_owned(),
    };
    cluster.apply(operator(), note.clone()).unwrap();
    let reasons = |proposals: Vec<Command>| {
        proposals
            .iter()
            .filter(|c| matches!(c, Command::DeferPlacement { .. }))
            .count()
    };
    let proposals = cluster.settle(&mut scheduler);
    assert_eq!(reasons(proposals), 0);
    // Changes are reported, but rate-limited.
    cluster.now_ms += 6_000;
    let cordon = |cordoned| Command::CordonNode {
        node: NodeId(1),
        cordoned,
        reason: "fan".to_owned(),
    };
    cluster.apply(operator(), cordon(true)).unwrap();
    let proposals = cluster.settle(&mut scheduler);
    assert_eq!(reasons(proposals), 1);
    assert!(cluster.reason(waiting).unwrap().contains("1 cordoned"));
    cluster.apply(operator(), cordon(false)).unwrap();
    let proposals = cluster.settle(&mut scheduler);
    assert_eq!(reasons(proposals), 0);
    cluster.now_ms += 6_000;
    let proposals = cluster.settle(&mut scheduler);
    assert_eq!(
        reasons(proposals),
        1,
        "the delayed reason is reported although the state is unchanged"
    );
}

#[test]
fn repeated_rejections_back_off_exponentially() {
    let mut cluster = Cluster::new(&[(8, "a100")]);
    let mut scheduler = Scheduler::new();
    let lease = cluster.request(3, None);
    let stamp = Timestamp(cluster.now_ms);
    let mut proposed = Vec::new();
    for now_ms in 0..60_000 {
        if !scheduler.step(now_ms, stamp, cluster.state()).is_empty() {
            proposed.push(now_ms);
            scheduler.proposal_failed(lease);
        }
    }
    assert_eq!(proposed[..5], [0, 1, 202, 603, 1_404]);
    assert!(proposed.len() < 15, "{proposed:?}");
}

#[test]
fn new_leader_does_not_repeat_reasons() {
    let mut cluster = Cluster::new(&[(8, "a100")]);
    let mut scheduler = Scheduler::new();
    cluster.request(6, None);
    cluster.request(4, None);
    cluster.settle(&mut scheduler);
    assert!(cluster.settle(&mut Scheduler::new()).is_empty());
}

#[test]
fn lease_on_a_lost_node_is_rescheduled() {
    let mut cluster = Cluster::new(&[(8, "a100"), (8, "a100"), (8, "a100")]);
    let mut scheduler = Scheduler::new();
    let lease = cluster.request(8, None);
    cluster.settle(&mut scheduler);
    cluster.start(lease);
    let node = NodeId(cluster.nodes_of(lease)[0]);
    assert_ne!(node, NodeId(1), "the voter gets workloads last");
    cluster.lose(node);
    assert_eq!(cluster.status(lease), LeaseStatus::Migrating);
    cluster.settle(&mut scheduler);
    assert_eq!(cluster.status(lease), LeaseStatus::Placed);
    assert_eq!(cluster.state().leases.get(&lease).unwrap().epoch, Epoch(2));
    assert_ne!(cluster.nodes_of(lease)[0], node.0);
}

#[test]
fn stalled_leader_cannot_expire_a_renewed_lease() {
    let mut cluster = Cluster::new(&[(8, "a100")]);
    let (mut stalled, mut current) = (Scheduler::new(), Scheduler::new());
    let lease = cluster.request(2, None);
    cluster.settle(&mut current);
    cluster.start(lease);
    cluster.now_ms += 59_000;
    let old_state = cluster.state().clone();
    cluster
        .apply(
            operator(),
            Command::RenewLease {
                lease,
                more: Span::seconds(60),
            },
        )
        .unwrap();
    cluster.now_ms += 2_000;
    // The stalled leader still has the state from before the renewal.
    let late = stalled.step(0, Timestamp(cluster.now_ms), &old_state);
    assert_eq!(ends(&late), [(lease, EndReason::Expired)]);
    let rejection = cluster.apply(Principal::Node(NodeId(1)), late[0].clone()).unwrap_err();
    assert!(matches!(rejection, Rejection::RenewalStale { .. }), "{rejection}");
    assert!(ends(&cluster.settle(&mut current)).is_empty());
    assert_eq!(cluster.status(lease), LeaseStatus::Active);
}

/// A change of leader must not restart a lease's duration.
#[test]
fn lease_expires_on_time_across_leader_changes() {
    let mut cluster = Cluster::new(&[(8, "a100")]);
    let lease = cluster.request(2, None);
    cluster.settle(&mut Scheduler::new());
    cluster.start(lease);
    let began = cluster.now_ms;
    let mut ended = None;
    while ended.is_none() && cluster.now_ms < began + 120_000 {
        // Every 20 s a new leader starts with empty memory; the deadline is in the log.
        let mut leader = Scheduler::new();
        for _ in 0..200 {
            cluster.now_ms += 100;
            let proposals = cluster.settle(&mut leader);
            if ended.is_none() && !ends(&proposals).is_empty() {
                ended = Some(cluster.now_ms - began);
            }
        }
    }
    assert_eq!(ended, Some(60_000));
    assert_eq!(cluster.status(lease), LeaseStatus::Ending(EndReason::Expired));
}

/// Otherwise the workload would keep running for free.
#[test]
fn lease_ends_at_its_spending_cap() {
    let mut cluster = Cluster::new(&[(8, "a100")]);
    let mut scheduler = Scheduler::new();
    // Two GPUs at $2/h each cost just over 1,111 micro-units per second.
    let lease = cluster.request(2, Some(11_111));
    cluster.settle(&mut scheduler);
    cluster.start(lease);
    let began = cluster.now_ms;
    while cluster.status(lease) == LeaseStatus::Active {
        cluster.now_ms += 100;
        if cluster.now_ms == began + 9_000 {
            // The leader changes.
            scheduler = Scheduler::new();
        }
        cluster.settle(&mut scheduler);
    }
    assert_eq!(cluster.status(lease), LeaseStatus::Ending(EndReason::Capped));
    let ran_ms = cluster.now_ms - began;
    assert!((9_900..=10_100).contains(&ran_ms), "{ran_ms} ms");
    let ended = cluster.state().leases.get(&lease).unwrap();
    let bill = cluster.state().bill(ended, Timestamp(cluster.now_ms + 3_600_000));
    assert_eq!(bill.total_micros, 11_110, "one more millisecond would exceed the cap");
}

#[test]
fn a_stream_of_small_leases_does_not_starve_a_large_one() {
    let mut cluster = Cluster::new(&[(8, "a100")]);
    let mut scheduler = Scheduler::new();
    for _ in 0..8 {
        cluster.request(1, None);
    }
    cluster.tick(&mut scheduler);
    let large = cluster.request(8, None);
    let mut waited = 0;
    while cluster.status(large) == LeaseStatus::Pending {
        cluster.request(1, None);
        cluster.tick(&mut scheduler);
        waited += 1;
        assert!(waited <= 70, "all devices should be free after 60 s");
    }
    let small = cluster.state().waiting().count();
    assert!(small > 30, "{small} small leases wait behind it");
}

#[test]
fn short_lease_backfills_held_devices() {
    let mut cluster = Cluster::new(&[(8, "a100")]);
    let mut scheduler = Scheduler::new();
    let running = cluster.request(6, None);
    cluster.tick(&mut scheduler);
    let large = cluster.request(8, None);
    cluster.tick(&mut scheduler);
    cluster.duration = Span::seconds(30);
    let short = cluster.request(1, None);
    cluster.duration = Span::seconds(3_600);
    let long = cluster.request(1, None);
    cluster.tick(&mut scheduler);
    assert_eq!(cluster.status(short), LeaseStatus::Active);
    assert_eq!(cluster.status(long), LeaseStatus::Pending);
    let reason = cluster.reason(long).unwrap();
    assert!(reason.contains(&format!("held for {large}")), "{reason}");
    (0..70).for_each(|_| cluster.tick(&mut scheduler));
    assert!(cluster.status(running).is_ended() && cluster.status(short).is_ended());
    assert_eq!(cluster.status(large), LeaseStatus::Active);
}

#[test]
fn no_hold_for_a_lease_that_cannot_fit_after_others_end() {
    let mut cluster = Cluster::new(&[(8, "a100"), (8, "a100")]);
    let mut scheduler = Scheduler::new();
    let large = cluster.request(16, None);
    cluster.lose(NodeId(2));
    let small = cluster.request(4, None);
    cluster.settle(&mut scheduler);
    assert_eq!(cluster.status(large), LeaseStatus::Pending);
    assert_eq!(cluster.status(small), LeaseStatus::Placed);
}

#[test]
fn explanation_counts_filtered_nodes_and_plans_requests_that_fit() {
    let mut cluster = Cluster::new(&[(8, "a100"), (8, "a100"), (4, "h100")]);
    let mut scheduler = Scheduler::new();
    let running = cluster.request(8, None);
    cluster.tick(&mut scheduler);
    let cordon = Command::CordonNode {
        node: NodeId(3),
        cordoned: true,
        reason: "fan".to_owned(),
    };
    cluster.apply(operator(), cordon).unwrap();
    let waiting = cluster.request(10, None);
    cluster.settle(&mut scheduler);
    let lease = cluster.state().leases.get(&waiting).unwrap();
    let explained = explain::lease(cluster.state(), lease);
    assert_eq!(explained.nodes, 3);
    assert_eq!(
        explained.removed,
        [("are cordoned", 1), ("have no matching GPU free", 1)],
        "the running lease fills one node"
    );
    assert_eq!((explained.largest, explained.allocations.len()), (8, 0));
    assert!(explained.reason.is_some());
    let ends = cluster.state().leases.get(&running).unwrap().expires;
    assert_eq!(explained.earliest, ends);

    let mut request = lease.requested.request.clone();
    (request.devices_min, request.devices_max) = (8, 8);
    let tenant = name("blue");
    let dry_run = |seconds| {
        let precedence = Precedence {
            plan: Plan::OnDemand,
            priority: 0,
        };
        let length = Span::seconds(seconds);
        explain::new_lease(cluster.state(), &tenant, &request, &[], precedence, length)
    };
    let fits = dry_run(10);
    assert_eq!((fits.reason, fits.allocations.len()), (None, 1));
    assert_eq!(fits.allocations[0].node, NodeId(1));
    // The devices are held for the lease that is already waiting.
    let longer = dry_run(3_600);
    assert_eq!(
        (longer.reason, longer.allocations.len()),
        (Some(Reason::Kept { lease: waiting }), 0)
    );
}

#[test]
fn failover_ignores_the_backfill_hold() {
    let mut cluster = Cluster::new(&[(8, "a100"), (8, "a100")]);
    let mut scheduler = Scheduler::new();
    cluster.duration = Span::seconds(3_600);
    let running = cluster.request(6, None);
    cluster.tick(&mut scheduler);
    let lost = NodeId(cluster.nodes_of(running)[0]);
    // This lease fits only after the first one ends.
    let large = cluster.request(12, None);
    cluster.tick(&mut scheduler);
    assert_eq!(cluster.status(large), LeaseStatus::Pending);
    cluster.lose(lost);
    cluster.settle(&mut scheduler);
    assert_eq!(cluster.status(running), LeaseStatus::Placed);
    assert_ne!(cluster.nodes_of(running)[0], lost.0);
}

#[test]
fn cluster_version_rises_once_every_node_supports_it() {
    let mut cluster = Cluster::new(&[(1, "a100"), (1, "a100")]);
    let mut scheduler = Scheduler::new();
    assert_eq!(cluster.settle(&mut scheduler), []);
    let nodes = cluster.nodes.clone();
    cluster.nodes.truncate(1);
    cluster.support_version(2);
    assert_eq!(cluster.settle(&mut scheduler), []);
    cluster.nodes = nodes;
    cluster.support_version(99);
    let raised: Vec<Command> = (2..=LEVEL_MAX)
        .map(|level| Command::RaiseMachineLevel { level })
        .collect();
    assert_eq!(cluster.settle(&mut scheduler), raised);
    assert_eq!(cluster.state().cluster.level, LEVEL_MAX);
}

#[test]
fn fractional_leases_are_packed_without_overcommitting() {
    let mut cluster = Cluster::new(&[(1, "a100"), (2, "a100")]);
    let mut scheduler = Scheduler::new();
    cluster.support_version(2);
    cluster.settle(&mut scheduler);
    let fractional: Vec<_> = [600, 400, 700, 300, 999, 2]
        .into_iter()
        .map(|milli| cluster.request_fraction(milli))
        .collect();
    cluster.settle(&mut scheduler);
    let placed: Vec<_> = fractional
        .iter()
        .filter(|lease| !cluster.nodes_of(**lease).is_empty())
        .collect();
    assert_eq!(placed.len(), 5, "1,000 + 1,000 + 999 fit, and 2 do not");
    assert_eq!(
        cluster.reason(fractional[5]).unwrap(),
        "busy: 0 of 3 GPUs free, 1 requested"
    );
    cluster.start(fractional[0]);
    cluster
        .apply(operator(), Command::ReleaseLease { lease: fractional[0] })
        .unwrap();
    cluster.stop(fractional[0]);
    cluster.settle(&mut scheduler);
    assert_eq!(cluster.status(fractional[5]), LeaseStatus::Placed);
    assert_eq!(holdfast_storage::machine::invariant::check(cluster.state()), []);
}

/// A drain must not finish while workloads are still stopping.
#[test]
fn drain_finishes_once_all_leases_are_confirmed_stopped() {
    let mut cluster = Cluster::new(&[(2, "a100"), (2, "a100"), (2, "a100")]);
    cluster.duration = Span::seconds(600);
    let mut scheduler = Scheduler::new();
    cluster.support_version(2);
    cluster.settle(&mut scheduler);
    let (waiting, running) = (cluster.request(1, None), cluster.request(1, None));
    cluster.settle(&mut scheduler);
    assert_eq!(
        (cluster.nodes_of(waiting), cluster.nodes_of(running)),
        (vec![2], vec![2])
    );
    cluster.start(running);
    let node = NodeId(2);
    let drain = Command::DrainNode {
        node,
        span: Span::seconds(60),
        reason: "fan".to_owned(),
    };
    cluster.apply(operator(), drain).unwrap();
    // An unstarted lease moves at once. A running one without a checkpoint stays until the deadline.
    cluster.settle(&mut scheduler);
    assert_eq!(
        (cluster.nodes_of(waiting), cluster.nodes_of(running)),
        (vec![3], vec![2])
    );
    cluster.now_ms += 59_000;
    assert_eq!(cluster.settle(&mut scheduler), []);
    cluster.now_ms += 1_000;
    let epoch = Epoch(1);
    let evict = Command::EvictLease {
        lease: running,
        epoch,
        node,
    };
    assert!(cluster.settle(&mut scheduler).contains(&evict));
    assert_eq!(cluster.status(running), LeaseStatus::Migrating);
    let drained = |cluster: &Cluster| cluster.state().drains.get(&node).unwrap().drained.is_some();
    cluster.now_ms += 60_000;
    cluster.settle(&mut scheduler);
    assert!(!drained(&cluster), "the lease is not yet confirmed stopped");
    cluster.stop(running);
    cluster.settle(&mut scheduler);
    assert!(drained(&cluster));
    assert_eq!(cluster.nodes_of(running), [3]);
    let uncordon = Command::CordonNode {
        node,
        cordoned: false,
        reason: String::new(),
    };
    cluster.apply(operator(), uncordon).unwrap();
    assert!(cluster.state().drains.is_empty());
}
