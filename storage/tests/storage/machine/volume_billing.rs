//! Tests storage billing of volumes, and parses the golden scripts' `workspace` command.
//!
//! `Words` is a parsed script line, and `books` is the billing state.

use holdfast_proto::checkpoint::{Chunk, Shard};
use holdfast_proto::command::Command;
use holdfast_proto::id::Digest;
use holdfast_proto::time::Timestamp;
use holdfast_proto::volume::{NewSnapshot, SaveReport, VolumeAction, VolumeKind, VolumeName};
use holdfast_storage::machine::{State, invariant};

use super::billing::{TestCluster, entries};
use super::words::Words;
use super::world::{World, name};

/// `workspace create|delete|store NAME`. `store` takes `gb=`, `shared=`, `holders=`, and from a writer `node=` and `final=`.
pub(super) fn command(world: &mut World, words: &Words) -> Result<Command, String> {
    let [verb, label] = &words.positional[..] else {
        return Err("workspace VERB NAME".to_owned());
    };
    let volume = VolumeName::new(&name("blue")?, VolumeKind::Workspace, &name(label)?);
    let action = match verb.as_str() {
        "create" => VolumeAction::Create {
            image: None,
            request: String::new(),
            source: None,
        },
        "delete" => VolumeAction::Delete,
        _ => store(world, words, &volume)?,
    };
    Ok(action.on(volume))
}

fn store(world: &mut World, words: &Words, volume: &VolumeName) -> Result<VolumeAction, String> {
    const GB: u64 = 1_000_000_000;
    let holders = words
        .opt("holders")
        .unwrap_or("n1,n2")
        .split(',')
        .map(|label| world.node(label))
        .collect();
    let root = Chunk {
        digest: Digest(*blake3::hash(&world.index.to_be_bytes()).as_bytes()),
        bytes: 1,
    };
    let volume = world
        .machine
        .state()
        .volume(volume)
        .map_err(|error| error.to_string())?;
    let snapshot = NewSnapshot {
        shard: Shard {
            rank: 0,
            root,
            bytes: words.number("gb")? * GB,
            holders,
        },
        parent: volume.status.head,
        shared_bytes: words.number_or("shared", 0)? * GB,
    };
    let Some(copy) = volume.status.dirty else {
        return Ok(VolumeAction::Import(volume.id(), snapshot));
    };
    let report = SaveReport::Saved {
        since: world.index,
        taken: Timestamp(world.now_ms),
        is_final: words.opt("final").is_some(),
        snapshot: Some(snapshot),
        warning: None,
    };
    Ok(VolumeAction::Report(copy, report))
}

/// A workspace has cost a cent a second for 100 s.
fn cluster_with_workspace() -> TestCluster {
    let mut sim = TestCluster::new(100_000, "8xh100", "h100:36", 20);
    sim.apply("set-policy policy={'storage_micros_per_gb_month':26280000000}");
    sim.apply("workspace create dev");
    sim.apply("workspace store dev gb=1");
    sim.wait(100);
    sim
}

fn balance_at(state: &State, seconds: u64) -> i64 {
    state
        .funds_of(&name("blue").unwrap(), Timestamp(seconds * 1_000))
        .balance_micros
}

#[test]
fn a_cluster_restored_from_a_backup_does_not_bill_files_that_it_lacks() {
    let sim = cluster_with_workspace();
    let restored = sim.state().restored();
    assert_eq!(
        [sim.state(), &restored].map(|state| balance_at(state, 300)),
        [-2_000_000, -1_000_000]
    );
    assert_eq!((restored.volumes().count(), invariant::check(&restored)), (1, vec![]));
}

#[test]
fn a_new_tax_rate_applies_only_to_later_storage() {
    let mut sim = cluster_with_workspace();
    sim.apply("set-policy policy={'storage_micros_per_gb_month':26280000000,'tax_ppm':100000}");
    sim.wait(100);
    sim.apply("workspace delete dev");
    sim.apply("tick");
    let state = sim.state();
    let rates: Vec<_> = entries(state)
        .iter()
        .map(|entry| state.books.tax_on(entry).ppm)
        .collect();
    assert_eq!((rates, balance_at(state, 900)), (vec![0, 100_000], -2_100_000));
}
