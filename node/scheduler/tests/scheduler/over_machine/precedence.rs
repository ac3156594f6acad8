//! Fair share, aging, tenant limits and preemption.

use holdfast_proto::billing::Action;
use holdfast_proto::billing::policy::TariffChange;
use holdfast_proto::fields::Fields;
use holdfast_proto::preemption::Preemption;
use holdfast_proto::tenant::{Limit, ModelLimit};

use super::*;

impl Cluster {
    /// A cluster with fair shares, limits and preemption, and a second tenant, green.
    fn with_fair_share(nodes: &[(u32, &str)]) -> Self {
        Self::at_version(nodes, 2)
    }

    /// A cluster at the given cluster version, with a second tenant, green.
    pub(super) fn at_version(nodes: &[(u32, &str)], level: u32) -> Self {
        let mut cluster = Self::new(nodes);
        cluster.support_version(level);
        let quota = Quota { devices_max: 10_000 };
        let green = name("green");
        cluster
            .apply(operator(), Command::SetTenant { tenant: green, quota })
            .unwrap();
        cluster.settle(&mut Scheduler::new());
        assert_eq!(cluster.state().cluster.level, level);
        cluster
    }

    pub(super) fn request_of(&mut self, tenant: &str, devices: u32, plan: Plan) -> LeaseId {
        let mut create = self.lease_spec(devices, None);
        create.tenant = name(tenant);
        create.terms.plan = plan;
        self.create(create)
    }

    /// Reports that a lease's rank on `node` has stopped.
    pub(super) fn stop_on(&mut self, lease: LeaseId, node: NodeId) {
        let found = self.state().leases.get(&lease).unwrap().clone();
        let exited = Command::ReportExited {
            lease,
            epoch: found.epoch,
            attempt: found.placement.as_ref().unwrap().attempt,
            node,
            exit: Exit::Stopped,
        };
        self.apply(Principal::Node(node), exited).unwrap();
    }
}

const NO_LEASES: [LeaseId; 0] = [];

pub(super) fn preempted(proposals: &[Command]) -> Vec<LeaseId> {
    let victim = |command: &Command| match command {
        Command::PreemptLease { lease, .. } => Some(*lease),
        _ => None,
    };
    proposals.iter().filter_map(victim).collect()
}

#[test]
fn heavy_tenant_does_not_starve_a_light_one() {
    let mut cluster = Cluster::with_fair_share(&[(8, "a100")]);
    let mut scheduler = Scheduler::new();
    let flood: Vec<LeaseId> = (0..40).map(|_| cluster.request_of("blue", 1, Plan::OnDemand)).collect();
    cluster.tick(&mut scheduler);
    assert!(
        flood[..8]
            .iter()
            .all(|lease| cluster.status(*lease) == LeaseStatus::Active)
    );
    let light: Vec<LeaseId> = (0..4).map(|_| cluster.request_of("green", 1, Plan::OnDemand)).collect();
    let stamp = Timestamp(cluster.now_ms);
    let queue: Vec<LeaseId> = cluster.state().queue(stamp, 6).iter().map(|lease| lease.id()).collect();
    // Blue has eight devices: green is served until it has as many.
    assert_eq!(queue[..4], light[..], "{queue:?}");
    assert_eq!(queue[4..], flood[8..10], "{queue:?}");
    let position = |tenant: &str, priority| {
        cluster
            .state()
            .queue_before(stamp, &name(tenant), Plan::OnDemand, priority)
    };
    assert_eq!(
        (position("green", 0), position("blue", 0), position("blue", 1)),
        (4, 36, 0)
    );
    (0..70).for_each(|_| cluster.tick(&mut scheduler));
    assert!(light.iter().all(|lease| cluster.status(*lease) == LeaseStatus::Active));
}

