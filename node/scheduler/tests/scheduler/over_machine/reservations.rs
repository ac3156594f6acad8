//! Reservations start on time under load, are backfilled until then, and move when their devices fail.

use holdfast_proto::condition::Claim;
use holdfast_proto::device::Grade;
use holdfast_proto::id::ReservationId;
use holdfast_proto::reservation::{ReserveDevices, Window};
use holdfast_proto::telemetry::HealthEdge;
use holdfast_scheduler::calendar::book;
use holdfast_scheduler::forecast;
use holdfast_storage::machine::invariant;

use super::*;

impl Cluster {
    /// Reserves devices for blue, `from_s` seconds from now.
    pub(super) fn reserve(&mut self, devices: u32, from_s: u64, length_s: u64) -> Result<ReservationId, Rejection> {
        let (now, span) = (Timestamp(self.now_ms), Span::seconds(length_s));
        let from = now.plus(Span::seconds(from_s));
        let mut request = self.lease_spec(devices, None).request;
        request.same_model = false;
        let until = from.plus(span);
        let planned = book(self.state(), (&request, &[]), Window { from, until }, now);
        let reserve = ReserveDevices {
            tenant: name("blue"),
            label: None,
            request,
            from,
            span,
            allocations: planned.expect("there is room"),
        };
        self.apply(operator(), Command::ReserveDevices(Box::new(reserve)))?;
        Ok(ReservationId(self.index))
    }

    pub(super) fn claim(&mut self, reservation: ReservationId, devices: u32) -> LeaseId {
        let create = CreateLeaseWith {
            lease: self.lease_spec(devices, None),
            conditions: vec![Condition::Claim(Box::new(Claim { reservation }))],
        };
        self.apply(operator(), Command::CreateLeaseWith(Box::new(create)))
            .unwrap();
        LeaseId::from_index(self.index)
    }

    /// Whether any of a reservation's devices is allocated.
    fn is_used(&self, reservation: ReservationId) -> bool {
        let allocations = &self.state().reservations.get(&reservation).unwrap().made.allocations;
        let mut devices = allocations.iter().flat_map(|allocation| &allocation.devices);
        devices.any(|device| !self.state().holders(*device).is_empty())
    }
}

#[test]
fn reservation_is_backfilled_and_starts_on_time() {
    let mut cluster = Cluster::at_version(&[(4, "a100"), (4, "a100")], 4);
    let mut scheduler = Scheduler::new();
    let reservation = cluster.reserve(4, 1_800, 600).unwrap();
    cluster.duration = Span::seconds(3_600);
    let claimant = cluster.claim(reservation, 4);
    let lengths = [40, 300, 2_000, 9_000];
    let mut used = 0;
    for step in 0..89 {
        cluster.now_ms += 19_000;
        cluster.duration = Span::seconds(lengths[step % 4]);
        let plan = if step % 7 == 0 { Plan::Spot } else { Plan::OnDemand };
        cluster.request_of("green", 1 + step as u32 % 3, plan);
        cluster.tick(&mut scheduler);
        used += u32::from(cluster.is_used(reservation));
        assert_eq!(cluster.status(claimant), LeaseStatus::Pending);
        assert_eq!(invariant::check(cluster.state()), []);
    }
    assert!(used > 40, "its devices were backfilled in only {used} of 89 samples");
    let reason = cluster.reason(claimant).unwrap();
    assert!(reason.contains(&format!("{reservation} starts at")), "{reason}");
    cluster.now_ms += 19_000;
    cluster.tick(&mut scheduler);
    assert_eq!(
        cluster.status(claimant),
        LeaseStatus::Active,
        "{:?}",
        cluster.reason(claimant)
    );
    let placement = cluster.state().leases.get(&claimant).unwrap().placement.clone();
    assert_eq!(placement.unwrap().micros_per_hour, 0, "the reservation pays");
    // The lease and the reservation both end with the window.
    cluster.now_ms += 600_000;
    (0..3).for_each(|_| cluster.tick(&mut scheduler));
    assert_eq!(cluster.status(claimant), LeaseStatus::Ended(EndReason::Expired));
    assert!(cluster.state().reservations.is_empty());
}

