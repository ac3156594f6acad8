//! Leases that use a commitment by default, beside those that name it.

use holdfast_proto::billing::month::STANDARD_MONTH;
use holdfast_proto::fields::Fields;
use holdfast_proto::id::ReservationId;
use holdfast_proto::reservation::{ReserveDevices, Window};
use holdfast_scheduler::calendar::book;
use holdfast_storage::machine::invariant;

use super::*;

/// A cluster whose tenant blue has a commitment, and its scheduler.
struct Committed {
    cluster: Cluster,
    scheduler: Scheduler,
    id: ReservationId,
}

impl Committed {
    fn new(nodes: &[(u32, &str)], devices: u32) -> Self {
        let mut cluster = Cluster::at_version(nodes, LEVEL_MAX);
        cluster.duration = Span::seconds(3_600);
        let (from, request) = (Timestamp(cluster.now_ms), cluster.lease_spec(devices, None).request);
        let until = from.plus(STANDARD_MONTH);
        let reserve = ReserveDevices {
            tenant: name("blue"),
            label: None,
            allocations: book(cluster.state(), (&request, &[]), Window { from, until }, from).unwrap(),
            request,
            from,
            span: STANDARD_MONTH,
        };
        let mut fields = Fields::default();
        fields.months = Some(1);
        let command = Command::ReserveDevices(Box::new(reserve)).with_fields(fields);
        cluster.apply(operator(), command).unwrap();
        let (id, scheduler) = (ReservationId(cluster.index), Scheduler::new());
        Self { cluster, scheduler, id }
    }

    fn run(&mut self, seconds: u32) {
        for _ in 0..seconds {
            let is_preempted = |lease: &&std::sync::Arc<holdfast_storage::machine::state::Lease>| {
                lease
                    .placement
                    .as_ref()
                    .is_some_and(|placed| placed.given_up && placed.members.iter().any(|member| member.may_run()))
            };
            let preempted = Vec::from_iter(
                self.cluster
                    .state()
                    .live_leases()
                    .filter(is_preempted)
                    .map(|lease| lease.id()),
            );
            preempted.into_iter().for_each(|lease| self.cluster.stop(lease));
            self.cluster.tick(&mut self.scheduler);
            assert_eq!(invariant::check(self.cluster.state()), []);
        }
    }

    fn start(&mut self, devices: u32) -> LeaseId {
        let lease = self.cluster.request(devices, None);
        self.run(2);
        lease
    }

    fn release(&mut self, lease: LeaseId) {
        self.cluster.apply(operator(), Command::ReleaseLease { lease }).unwrap();
        self.run(4);
    }

    /// Returns a lease's epoch and its rate in whole units, if it runs.
    fn runs(&self, lease: LeaseId) -> Option<(u32, u64)> {
        let lease = self
            .cluster
            .state()
            .leases
            .get(&lease)
            .filter(|lease| lease.status == LeaseStatus::Active)?;
        Some((lease.epoch.0, lease.placement.as_ref()?.micros_per_hour / 1_000_000))
    }
}

#[test]
fn guests_keep_running_where_other_gpus_are_free_and_only_as_many_pay_as_must() {
    let mut blue = Committed::new(&[(8, "a100")], 4);
    let guests = [1, 1, 1, 1].map(|devices| blue.start(devices));
    let named = blue.cluster.claim(blue.id, 2);
    blue.run(1);
    assert_eq!(blue.runs(named), Some((1, 0)));
    assert_eq!(
        guests.map(|lease| blue.runs(lease).unwrap()),
        [(1, 0), (1, 0), (1, 2), (1, 2)]
    );
    blue.release(named);
    assert_eq!(guests.map(|lease| blue.runs(lease).unwrap()), [(1, 0); 4]);
}

#[test]
fn a_commitment_that_fills_its_node_moves_to_another_and_back() {
    let mut blue = Committed::new(&[(2, "a100"), (2, "a100")], 2);
    let guest = blue.start(2);
    let named = blue.cluster.claim(blue.id, 1);
    blue.run(1);
    assert_eq!([blue.runs(named), blue.runs(guest)], [Some((1, 0)), Some((1, 4))]);
    blue.release(named);
    assert_eq!(blue.runs(guest), Some((1, 0)));
}

#[test]
fn guests_on_a_full_node_get_their_commitment_back_together() {
    let mut blue = Committed::new(&[(2, "a100"), (2, "a100")], 2);
    let guests = [1, 1].map(|devices| blue.start(devices));
    let named = blue.cluster.claim(blue.id, 1);
    blue.run(1);
    assert_eq!(guests.map(|lease| blue.runs(lease)), [Some((1, 2)); 2]);
    blue.release(named);
    assert_eq!(guests.map(|lease| blue.runs(lease)), [Some((1, 0)); 2]);
}

