//! Guarantees and borrowing. Blue is the lender, and green has no guarantee unless a test gives it one.

use std::collections::{BTreeMap, BTreeSet};

use holdfast_proto::checkpoint::{CheckpointChange, Chunk, Shard, ShardedCheckpoint};
use holdfast_proto::displacement::{Cause, OutrankedCause};
use holdfast_proto::preemption::Preemption;
use holdfast_proto::reservation::{ReserveDevices, Window};
use holdfast_storage::machine::invariant;
use holdfast_storage::machine::state::Lease;
use serde_json::{Value, json};

use super::*;

const WAIT_S: u64 = 60;

struct Lab {
    cluster: Cluster,
    scheduler: Scheduler,
    /// Each preemption so far: the victim, and the lease that it was for.
    preempted: Vec<(LeaseId, LeaseId)>,
}

impl Lab {
    fn new(nodes: &[u32], guarantees: &[(&str, u32)]) -> Self {
        let nodes = Vec::from_iter(nodes.iter().map(|gpus| (*gpus, "a100")));
        let mut cluster = Cluster::at_version(&nodes, LEVEL_MAX);
        cluster.duration = Span::seconds(36_000);
        let (scheduler, preempted) = (Scheduler::new(), Vec::new());
        let mut lab = Self {
            cluster,
            scheduler,
            preempted,
        };
        for (tenant, gpus) in guarantees {
            lab.guarantee(tenant, *gpus).unwrap();
        }
        lab
    }

    fn guarantee(&mut self, tenant: &str, gpus: u32) -> Result<Vec<Event>, Rejection> {
        let fields = json!({"guarantees": {"a100": gpus}, "reclaim_wait_ms": WAIT_S * 1_000});
        let (tenant, quota) = (name(tenant), Quota { devices_max: 10_000 });
        let command = Command::SetTenant { tenant, quota }.with_fields(serde_json::from_value(fields).unwrap());
        self.cluster.apply(operator(), command)
    }

    fn submit(&mut self, tenant: &str, gpus: u32, fields: Value, edit: impl FnOnce(&mut CreateLease)) -> LeaseId {
        let mut create = self.cluster.lease_spec(gpus, None);
        create.tenant = name(tenant);
        edit(&mut create);
        self.cluster.request_extended(create, fields)
    }

    /// Submits a lease, and lets one second pass.
    fn run(&mut self, tenant: &str, gpus: u32, edit: impl FnOnce(&mut CreateLease)) -> LeaseId {
        let lease = self.submit(tenant, gpus, json!({}), edit);
        self.pass(1);
        lease
    }

    fn lease(&self, lease: LeaseId) -> &Lease {
        self.cluster.state().leases.get(&lease).unwrap()
    }

    fn is_active(&self, lease: LeaseId) -> bool {
        self.cluster.status(lease) == LeaseStatus::Active
    }

    fn victims(&self) -> Vec<LeaseId> {
        Vec::from_iter(self.preempted.iter().map(|(victim, _)| *victim))
    }

    /// Each second, stops the preempted leases, lets the scheduler act, and starts the placed ones.
    fn pass(&mut self, seconds: u64) {
        for _ in 0..seconds {
            let is_stopping =
                |lease: &&std::sync::Arc<Lease>| lease.status == LeaseStatus::Migrating && lease.devices_now() > 0;
            for lease in Vec::from_iter(
                self.cluster
                    .state()
                    .live_leases()
                    .filter(is_stopping)
                    .map(|lease| lease.id()),
            ) {
                self.cluster.stop(lease);
            }
            self.cluster.now_ms += 1_000;
            for command in self.cluster.settle(&mut self.scheduler) {
                let preemption = match command {
                    Command::PreemptLease { lease, by, .. } => Some((lease, by)),
                    Command::DisplaceLease { lease, cause, .. } => cause.by().map(|by| (lease, by)),
                    _ => None,
                };
                let preemption = preemption.filter(|(lease, _)| !self.lease(*lease).keeps_placement());
                self.preempted.extend(preemption);
            }
            self.cluster.now_ms -= 1_000;
            self.cluster.tick(&mut self.scheduler);
            assert_eq!(invariant::check(self.cluster.state()), []);
        }
    }