#[test]
fn usage_decays_and_an_hour_of_waiting_overrides_fair_share() {
    let mut cluster = Cluster::with_fair_share(&[(2, "a100")]);
    let mut scheduler = Scheduler::new();
    cluster.duration = Span::seconds(3_000);
    let held = cluster.request_of("blue", 2, Plan::OnDemand);
    (0..3).for_each(|_| cluster.tick(&mut scheduler));
    cluster
        .apply(operator(), Command::ReleaseLease { lease: held })
        .unwrap();
    cluster.stop(held);
    cluster.duration = Span::seconds(7_200);
    let running = cluster.request_of("green", 2, Plan::OnDemand);
    cluster.tick(&mut scheduler);
    assert_eq!(cluster.status(running), LeaseStatus::Active);
    let oldest = cluster.request_of("green", 2, Plan::OnDemand);
    cluster.now_ms += 60_000;
    let blue = cluster.request_of("blue", 2, Plan::OnDemand);
    let order = |cluster: &Cluster| -> Vec<LeaseId> {
        let queue = cluster.state().queue(Timestamp(cluster.now_ms), 9);
        queue.iter().map(|lease| lease.id()).collect()
    };
    // Green has the devices now, blue had them for three seconds.
    assert_eq!(order(&cluster), [blue, oldest]);
    cluster.now_ms += 3_600_000 - 60_000;
    assert_eq!(order(&cluster), [oldest, blue]);
    let usage = |cluster: &Cluster| {
        cluster
            .state()
            .usage_of(&name("blue"))
            .decayed(Timestamp(cluster.now_ms))
    };
    let before = usage(&cluster);
    cluster.now_ms += 6 * 3_600_000;
    assert!(
        (before / 2).abs_diff(usage(&cluster)) <= 1,
        "usage has a half-life of six hours"
    );
}

#[test]
fn tenant_limits_are_enforced_and_explained() {
    let mut cluster = Cluster::with_fair_share(&[(8, "a100")]);
    let mut scheduler = Scheduler::new();
    let limits = |devices_max| Command::SetLimits {
        tenant: name("blue"),
        limits: vec![Limit::Model(Box::new(ModelLimit {
            model: name("a100"),
            devices_max,
        }))],
    };
    cluster.apply(operator(), limits(3)).unwrap();
    let first = cluster.request_of("blue", 2, Plan::OnDemand);
    let second = cluster.request_of("blue", 2, Plan::OnDemand);
    cluster.tick(&mut scheduler);
    assert_eq!(cluster.status(first), LeaseStatus::Active);
    assert_eq!(cluster.status(second), LeaseStatus::Pending);
    let reason = cluster.reason(second).unwrap();
    assert_eq!(reason, "the limits of tenant blue leave 1 a100; 2 GPUs requested");
    let explained = explain::lease(cluster.state(), cluster.state().leases.get(&second).unwrap());
    assert_eq!(explained.reason.unwrap().to_string(), reason);
    // A lease blocked by limits gets no backfill hold.
    let other = cluster.request_of("green", 6, Plan::OnDemand);
    cluster.tick(&mut scheduler);
    assert_eq!(cluster.status(other), LeaseStatus::Active);
    cluster.apply(operator(), limits(1)).unwrap();
    cluster.tick(&mut scheduler);
    assert_eq!(
        cluster.status(first),
        LeaseStatus::Active,
        "lowering a limit stops no lease"
    );
    cluster.apply(operator(), limits(u32::MAX)).unwrap();
    cluster
        .apply(operator(), Command::ReleaseLease { lease: other })
        .unwrap();
    (0..3).for_each(|_| cluster.tick(&mut scheduler));
    assert_eq!(cluster.status(second), LeaseStatus::Active);
}

#[test]
fn on_demand_preempts_the_fewest_spot_leases_and_they_resume_later() {
    let mut cluster = Cluster::with_fair_share(&[(4, "a100"), (4, "a100")]);
    let mut scheduler = Scheduler::new();
    cluster.duration = Span::seconds(3_600);
    let spot: Vec<LeaseId> = (0..8).map(|_| cluster.request_of("blue", 1, Plan::Spot)).collect();
    cluster.tick(&mut scheduler);
    let on_demand = cluster.request_of("green", 2, Plan::OnDemand);
    cluster.now_ms += 10_000;
    assert_eq!(
        preempted(&cluster.settle(&mut scheduler)),
        NO_LEASES,
        "spot leases have a minimum runtime"
    );
    cluster.now_ms += 20_000;
    let victims = preempted(&cluster.settle(&mut scheduler));
    assert_eq!(victims.len(), 2, "{victims:?}");
    // No more leases are preempted while these stop, even under a new leader.
    cluster.now_ms += 40_000;
    assert_eq!(preempted(&cluster.settle(&mut scheduler)), NO_LEASES);
    assert_eq!(preempted(&cluster.settle(&mut Scheduler::new())), NO_LEASES);
    for lease in &victims {
        assert_eq!(cluster.status(*lease), LeaseStatus::Migrating);
        cluster.stop(*lease);
        cluster.settle(&mut scheduler);
    }
    assert_eq!(cluster.status(on_demand), LeaseStatus::Placed);
    assert!(
        victims
            .iter()
            .all(|lease| cluster.status(*lease) == LeaseStatus::Migrating)
    );
    cluster.start(on_demand);
    // A spot lease preempts nothing.
    let more = cluster.request_of("blue", 8, Plan::Spot);
    cluster.now_ms += 60_000;
    assert_eq!(preempted(&cluster.settle(&mut scheduler)), NO_LEASES);
    cluster
        .apply(operator(), Command::ReleaseLease { lease: more })
        .unwrap();
    cluster
        .apply(operator(), Command::ReleaseLease { lease: on_demand })
        .unwrap();
    cluster.stop(on_demand);
    cluster.settle(&mut scheduler);
    assert!(
        victims
            .iter()
            .all(|lease| cluster.status(*lease) == LeaseStatus::Placed)
    );
    assert!(
        spot.iter()
            .all(|lease| cluster.state().leases.get(lease).unwrap().failed_attempts == 0)
    );
}

