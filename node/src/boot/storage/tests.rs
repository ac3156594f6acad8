//! Data directories and backups written by a released binary must give the state hash and API responses that it gave.
//!
//! `chaos/e2e/compat/write_fixtures.py` writes the archives. A failure here means that an upgrade would change stored
//! data or halt a replica: fix the code, not the archive.
//!
//! The archives of commit 5746a61 hold only replicated data. Later ones hold a whole [`data_directory`].

mod data_directory;
mod offline;

use std::fs;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;

use holdfast_api::testing::World;
use holdfast_base::identity::data_dir::DataDir;
use holdfast_proto::event::EventRecord;
use holdfast_proto::tenant::Role;
use holdfast_storage::adapter::{Adapter, StateDirs};
use holdfast_storage::disk::{Disk, RealDisk};
use holdfast_storage::machine::State;
use holdfast_storage::{backup, event_log, raft_log};
use openraft::storage::{RaftLogReader, RaftStateMachine};
use openraft_rt_tokio::TokioRuntime;
use serde::Deserialize;
use serde_json::{Map, Value};

/// The released binary's state hash and responses at one log index.
#[derive(Deserialize)]
struct Expected {
    index: u64,
    state_hash: String,
    /// Response bodies by request path.
    responses: Map<String, Value>,
}

fn unpack(archive: &str) -> tempfile::TempDir {
    let data = tempfile::tempdir().unwrap();
    let archive = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("tests/released")
        .join(archive);
    let mut tar = Command::new("tar");
    assert!(
        tar.arg("-xzf")
            .arg(archive)
            .current_dir(&data)
            .status()
            .unwrap()
            .success()
    );
    data
}

/// Requires every expected value. Objects may have gained fields.
fn assert_contains(actual: &Value, expected: &Value, path: &str) {
    match (actual, expected) {
        (Value::Object(actual), Value::Object(expected)) => {
            for (key, expected) in expected {
                let actual = actual.get(key).unwrap_or_else(|| panic!("{path}.{key} is missing"));
                assert_contains(actual, expected, &format!("{path}.{key}"));
            }
        }
        (Value::Array(actual), Value::Array(expected)) => {
            assert_eq!(actual.len(), expected.len(), "length of {path}");
            for (index, (actual, expected)) in actual.iter().zip(expected).enumerate() {
                assert_contains(actual, expected, &format!("{path}[{index}]"));
            }
        }
        _ => assert_eq!(actual, expected, "{path}"),
    }
}

async fn assert_matches(mut state: State, events: Vec<Arc<EventRecord>>, expected: &Expected) {
    let hash = state.hash().to_string();
    let world = World::start().await;
    // The archive holds no secrets, so give a stored operator token a new one.
    let operator = state
        .access_tokens
        .values()
        .find(|access| access.token.role == Role::Operator);
    let mut operator = operator.unwrap().clone();
    let mut bearer = world.operator.clone();
    bearer.id = operator.token.token;
    Arc::make_mut(&mut operator).token.secret = bearer.digest();
    state.access_tokens.insert(bearer.id, operator);
    world.load(state, events);

    let client = world.client(Some(&bearer)).without_discovery();
    for (path, body) in &expected.responses {
        let actual = client.text(path).await.unwrap();
        assert_contains(&serde_json::from_str(&actual).unwrap(), body, path);
    }
    assert_eq!(hash, expected.state_hash);
}

async fn check(archive: &str) {
    let data = unpack(archive);
    let (directory, _) = DataDir::open(data.path()).unwrap();
    let expected: Expected = serde_json::from_slice(&fs::read(directory.part("expected.json")).unwrap()).unwrap();
    let backup = backup::read(&fs::read(directory.part("backup")).unwrap()).unwrap();

    let (state, stored_events) = replay(data.path(), expected.index).await;
    assert_matches(state, stored_events.clone(), &expected).await;
    assert_matches(backup.state, stored_events.clone(), &expected).await;

    // Without the event log, this build has to derive the same events from the commands.
    fs::remove_dir_all(directory.part("events")).unwrap();
    assert_eq!(replay(data.path(), expected.index).await.1, stored_events);
}

/// Returns the state after entry `index`, and the events up to it.
async fn replay(data: &Path, index: u64) -> (State, Vec<Arc<EventRecord>>) {
    let source = open(data, index).await.source();
    let mut events = source.events(source.events_floor(), 1_000).unwrap();
    events.retain(|event| event.cursor.index <= index);
    (State::clone(&source.state()), events)
}

/// Loads the snapshot, if there is one, and applies the Raft log through `index`, as a starting node does.
async fn open(data: &Path, index: u64) -> Adapter<TokioRuntime> {
    let disk: Arc<dyn Disk> = Arc::new(RealDisk);
    let log = raft_log::OpenedLog::open(disk.clone(), &data.join("raft"), raft_log::Options::default()).unwrap();
    let (mut log, thread) = log.start_thread::<TokioRuntime>(None).unwrap();
    let (mut adapter, opening) =
        Adapter::<TokioRuntime>::open(&disk, &StateDirs::in_data(data), event_log::Options::default()).unwrap();
    assert!(opening.damaged.is_empty(), "{:?}", opening.damaged);

    let first = adapter
        .applied_state()
        .await
        .unwrap()
        .0
        .map_or(0, |last| last.index + 1);
    let entries = log.try_get_log_entries(first..=index).await.unwrap();
    let entries = entries.into_iter().map(|entry| Ok((entry, None)));
    adapter.apply(futures_util::stream::iter(entries)).await.unwrap();
    drop(log);
    thread.join();
    adapter
}

#[tokio::test]
async fn a_released_log_and_its_backup_open_unchanged() {
    check("5746a61/log.tar.gz").await;
}

#[tokio::test]
async fn a_released_snapshot_with_later_entries_and_its_backup_open_unchanged() {
    check("5746a61/snapshot.tar.gz").await;
}