    fn save(&mut self, lease: LeaseId) {
        let (node, digest) = (NodeId(self.cluster.nodes_of(lease)[0]), Digest([1; 32]));
        let shard = Shard {
            rank: 0,
            root: Chunk { digest, bytes: 1 },
            bytes: 1,
            holders: vec![node],
        };
        let change = Box::new(CheckpointChange::Commit {
            fence: self.lease(lease).checkpoint_fence().unwrap(),
            incarnation: Incarnation(node.0),
            since: self.cluster.index,
            checkpoint: ShardedCheckpoint {
                id: 0,
                step: self.cluster.index,
                name: format!("step-{}", self.cluster.index),
                taken: Timestamp(self.cluster.now_ms),
                manifest: digest,
                bytes: 1,
                shards: vec![shard],
                contents: None,
            },
        });
        self.cluster
            .apply(Principal::Node(node), Command::ChangeCheckpoints { lease, change })
            .unwrap();
    }

    fn release(&mut self, lease: LeaseId) {
        self.cluster.apply(operator(), Command::ReleaseLease { lease }).unwrap();
    }
}

fn plain(_: &mut CreateLease) {}

fn saves(create: &mut CreateLease) {
    create.workload.checkpoints = true;
}

#[test]
fn spot_goes_first_and_then_the_fewest_and_newest_borrowers() {
    // Positions of the victims among: 4 GPUs, 1 spot GPU, 1 GPU, 1 GPU, 1 GPU.
    for (wanted, expected) in [
        (1, &[1][..]),
        (2, &[4, 1]),
        (3, &[0]),
        (5, &[0, 1]),
        (6, &[0, 4, 1]),
        (8, &[0, 4, 3, 2, 1]),
    ] {
        let mut lab = Lab::new(&[8], &[("blue", 8)]);
        let plans = [
            (4, Plan::OnDemand),
            (1, Plan::Spot),
            (1, Plan::OnDemand),
            (1, Plan::OnDemand),
            (1, Plan::OnDemand),
        ];
        let others = plans.map(|(gpus, plan)| lab.run("green", gpus, |create| create.terms.plan = plan));
        lab.pass(30);
        let lease = lab.run("blue", wanted, plain);
        lab.pass(2);
        assert!(lab.is_active(lease), "{wanted}");
        assert_eq!(
            lab.victims(),
            Vec::from_iter(expected.iter().map(|at| others[*at])),
            "{wanted}"
        );
    }
}

#[test]
fn a_borrower_stops_just_after_its_next_checkpoint_and_resumes() {
    let mut lab = Lab::new(&[2], &[("blue", 2)]);
    let borrower = lab.run("green", 2, saves);
    lab.pass(40);
    lab.save(borrower);
    lab.pass(1);
    let lease = lab.run("blue", 1, plain);
    lab.pass(20);
    assert!(lab.is_active(borrower), "the earlier checkpoint does not count");
    let explained = explain::lease(lab.cluster.state(), lab.lease(lease));
    let deadline = lab.lease(lease).since.plus(Span::seconds(1 + WAIT_S + 1));
    assert_eq!((explained.give_way, explained.earliest), (1, Some(deadline)));
    let now = Timestamp(lab.cluster.now_ms);
    assert_eq!(
        holdfast_scheduler::forecast::start(lab.cluster.state(), now, lease),
        Some(deadline)
    );
    lab.save(borrower);
    lab.pass(2);
    assert!(lab.is_active(lease));
    lab.release(lease);
    lab.pass(2);
    assert!(lab.is_active(borrower) && lab.lease(borrower).placement.as_ref().unwrap().restore.is_some());
}