#[test]
fn an_unbilled_lease_neither_preempts_spot_nor_raises_its_price() {
    for (unbilled, victims, spot_micros) in [(None, 1, 2_000_000), (Some(true), 0, 1_200_000)] {
        let (mut cluster, mut scheduler) = (Cluster::at_version(&[(4, "a100")], LEVEL_MAX), Scheduler::new());
        cluster.duration = Span::seconds(3_600);
        cluster.request_of("blue", 2, Plan::Spot);
        for _ in 0..2 {
            cluster.tick(&mut scheduler);
            let mut fields = Fields::default();
            fields.unbilled = unbilled;
            let create = Command::CreateLease(Box::new(cluster.lease_spec(2, None)));
            cluster.apply(operator(), create.with_fields(fields)).unwrap();
        }
        let state = cluster.state();
        let mut change = TariffChange {
            tariff: Tariff::clone(state.tariffs.get(&state.cluster.tariff).unwrap()),
            policy: state.current_policy().clone(),
            effective: None,
        };
        change.tariff.version += 1;
        change.policy.spot_floating = true;
        let floating = Action::SetTariff(Box::new(change));
        cluster.apply(operator(), floating.into()).unwrap();
        cluster.now_ms += 60_000;
        let commands = cluster.settle(&mut scheduler);
        assert_eq!(preempted(&commands).len(), victims);
        let announced = Action::AnnounceSpot {
            model: name("a100"),
            micros: spot_micros,
        };
        assert!(commands.contains(&announced.into()), "{commands:?}");
    }
}

#[test]
fn lease_behind_a_blocked_one_can_preempt_spot() {
    let mut cluster = Cluster::with_fair_share(&[(4, "a100"), (2, "h100")]);
    let mut scheduler = Scheduler::new();
    cluster.duration = Span::seconds(3_600);
    let request = |cluster: &mut Cluster, model: &str, devices, plan| {
        let mut create = cluster.lease_spec(devices, None);
        create.request.models = vec![name(model)];
        create.terms.plan = plan;
        cluster.create(create)
    };
    let spot = request(&mut cluster, "a100", 4, Plan::Spot);
    request(&mut cluster, "h100", 2, Plan::OnDemand);
    cluster.tick(&mut scheduler);
    let first = request(&mut cluster, "h100", 1, Plan::OnDemand);
    let second = request(&mut cluster, "a100", 1, Plan::OnDemand);
    cluster.now_ms += 31_000;
    assert_eq!(preempted(&cluster.settle(&mut scheduler)), [spot]);
    cluster.stop(spot);
    cluster.settle(&mut scheduler);
    assert_eq!(cluster.status(first), LeaseStatus::Pending);
    assert_eq!(cluster.status(second), LeaseStatus::Placed);
}

