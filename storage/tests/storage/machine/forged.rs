//! Mutation fuzzing: any command that decodes must be safe to apply. Valid envelopes are mutated and given a correct
//! checksum. Those that still decode are applied to the original state and to an empty one.

use holdfast_proto::command::Envelope;
use holdfast_proto::frame;
use holdfast_proto::time::Timestamp;
use holdfast_storage::machine::{Machine, invariant};

use super::random::Generator;
use super::words::Words;
use super::world::World;

fn next_random(seed: &mut u64) -> usize {
    *seed = seed
        .wrapping_mul(6_364_136_223_846_793_005)
        .wrapping_add(1_442_695_040_888_963_407);
    usize::try_from(*seed >> 33).unwrap()
}

/// Mutates a few payload bytes of an envelope, and returns the result if it still decodes.
fn forge(envelope: &Envelope, seed: &mut u64) -> Option<Envelope> {
    let frame = envelope.encode();
    let (kind, payload) = frame::open(&frame).unwrap();
    let mut payload = payload.to_vec();
    for _ in 0..=next_random(seed) % 4 {
        let at = next_random(seed) % payload.len();
        payload[at] = match next_random(seed) % 4 {
            0 => 0,
            1 => 0xff,
            2 => payload[at] ^ (1 << (next_random(seed) % 8)),
            _ => payload[next_random(seed) % payload.len()],
        };
    }
    Envelope::decode(&frame::encode_payload(kind, &payload)).ok()
}

#[test]
fn forged_commands_never_panic_or_violate_invariants() {
    let (mut seed, mut applied, mut accepted) = (7, 0, 0);
    for history in 0..6 {
        let mut generator = Generator::new(1000 + history);
        let mut world = World::default();
        for text in super::random::cluster() {
            let envelope = world.envelope(&Words::parse(&text).unwrap()).unwrap();
            world.apply(&envelope);
        }
        for _ in 0..300 {
            let text = generator.line(&world);
            let envelope = world.envelope(&Words::parse(&text).unwrap()).unwrap();
            for _ in 0..6 {
                let Some(mut forged) = forge(&envelope, &mut seed) else {
                    continue;
                };
                if forged.stamp > Timestamp(1 << 50) {
                    forged.stamp = envelope.stamp; // The leader sets it; a forged one would end every lease at once.
                }
                let mut machine = Machine::new(world.machine.state().clone());
                applied += 1;
                accepted += usize::from(machine.apply(world.index + 1, &forged).outcome.is_ok());
                let broken = invariant::check(machine.state());
                assert!(broken.is_empty(), "{forged:?}: {broken:?}");
                let _ = Machine::default().apply(1, &forged);
            }
            world.apply(&envelope);
        }
    }
    assert!(
        applied > 2000 && accepted > 200,
        "{applied} applied, {accepted} accepted: too few to prove anything"
    );
}