#[test]
fn leases_wait_side_by_side_and_no_longer_than_the_bound() {
    let mut lab = Lab::new(&[2, 2, 2], &[("blue", 6)]);
    let borrowers = [2; 3].map(|gpus| lab.run("green", gpus, saves));
    lab.pass(30);
    let leases = [4, 1, 1].map(|gpus| lab.submit("blue", gpus, json!({}), plain));
    let backfill = lab.run("green", 1, |create| {
        (create.terms.priority, create.terms.duration) = (200, Span::seconds(5))
    });
    lab.save(borrowers[2]);
    lab.pass(WAIT_S + 2);
    assert_eq!(leases.map(|lease| lab.is_active(lease)), [true; 3]);
    assert_eq!((lab.victims().len(), lab.lease(backfill).epoch), (3, Epoch(0)));
}

#[test]
fn a_warning_is_withdrawn_when_its_lease_leaves_the_queue() {
    let mut lab = Lab::new(&[1], &[("blue", 1)]);
    let borrower = lab.run("green", 1, saves);
    let lease = lab.run("blue", 1, plain);
    let is_warned = |lab: &Lab| lab.cluster.state().reclaim_notice(lab.lease(borrower)).is_some();
    assert!(is_warned(&lab));
    lab.release(lease);
    assert!(!is_warned(&lab));
    lab.pass(2 * WAIT_S);
    assert_eq!(lab.victims(), []);
}

#[test]
fn nothing_is_preempted_for_a_lease_that_would_still_not_fit() {
    let mut lab = Lab::new(&[2, 2], &[("blue", 2), ("green", 2)]);
    for zone in ["a", "b", "a", "b"] {
        lab.run("green", 1, |create| create.request.zones = vec![name(zone)]);
    }
    let lease = lab.run("blue", 2, |create| create.request.single_node = true);
    lab.pass(2 * WAIT_S);
    assert_eq!(
        (lab.cluster.status(lease), lab.victims()),
        (LeaseStatus::Pending, vec![])
    );
}

#[test]
fn a_borrower_that_waits_for_a_lost_node_gives_up_its_other_gpus() {
    [Plan::OnDemand, Plan::Spot]
        .into_iter()
        .for_each(reclaim_after_a_node_loss);
}

fn reclaim_after_a_node_loss(plan: Plan) {
    let mut lab = Lab::new(&[1, 1], &[("blue", 1)]);
    let borrower = lab.run("green", 2, |create| create.terms.plan = plan);
    lab.cluster.wait(30, &mut lab.scheduler);
    lab.cluster.lose(NodeId(2));
    let lease = lab.submit("blue", 1, json!({}), plain);
    lab.cluster.wait(1, &mut lab.scheduler);
    assert!(lab.lease(borrower).placement.as_ref().unwrap().given_up);
    let (epoch, attempt, node, exit) = (Epoch(1), Attempt(1), NodeId(1), Exit::Stopped);
    let stopped = Command::ReportExited {
        lease: borrower,
        epoch,
        attempt,
        node,
        exit,
    };
    lab.cluster.apply(Principal::Node(node), stopped).unwrap();
    lab.pass(1);
    assert!(lab.is_active(lease));
}

#[test]
fn gpus_that_are_reserved_for_later_are_held_and_reclaimed_like_others() {
    let mut lab = Lab::new(&[2], &[("blue", 2)]);
    let (request, now) = (lab.cluster.lease_spec(2, None).request, Timestamp(lab.cluster.now_ms));
    let (from, span) = (now.plus(Span::seconds(5 * 86_400)), Span::seconds(3_600));
    let window = Window {
        from,
        until: from.plus(span),
    };
    let allocations = holdfast_scheduler::calendar::book(lab.cluster.state(), (&request, &[]), window, now).unwrap();
    let (tenant, label) = (name("green"), None);
    let reserve = ReserveDevices {
        tenant,
        label,
        request,
        from,
        span,
        allocations,
    };
    lab.cluster
        .apply(operator(), Command::ReserveDevices(Box::new(reserve)))
        .unwrap();
    let borrower = lab.run("green", 1, saves);
    let lease = lab.run("blue", 2, plain);
    let late = lab.run("green", 1, |create| create.terms.duration = Span::seconds(600));
    lab.pass(WAIT_S + 2);
    assert!(lab.is_active(lease));
    assert_eq!((lab.victims(), lab.lease(late).epoch), (vec![borrower], Epoch(0)));
}