#[test]
fn on_a_full_cluster_the_newest_guests_are_preempted_together_and_resume() {
    let mut blue = Committed::new(&[(4, "a100")], 4);
    let guests = [1, 1, 1, 1].map(|devices| blue.start(devices));
    let named = [1, 1].map(|devices| blue.cluster.claim(blue.id, devices));
    blue.run(2);
    assert_eq!(named.map(|lease| blue.runs(lease)), [Some((1, 0)); 2]);
    assert_eq!(
        guests.map(|lease| blue.runs(lease)),
        [Some((1, 0)), Some((1, 0)), None, None]
    );
    named.into_iter().for_each(|lease| blue.release(lease));
    assert_eq!(
        guests.map(|lease| blue.runs(lease).unwrap()),
        [(1, 0), (1, 0), (2, 0), (2, 0)]
    );
}

#[test]
fn a_lease_that_waited_or_overflowed_gets_the_commitment_once_it_is_idle() {
    for nodes in [&[(2, "a100")][..], &[(4, "a100")], &[(2, "a100"), (2, "a100")]] {
        let mut blue = Committed::new(nodes, 2);
        let (first, second) = (blue.start(2), blue.start(2));
        assert!(blue.runs(second).is_none_or(|(_, rate)| rate == 4));
        blue.release(first);
        assert_eq!(blue.runs(second), Some((1, 0)), "{nodes:?}");
    }
}

#[test]
fn a_guest_that_does_not_fit_the_commitments_shape_starts_on_demand() {
    let mut blue = Committed::new(&[(2, "a100"), (2, "a100"), (4, "h100")], 4);
    let mut create = blue.cluster.lease_spec(4, None);
    create.request.single_node = true;
    let lease = blue.cluster.create(create);
    blue.run(2);
    assert_eq!(blue.runs(lease), Some((1, 16)));
}

#[test]
fn a_guest_fails_over_although_its_commitment_cannot_move() {
    let mut blue = Committed::new(&[(1, "h100"), (4, "a100")], 4);
    let guest = blue.start(1);
    blue.cluster.lose(NodeId(2));
    blue.run(3);
    assert_eq!(blue.runs(guest), Some((2, 4)));
}

#[test]
fn a_guest_does_not_keep_a_commitment_on_a_cordoned_node() {
    let mut blue = Committed::new(&[(2, "a100"), (2, "a100")], 2);
    let guest = blue.start(1);
    let (node, reason) = (NodeId(blue.cluster.nodes_of(guest)[0]), String::new());
    blue.cluster
        .apply(
            operator(),
            Command::CordonNode {
                node,
                cordoned: true,
                reason,
            },
        )
        .unwrap();
    let named = blue.cluster.claim(blue.id, 1);
    blue.run(2);
    assert_eq!([blue.runs(named), blue.runs(guest)], [Some((1, 0)), Some((1, 2))]);
}

/// Whatever runs by default, a lease that names the commitment starts within two steps if the other named ones leave room.
#[test]
fn a_named_lease_never_waits_for_guests() {
    for seed in 0..40_u64 {
        let nodes = [
            &[(8, "a100")][..],
            &[(4, "a100")],
            &[(4, "a100"), (4, "a100")],
            &[(2, "a100"), (2, "a100"), (2, "a100")],
        ];
        let (mut blue, mut bits) = (Committed::new(nodes[seed as usize % 4], 4), seed);
        let mut below = |bound: u64| {
            bits = bits
                .wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(1_442_695_040_888_963_407);
            (bits >> 33) % bound
        };
        let mut live: Vec<(LeaseId, u32)> = Vec::new();
        for _ in 0..24 {
            let (devices, named) = (1 + below(2) as u32, live.iter().map(|(_, named)| named).sum::<u32>());
            match below(5) {
                0 if !live.is_empty() => blue.release(live.remove(below(live.len() as u64) as usize).0),
                1 if named + devices <= 4 => {
                    live.push((blue.cluster.claim(blue.id, devices), devices));
                    blue.run(2);
                    assert_eq!(blue.runs(live[live.len() - 1].0), Some((1, 0)), "seed {seed}");
                }
                2 => live.push((blue.cluster.request_of("green", devices, Plan::OnDemand), 0)),
                _ => live.push((blue.start(devices), 0)),
            }
        }
    }
}