#[test]
fn preempted_spot_gang_does_not_retake_its_devices() {
    let mut cluster = Cluster::with_fair_share(&[(4, "a100"), (4, "a100")]);
    let mut scheduler = Scheduler::new();
    cluster.duration = Span::seconds(3_600);
    let gang = cluster.request_of("blue", 8, Plan::Spot);
    cluster.tick(&mut scheduler);
    cluster.now_ms += 31_000;
    let on_demand = cluster.request_of("green", 6, Plan::OnDemand);
    assert_eq!(preempted(&cluster.settle(&mut scheduler)), [gang]);
    for at in 0..100 {
        cluster.now_ms += 1_000;
        let proposals = cluster.settle(&mut scheduler);
        assert_eq!(preempted(&proposals), NO_LEASES);
        match at {
            30 => cluster.stop_on(gang, NodeId(1)),
            60 => cluster.stop_on(gang, NodeId(2)),
            _ => {}
        }
        let placed = cluster.status(on_demand) == LeaseStatus::Placed;
        assert_eq!(placed, at > 60, "second {at}: {:?}", cluster.reason(on_demand));
    }
    assert_eq!(cluster.status(gang), LeaseStatus::Migrating);
}

/// Returns each displaced lease with the lease that displaced it.
fn displaced(proposals: &[Command]) -> Vec<(LeaseId, Option<LeaseId>)> {
    let victim = |command: &Command| match command {
        Command::DisplaceLease { lease, cause, .. } => Some((*lease, cause.by())),
        _ => None,
    };
    proposals.iter().filter_map(victim).collect()
}

/// Only as many leases as necessary are preempted, and they never preempt in return.
#[test]
fn priority_preemption_is_minimal_and_never_reversed() {
    let mut cluster = Cluster::at_version(&[(4, "a100"), (4, "a100")], 5);
    let mut scheduler = Scheduler::new();
    cluster.duration = Span::seconds(36_000);
    let request = |cluster: &mut Cluster, devices, priority| {
        let mut create = cluster.lease_spec(devices, None);
        create.terms.priority = priority;
        cluster.create(create)
    };
    let low: Vec<LeaseId> = (0..8).map(|_| request(&mut cluster, 1, 10)).collect();
    cluster.tick(&mut scheduler);
    let high = request(&mut cluster, 2, 20);
    cluster.now_ms += 3_600_000;
    assert_eq!(displaced(&cluster.settle(&mut scheduler)), [], "preemption is disabled");
    let explained =
        |cluster: &Cluster, lease| explain::lease(cluster.state(), cluster.state().leases.get(&lease).unwrap());
    // `give_way` is the number of leases that it would preempt.
    assert_eq!(explained(&cluster, high).give_way, 0);

    let run = Span::seconds(7_200);
    let preemption = Some(Preemption { run });
    cluster
        .apply(operator(), Command::SetPreemption { preemption })
        .unwrap();
    cluster.now_ms += 1_000;
    assert_eq!(
        displaced(&cluster.settle(&mut scheduler)),
        [],
        "leases have a minimum runtime"
    );
    cluster.now_ms += 3_600_000;
    let time = Timestamp(cluster.now_ms);
    cluster.apply(operator(), Command::SetTime { time }).unwrap();
    assert_eq!(explained(&cluster, high).give_way, 2);
    let equal = request(&mut cluster, 1, 10);
    let victims = displaced(&cluster.settle(&mut scheduler));
    assert_eq!(victims.len(), 2, "{victims:?}");
    assert!(
        victims
            .iter()
            .all(|(lease, by)| low.contains(lease) && *by == Some(high))
    );
    // No more leases are preempted while these stop, even under a new leader.
    cluster.now_ms += 2_000;
    assert_eq!(displaced(&cluster.settle(&mut scheduler)), []);
    assert_eq!(displaced(&cluster.settle(&mut Scheduler::new())), []);
    cluster.stop(victims[0].0);
    cluster.settle(&mut scheduler);
    // The freed GPU is held for the preempting lease, however long the other victim takes to stop.
    cluster.now_ms += 600_000;
    cluster.settle(&mut scheduler);
    assert_eq!(cluster.status(victims[0].0), LeaseStatus::Migrating);
    cluster.stop(victims[1].0);
    cluster.settle(&mut scheduler);
    assert_eq!(cluster.status(high), LeaseStatus::Placed);
    cluster.start(high);

    // Neither the victims nor leases of equal priority preempt anything, however long they wait.
    for _ in 0..50 {
        cluster.now_ms += 3_600_000 / 10;
        assert_eq!(displaced(&cluster.settle(&mut scheduler)), []);
    }
    cluster
        .apply(operator(), Command::ReleaseLease { lease: high })
        .unwrap();
    cluster.stop(high);
    cluster.settle(&mut scheduler);
    assert!(
        victims
            .iter()
            .all(|(lease, _)| cluster.status(*lease) == LeaseStatus::Placed)
    );
    assert_eq!(cluster.status(equal), LeaseStatus::Pending);
}