#[test]
fn a_hold_for_another_lease_delays_no_guaranteed_one() {
    let mut lab = Lab::new(&[4, 4], &[("blue", 6), ("green", 2)]);
    for zone in ["a", "b"] {
        lab.run("blue", 1, |create| create.request.zones = vec![name(zone)]);
    }
    lab.run("blue", 4, |create| create.request.single_node = true);
    let leases = ["a", "b"].map(|zone| lab.run("green", 1, |create| create.request.zones = vec![name(zone)]));
    assert_eq!(leases.map(|lease| lab.is_active(lease)), [true; 2]);
}

#[test]
fn an_elastic_borrower_keeps_only_its_share_whether_it_is_reclaimed_or_moves_first() {
    for moves_first in [false, true] {
        let mut lab = Lab::new(&[8], &[("blue", 4), ("green", 2)]);
        let bystander = lab.run("green", 1, plain);
        let elastic = lab.run("green", 1, |create| {
            (create.request.devices_max, create.workload.checkpoints) = (7, true)
        });
        let lease = lab.run("blue", 4, plain);
        if moves_first {
            lab.cluster
                .apply(
                    operator(),
                    Command::MigrateLease {
                        lease: elastic,
                        from: None,
                    },
                )
                .unwrap();
        }
        lab.pass(if moves_first { 2 } else { WAIT_S + 3 });
        assert_eq!(
            [lease, bystander, elastic].map(|lease| lab.is_active(lease)),
            [true; 3],
            "{moves_first}"
        );
    }
}

#[test]
fn a_share_is_of_a_model_that_meets_the_constraints() {
    let mut lab = Lab::new(&[1], &[("blue", 1)]);
    lab.cluster.join(2, "b", 1, "h100");
    let fields = serde_json::from_value(json!({"guarantees": {"h100": 1}})).unwrap();
    let (tenant, quota) = (name("blue"), Quota { devices_max: 10 });
    lab.cluster
        .apply(operator(), Command::SetTenant { tenant, quota }.with_fields(fields))
        .unwrap();
    let lease = lab.submit("blue", 1, json!({"no_borrow": true}), |create| {
        create.request.zones = vec![name("b")]
    });
    lab.pass(1);
    assert!(lab.is_active(lease));
}

#[test]
fn what_a_tenant_borrows_does_not_count_against_its_guarantee() {
    let mut lab = Lab::new(&[8], &[("blue", 4)]);
    let (own, other) = (lab.run("blue", 6, plain), lab.run("green", 2, plain));
    lab.pass(30);
    let lease = lab.run("blue", 2, plain);
    lab.pass(2);
    assert!(lab.is_active(lease) && lab.is_active(own));
    assert_eq!(lab.victims(), [other]);
}

#[test]
fn elastic_leases_and_priorities_start_no_cycle() {
    let mut lab = Lab::new(&[8], &[("blue", 4), ("green", 4)]);
    let preemption = Some(Preemption { run: Span::seconds(30) });
    lab.cluster
        .apply(operator(), Command::SetPreemption { preemption })
        .unwrap();
    let leases = ["green", "blue"].map(|tenant| lab.run(tenant, 4, |create| create.request.devices_max = 8));
    lab.pass(40);
    lab.run("green", 4, |create| create.terms.priority = 200);
    lab.pass(4 * WAIT_S);
    assert_eq!(leases.map(|lease| lab.lease(lease).devices_now()), [4, 4]);
    assert_eq!(lab.victims(), [leases[0]]);
}

