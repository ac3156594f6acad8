//! Start time estimates for waiting leases.

use holdfast_scheduler::forecast;

use super::*;

#[test]
fn leases_start_by_their_forecast_time() {
    let mut cluster = Cluster::at_version(&[(8, "a100")], 2);
    let mut scheduler = Scheduler::new();
    let running = cluster.request(8, None);
    cluster.tick(&mut scheduler);
    let waiting = [8, 4, 4, 8].map(|devices| cluster.request(devices, None));
    cluster.settle(&mut scheduler);

    let expiry = cluster.state().leases.get(&running).unwrap().expires.unwrap();
    let starts = forecast::starts(cluster.state(), Timestamp(cluster.now_ms));
    let duration = cluster.duration.0;
    let after = |leases: u64| Timestamp(expiry.0 + leases * duration);
    assert_eq!(
        starts.into_values().collect::<Vec<_>>(),
        [after(0), after(1), after(1), after(2)]
    );

    // Confirming a stop takes one second, and starting the next lease another.
    for (leases, lease) in (0..).zip([&waiting[..1], &waiting[1..3], &waiting[3..]]) {
        while cluster.now_ms < after(leases).0 + 2_000 * (leases + 1) {
            cluster.tick(&mut scheduler);
        }
        assert!(
            lease.iter().all(|lease| cluster.status(*lease) == LeaseStatus::Active),
            "{leases}"
        );
    }
}

#[test]
fn no_forecast_for_a_lease_that_cannot_fit_after_others_end() {
    let mut cluster = Cluster::at_version(&[(8, "a100"), (8, "a100")], 2);
    let mut scheduler = Scheduler::new();
    cluster.request(16, None);
    cluster.tick(&mut scheduler);
    let (large, small) = (cluster.request(16, None), cluster.request(4, None));
    let cordon = Command::CordonNode {
        node: NodeId(2),
        cordoned: true,
        reason: "fan".to_owned(),
    };
    cluster.apply(operator(), cordon).unwrap();
    let starts = forecast::starts(cluster.state(), Timestamp(cluster.now_ms));
    assert!(
        !starts.contains_key(&large) && starts.contains_key(&small),
        "{starts:?}"
    );
}

#[test]
fn an_explanation_gives_no_start_time_that_ignores_the_queue() {
    let mut cluster = Cluster::at_version(&[(8, "a100"), (8, "a100")], 2);
    let mut scheduler = Scheduler::new();
    let running = cluster.request(16, None);
    cluster.tick(&mut scheduler);
    let waiting: Vec<_> = (0..300).map(|_| cluster.request(16, None)).collect();
    let state = cluster.state();
    let expiry = state.leases.get(&running).unwrap().expires.unwrap();
    let lease = |position: usize| state.leases.get(&waiting[position]).unwrap();
    let explained = |position: usize| {
        let explained = explain::lease(state, lease(position));
        (explained.before, explained.earliest)
    };
    assert_eq!(explained(0), (0, Some(expiry)));
    assert_eq!(explained(3), (3, Some(Timestamp(expiry.0 + 3 * cluster.duration.0))));
    assert_eq!(explained(299), (299, None));

    let (requested, precedence) = (&lease(0).requested, lease(0).precedence());
    let planned = explain::new_lease(
        state,
        &requested.tenant,
        &requested.request,
        &[],
        precedence,
        cluster.duration,
    );
    assert_eq!((planned.before, planned.earliest), (300, None));
}
