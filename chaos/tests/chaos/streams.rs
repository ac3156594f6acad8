//! The event stream through leaders that die and logs that are cut, on production nodes in this process.

use holdfast_chaos::streams::{Options, run};

#[test]
fn every_subscriber_is_given_every_event_once_while_leaders_die_and_logs_are_compacted() {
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
    assert!(outcome.connections > 10, "nobody had to come back");
}