#[test]
fn a_lease_that_refuses_to_borrow_waits_beside_idle_gpus() {
    let mut lab = Lab::new(&[8], &[("blue", 2)]);
    let first = lab.run("blue", 2, plain);
    let refusing = lab.submit("blue", 2, json!({"no_borrow": true}), plain);
    let borrower = lab.run("blue", 2, plain);
    assert_eq!(
        lab.cluster.reason(refusing).unwrap(),
        "it does not borrow, and its tenant's guarantee has no room for it"
    );
    lab.release(first);
    lab.pass(2);
    let state = lab.cluster.state();
    assert!(lab.is_active(refusing) && state.borrowed(lab.lease(refusing)).is_empty());
    assert_eq!(state.borrowed(lab.lease(borrower)), [(name("a100"), 2)].into());

    let fields = serde_json::from_value(json!({"no_borrow": true})).unwrap();
    let too_large = Command::CreateLease(Box::new(lab.cluster.lease_spec(3, None))).with_fields(fields);
    let rejection = lab.cluster.apply(operator(), too_large).unwrap_err();
    assert!(
        rejection.to_string().contains("at most 2, the tenant's guarantee"),
        "{rejection}"
    );
}

#[test]
fn the_state_machine_rejects_a_reclaim_without_a_right_and_a_gpu_guaranteed_twice() {
    let mut lab = Lab::new(&[2], &[("blue", 1)]);
    let [guaranteed, borrower, outside] = ["blue", "green", "green"].map(|tenant| lab.run(tenant, 1, plain));
    let reclaim = |lab: &mut Lab, lease, by| {
        let cause = Cause::Reclaimed(Box::new(OutrankedCause { by, cost_device_ms: 0 }));
        let command = Command::DisplaceLease {
            lease,
            epoch: Epoch(1),
            cause,
        };
        lab.cluster
            .apply(Principal::Node(NodeId(1)), command)
            .unwrap_err()
            .to_string()
    };
    assert!(reclaim(&mut lab, borrower, outside).contains("within its guarantee"));
    assert!(lab.guarantee("green", 2).unwrap_err().to_string().contains("at most 1"));
    lab.guarantee("blue", 2).unwrap();
    let entitled = lab.submit("blue", 1, json!({}), plain);
    assert!(reclaim(&mut lab, guaranteed, entitled).contains("only borrowed"));
    lab.guarantee("blue", 0).unwrap();
    assert!(lab.cluster.state().borrowed(lab.lease(borrower)).is_empty());
}

#[test]
fn a_borrower_is_spared_when_the_victim_of_a_later_lease_leaves_enough() {
    let mut lab = Lab::new(&[8, 1], &[("blue", 6)]);
    let (large, small) = (lab.run("green", 8, saves), lab.run("green", 1, saves));
    lab.pass(30);
    let leases = [1, 5].map(|gpus| lab.submit("blue", gpus, json!({}), plain));
    lab.pass(2 * WAIT_S);
    assert!(leases.into_iter().chain([small]).all(|lease| lab.is_active(lease)));
    assert_eq!(lab.victims(), [large]);
}

/// As in KAI Scheduler's issue 1934: one tenant has the whole cluster when another, with the same guarantee, arrives.
#[test]
fn a_late_tenant_reclaims_its_guarantee_and_gets_more_only_as_leases_end() {
    let mut lab = Lab::new(&[4, 4], &[("blue", 2), ("green", 2)]);
    let first = Vec::from_iter((0..8).map(|_| lab.run("blue", 1, plain)));
    lab.pass(30);
    let late = Vec::from_iter((0..4).map(|_| lab.run("green", 1, plain)));
    lab.pass(2 * WAIT_S);
    let active = |lab: &Lab, leases: &[LeaseId]| leases.iter().filter(|lease| lab.is_active(**lease)).count();
    assert_eq!((active(&lab, &first), active(&lab, &late)), (6, 2));
    assert_eq!(lab.victims(), [first[7], first[6]]);
    first[2..].iter().for_each(|lease| lab.release(*lease));
    lab.pass(5);
    assert_eq!((active(&lab, &first), active(&lab, &late)), (2, 4));
}

