//! Backups: round trips, corruption detection and restore.

use holdfast_proto::id::Era;
use holdfast_storage::backup::{self, BackupError};
use holdfast_storage::machine::{Machine, State, invariant};

use crate::support::commands;

fn state() -> State {
    let mut machine = Machine::default();
    machine.apply(1, &commands::init());
    for index in 2..40 {
        machine.apply(index, &commands::note(&format!("note {index}"), 1000 + index));
    }
    machine.state().clone()
}

#[test]
fn backup_round_trips() {
    let state = state();
    let bytes = backup::encode(&state, "test").unwrap();
    let read = backup::read(&bytes).unwrap();
    assert_eq!((read.header.index, read.header.state_hash), (39, state.hash()));
    assert_eq!(read.state, state);
}

#[test]
fn truncated_or_corrupt_backup_is_rejected() {
    let bytes = backup::encode(&state(), "test").unwrap();
    for length in 0..bytes.len() {
        assert!(backup::read(&bytes[..length]).is_err(), "truncated to {length}");
    }
    let longer = [&bytes[..], b"x"].concat();
    assert!(matches!(backup::read(&longer), Err(BackupError::Incomplete { .. })));
    for bit in 0..bytes.len() * 8 {
        let mut changed = bytes.to_vec();
        changed[bit / 8] ^= 1 << (bit % 8);
        assert!(backup::read(&changed).is_err(), "bit {bit}");
    }
}

#[test]
fn uninitialized_state_cannot_be_backed_up() {
    assert!(matches!(
        backup::encode(&State::default(), "test"),
        Err(BackupError::NoCluster)
    ));
}

#[test]
fn restore_raises_the_era_keeps_tokens_and_drops_nodes() {
    let before = state();
    let restored = before.restored();
    assert!(invariant::check(&restored).is_empty());
    assert!(restored.nodes.is_empty() && restored.cluster.voters.is_empty());
    assert_eq!(restored.access_tokens.len(), before.access_tokens.len());
    assert_eq!(restored.cluster.era, Era(before.cluster.era.0 + 1));
    let mut machine = Machine::new(restored);
    let rejected = machine.apply(40, &commands::note("too early", 2000));
    assert!(rejected.outcome.is_err());
    let mut init = commands::init();
    if let holdfast_proto::command::Command::InitCluster(init) = &mut init.command {
        init.era = Era(before.cluster.era.0 + 1);
    }
    assert!(machine.apply(41, &init).outcome.is_ok());
    assert_eq!(machine.state().nodes.len(), 1);
    // Initializing again requires a higher era, as when a surviving voter forces a new cluster.
    assert!(machine.apply(42, &init).outcome.is_err());
    if let holdfast_proto::command::Command::InitCluster(init) = &mut init.command {
        init.era = Era(9);
    }
    assert!(machine.apply(43, &init).outcome.is_ok());
    assert_eq!(machine.state().cluster.era, Era(9));
}

#[test]
fn unrelated_file_is_reported_as_not_a_backup() {
    for bytes in [vec![0xff; 4_096], "# A text\n".repeat(99).into_bytes()] {
        let message = backup::read(&bytes).unwrap_err().to_string();
        assert!(message.starts_with("not a holdfast backup"), "{message}");
    }
}

#[test]
fn a_restore_with_disks_waits_for_a_limited_time() {
    let (before, now) = (state(), holdfast_proto::time::Timestamp(1 << 41));
    assert_eq!(before.restored().disk_wait(now), None);
    let restored = before.restored_with_disks(now);
    assert_eq!(invariant::check(&restored), []);
    let (nodes, until) = restored.disk_wait(now).unwrap();
    assert_eq!((nodes, until.since(now).0), (0, 20_000));
    assert_eq!(restored.disk_wait(until), None);
}
