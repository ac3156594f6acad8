//! A short run of the event stream stress test.

use holdfast_chaos::streams::{Options, run};

#[test]
fn events_are_delivered_exactly_once_across_leader_kills_and_compactions() {
    let outcome = run(Options {
        subscribers: 10,
        events: 20_000,
        leader_changes: 3,
        compactions: 2,
    });
    let outcome = outcome.unwrap_or_else(|error| panic!("{error}"));
    println!("{outcome:?}");
    assert_eq!(outcome.violations, Vec::<String>::new());
    assert_eq!((outcome.leader_changes, outcome.deliveries), (3, 10 * outcome.events));
    assert!(outcome.connections > 10, "no subscriber reconnected");
}