/// As in Kueue's issue 4028: a GPU is idle, but a borrower has all the cores of its node.
#[test]
fn a_guarantee_of_gpus_reclaims_the_cores_that_they_need() {
    let mut lab = Lab::new(&[2], &[("blue", 1)]);
    let all_cores = |create: &mut CreateLease| create.request.cpu_milli_per_device = 1_000_000;
    let borrower = lab.run("green", 1, all_cores);
    lab.pass(30);
    assert!(lab.is_active(borrower));
    let lease = lab.run("blue", 1, all_cores);
    lab.pass(5);
    assert!(lab.is_active(lease));
    assert_eq!(lab.victims(), [borrower]);
}

/// As in Kueue's issue 6577: five GPUs are lacking, and no one tenant has borrowed that many.
#[test]
fn a_guarantee_is_reclaimed_from_several_tenants_and_leaves_them_theirs() {
    let mut lab = Lab::new(&[5, 5], &[("blue", 5), ("green", 2), ("red", 2)]);
    let leases = Vec::from_iter(
        ["green", "red"]
            .repeat(5)
            .into_iter()
            .map(|tenant| lab.run(tenant, 1, plain)),
    );
    lab.pass(30);
    let lease = lab.run("blue", 5, plain);
    lab.pass(5);
    assert!(lab.is_active(lease));
    let victims = BTreeSet::from_iter(lab.victims());
    assert_eq!((victims.len(), lab.preempted.len()), (5, 5));
    assert!(leases[..4].iter().all(|lease| !victims.contains(lease)));
}

/// Three tenants submit, save and release at random. The test keeps its own account of who is within a guarantee.
#[test]
fn a_request_within_its_guarantee_starts_in_time_and_is_never_preempted() {
    let guarantees = [("blue", 8), ("green", 6), ("red", 0)];
    for seed in 1..=6_u64 {
        let mut lab = Lab::new(&[4, 4, 4, 4], &guarantees);
        let mut random = seed;
        let mut below = |bound: u64| {
            random = random
                .wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(1_442_695_040_888_963_407);
            (random >> 33) % bound
        };
        let (mut live, mut deadlines) = (Vec::<(LeaseId, &str, u32)>::new(), BTreeMap::new());
        for _ in 0..60 {
            let ((tenant, guarantee), gpus) = (guarantees[below(3) as usize], 1 + below(5) as u32);
            let lease = lab.submit(tenant, gpus, json!({}), |create| {
                (create.workload.checkpoints, create.terms.priority) = (below(2) == 0, below(3) as u8);
                create.terms.plan = if below(6) == 0 { Plan::Spot } else { Plan::OnDemand };
            });
            live.push((lease, tenant, gpus));
            let is_billed_on_demand = |lease: LeaseId| lab.lease(lease).requested.terms.plan == Plan::OnDemand;
            let own = live
                .iter()
                .filter(|(lease, of, _)| *of == tenant && is_billed_on_demand(*lease));
            if own.map(|(.., gpus)| gpus).sum::<u32>() <= guarantee && is_billed_on_demand(lease) {
                deadlines.insert(lease, lab.cluster.now_ms + (WAIT_S + 4) * 1_000);
            }
            lab.pass(1 + below(15));
            for (lease, deadline_ms) in &deadlines {
                assert!(
                    lab.cluster.now_ms < *deadline_ms || lab.is_active(*lease),
                    "seed {seed}: {lease} is late"
                );
                assert!(!lab.victims().contains(lease), "seed {seed}: {lease} was preempted");
            }
            while live.len() > 4 + below(6) as usize {
                let (lease, ..) = live.swap_remove(below(live.len() as u64) as usize);
                lab.release(lease);
                deadlines.remove(&lease);
            }
        }
        assert!(!lab.preempted.is_empty(), "seed {seed} tests nothing");
        for (victim, by) in &lab.preempted {
            assert!(
                !lab.preempted.contains(&(*by, *victim)),
                "seed {seed}: {victim} and {by} evict each other"
            );
        }
    }
}
