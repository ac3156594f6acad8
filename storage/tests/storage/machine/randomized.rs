//! Seeded random sequences of valid and invalid commands on a five-node cluster.
//!
//! The invariants are checked after every entry. An independent checker verifies the main safety properties from the
//! event stream alone: no attempt starts while an earlier one may run, no device is allocated twice, and no lease is
//! charged after it ends. Finally, log replay, event folding and an encoding round trip must each reproduce the state.

use std::collections::BTreeMap;

use holdfast_storage::machine::{LEVEL_MAX, Machine, State, invariant};

use super::billing::audit;
use super::random::Generator;
use super::words::Words;
use super::world::World;

/// Default number of seeds; override with `MACHINE_SEEDS=N`.
const SEEDS: u64 = 20;
const ENTRIES: usize = 600;

fn apply_line(world: &mut World, text: &str) -> bool {
    let words = Words::parse(text).unwrap();
    let envelope = world.envelope(&words).unwrap_or_else(|error| panic!("{text}: {error}"));
    world.apply(&envelope).outcome.is_ok()
}

fn run_history(seed: u64, billing: bool, event_counts: &mut BTreeMap<&'static str, u64>) {
    let mut generator = Generator::new(seed).with_billing(billing);
    let mut world = World::default();
    for text in super::random::cluster() {
        assert!(apply_line(&mut world, &text), "{text}");
    }
    // Half of the billing runs upgrade to the latest cluster version, at the start or midway.
    let upgrade = (billing && seed % 2 == 1).then_some(if seed % 4 == 1 { 0 } else { ENTRIES / 2 });
    // `level` is the cluster version. The setup ends at 7, and 13 adds billing.
    for level in (8..=13).filter(|_| billing) {
        assert!(apply_line(&mut world, &format!("raise-machine-level level={level}")));
    }
    let mut checker = super::stream_checker::StreamChecker::default();
    let mut checked = 0;
    let mut history = Vec::new();
    for entry in 0..ENTRIES {
        for level in (14..=LEVEL_MAX).filter(|_| upgrade == Some(entry)) {
            assert!(apply_line(&mut world, &format!("raise-machine-level level={level}")));
        }
        let text = generator.line(&world);
        apply_line(&mut world, &text);
        history.push(text);
        let checked_before = std::mem::replace(&mut checked, world.records.len());
        for record in &world.records[checked_before..] {
            *event_counts.entry(record.event.name()).or_default() += 1;
            if let Err(violation) = checker.observe(record) {
                panic!("seed {seed}, entry {entry}: {violation}\n{}", history.join("\n"));
            }
        }
        if entry % 50 == 0 {
            let restored = world.machine.state().restored();
            let broken = invariant::check(&restored);
            assert!(
                broken.is_empty(),
                "seed {seed}, restored after entry {entry}: {broken:?}"
            );
            assert_eq!(audit(&restored), Ok(()), "seed {seed}, restored after entry {entry}");
            assert_eq!(State::decode(&restored.encode()).unwrap(), restored);
        }
        let broken = invariant::check(world.machine.state());
        assert!(
            broken.is_empty(),
            "seed {seed}, entry {entry}: {broken:?}\n{}",
            history.join("\n")
        );
    }
    let state = world.machine.state();
    assert_eq!(audit(state), Ok(()), "seed {seed}");
    let mut replayed = Machine::default();
    world
        .log
        .iter()
        .for_each(|(index, envelope)| drop(replayed.apply(*index, envelope)));
    assert_eq!(replayed.state(), state, "seed {seed}: replay");
    let mut folded = State::default();
    world.records.iter().for_each(|record| folded.fold(record));
    assert_eq!(folded.hash(), state.hash(), "seed {seed}: fold of the public stream");
    let decoded = State::decode(&state.encode()).unwrap();
    assert!(
        decoded == *state && decoded.hash() == state.hash(),
        "seed {seed}: encode and decode"
    );
    assert_eq!(
        decoded.encode(),
        state.encode(),
        "seed {seed}: encoding must be deterministic"
    );
}

#[test]
fn random_histories_keep_every_invariant_and_replay_to_the_same_state() {
    let mut event_counts = BTreeMap::new();
    let seeds = std::env::var("MACHINE_SEEDS").ok().and_then(|text| text.parse().ok());
    for seed in 0..seeds.unwrap_or(SEEDS) {
        run_history(seed, false, &mut event_counts);
    }
    // Guard against a generator that never reaches the difficult transitions.
    for (event, minimum) in [
        ("lease-activated", 150),
        ("lease-migrating", 60),
        ("lease-thawed", 30),
        ("attempt-ended", 60),
        ("lease-charged", 150),
        ("lease-ended", 150),
        ("checkpoint-committed", 15),
        ("node-lost", 60),
        ("node-returned", 60),
    ] {
        let count = event_counts.get(event).copied().unwrap_or(0);
        assert!(
            count >= minimum,
            "{event}: {count} of at least {minimum}; all: {event_counts:?}"
        );
    }
}

#[test]
fn random_histories_with_billing_keep_the_ledger_consistent() {
    let mut event_counts = BTreeMap::new();
    let seeds = std::env::var("MACHINE_SEEDS").ok().and_then(|text| text.parse().ok());
    for seed in 0..seeds.unwrap_or(2 * SEEDS) {
        run_history(seed, true, &mut event_counts);
    }
    for event in [
        "month-closed",
        "ledger-posted",
        "spend-alerted",
        "spot-price-changed",
        "lease-repriced",
    ] {
        assert!(event_counts.contains_key(event), "no {event} in {event_counts:?}");
    }
}