#[test]
fn forecast_uses_the_start_and_end_of_a_reservation() {
    let mut cluster = Cluster::at_version(&[(4, "a100")], 4);
    let now = Timestamp(cluster.now_ms);
    let reservation = cluster.reserve(4, 600, 600).unwrap();
    cluster.duration = Span::seconds(3_600);
    let waiting = cluster.request(1, None);
    // The two claims do not fit at the same time.
    let claims = [3, 2].map(|devices| cluster.claim(reservation, devices));
    let starts = forecast::starts(cluster.state(), Timestamp(cluster.now_ms));
    let at = |seconds| Some(now.plus(Span::seconds(seconds)));
    let starts = [waiting, claims[0], claims[1]].map(|lease| starts.get(&lease).copied());
    assert_eq!(starts, [at(1_200), at(600), None]);
}

#[test]
fn overlapping_reservation_is_rejected_with_alternatives() {
    let mut cluster = Cluster::at_version(&[(4, "a100"), (4, "a100")], 4);
    cluster.reserve(6, 600, 600).unwrap();
    let now = Timestamp(cluster.now_ms);
    let window = |from_s, until_s| Window {
        from: now.plus(Span::seconds(from_s)),
        until: now.plus(Span::seconds(until_s)),
    };
    let request = cluster.lease_spec(4, None).request;
    let alternatives = book(cluster.state(), (&request, &[]), window(1_199, 1_300), now).unwrap_err();
    assert_eq!(
        (alternatives.devices, alternatives.from),
        (2, Some(window(1_200, 0).from))
    );
    assert!(book(cluster.state(), (&request, &[]), window(1_200, 1_300), now).is_ok());
    assert!(book(cluster.state(), (&request, &[]), window(0, 600), now).is_ok());
}

#[test]
fn failed_reserved_devices_are_replaced_and_the_gap_is_not_billed() {
    let mut cluster = Cluster::at_version(&[(2, "a100"), (2, "a100")], 4);
    let mut scheduler = Scheduler::new();
    let reservation = cluster.reserve(2, 0, 7_200).unwrap();
    let devices = |cluster: &Cluster| {
        let reserved = cluster.state().reservations.get(&reservation).unwrap();
        let allocations = reserved.made.allocations.clone();
        allocations
            .into_iter()
            .flat_map(|allocation| allocation.devices)
            .collect::<Vec<_>>()
    };
    let set_health = |cluster: &mut Cluster, device: DeviceId, grade| {
        let node = cluster.state().devices.get(&device).unwrap().node;
        let reason = "ECC".to_owned();
        let edge = HealthEdge {
            device,
            grade,
            xid: None,
            reason,
        };
        cluster.apply(operator(), Command::GradeDevice { node, edge }).unwrap();
    };
    let first = devices(&cluster);
    cluster.now_ms += 1_800_000;
    set_health(&mut cluster, first[0], Grade::Quarantined);
    cluster.settle(&mut scheduler);
    let second = devices(&cluster);
    assert!(second.len() == 2 && !second.contains(&first[0]), "{second:?}");
    for device in &second {
        set_health(&mut cluster, *device, Grade::Quarantined);
    }
    cluster.now_ms += 1_000;
    cluster.settle(&mut scheduler);
    assert_eq!(devices(&cluster), []);
    cluster.now_ms += 1_800_000;
    set_health(&mut cluster, first[0], Grade::Healthy);
    set_health(&mut cluster, second[0], Grade::Healthy);
    cluster.settle(&mut scheduler);
    assert_eq!(devices(&cluster).len(), 2);
    let billed = cluster
        .state()
        .reservations
        .get(&reservation)
        .unwrap()
        .served_time(Timestamp(cluster.now_ms));
    assert_eq!(billed, Span(1_801_000));
}

#[test]
fn lease_blocked_by_a_reservation_gets_a_reason_and_start_time() {
    let mut cluster = Cluster::at_version(&[(4, "a100")], 4);
    cluster.reserve(3, 1_800, 600).unwrap();
    let ends = Timestamp(cluster.now_ms).plus(Span::seconds(2_400));
    cluster.duration = Span::seconds(3_600);
    let waiting = cluster.request_of("green", 2, Plan::OnDemand);
    cluster.tick(&mut Scheduler::new());
    let expected = "busy: 1 of 4 GPUs free, 2 requested; 3 reserved during the requested duration";
    assert_eq!(cluster.reason(waiting).unwrap(), expected);
    let explained = explain::lease(cluster.state(), cluster.state().leases.get(&waiting).unwrap());
    assert_eq!(explained.earliest, Some(ends));
}
