//! Parses the golden scripts' `volume` command.

use holdfast_proto::checkpoint::{Chunk, Shard};
use holdfast_proto::command::Command;
use holdfast_proto::id::Digest;
use holdfast_proto::image::Image;
use holdfast_proto::time::Timestamp;
use holdfast_proto::volume::shared::Measurement;
use holdfast_proto::volume::{NewSnapshot, SaveReport, VolumeAction, VolumeKind, VolumeName, VolumeSource};

use super::words::Words;
use super::world::World;

fn shard(world: &mut World, words: &Words, mib: u64) -> Shard {
    Shard {
        rank: 0,
        root: Chunk {
            digest: Digest([world.machine.state().applied.index as u8; 32]),
            bytes: 1,
        },
        bytes: mib << 20,
        holders: words
            .list("holders")
            .into_iter()
            .map(|label| world.node(label))
            .collect(),
    }
}

/// Targets blue's workspace `dev` by default. `snapshot` is a position in its list.
pub(super) fn command(world: &mut World, words: &Words) -> Result<Command, String> {
    let kind = serde_json::from_value(words.opt("kind").unwrap_or("workspace").into()).unwrap();
    let name = VolumeName::new(
        &"blue".parse().unwrap(),
        kind,
        &words.opt("name").unwrap_or("dev").parse().unwrap(),
    );
    let state = world.machine.state().clone();
    let volume = || state.volume(&name).unwrap();
    let chosen = words
        .number("snapshot")
        .ok()
        .map(|at| volume().files.list.get(at as usize).map_or(at, |found| found.id));
    let snapshot = words.number("mib").ok().map(|mib| NewSnapshot {
        shard: shard(world, words, mib),
        parent: chosen.or(volume().status.head),
        shared_bytes: 0,
    });
    let mut report = |report| {
        VolumeAction::Report(
            volume().unsaved_on(world.node(words.get("node").unwrap())).unwrap(),
            report,
        )
    };
    let action = match words.get("do")? {
        "create" => VolumeAction::Create {
            image: None,
            request: String::new(),
            source: words.opt("from").map(|name| VolumeSource {
                kind: VolumeKind::Workspace,
                name: name.parse().unwrap(),
                snapshot: None,
            }),
        },
        "rename" => VolumeAction::Rename(words.get("to")?.parse().unwrap()),
        "set-image" => VolumeAction::SetImage {
            image: Image {
                name: words.get("image")?.to_owned(),
                pinned: words
                    .opt("image")
                    .filter(|_| snapshot.is_none())
                    .map(|name| format!("{name}@sha256:00")),
                archive: snapshot.map(|archive| archive.shard),
                ..Image::default()
            },
            request: String::new(),
        },
        "delete" => VolumeAction::Delete,
        "delete-snapshots" => VolumeAction::DeleteSnapshots(chosen),
        "restore" => VolumeAction::Restore(chosen.unwrap()),
        "import" => VolumeAction::Import(volume().id(), snapshot.unwrap()),
        "mirror" => VolumeAction::SetMirror(words.opt("url").map(str::to_owned)),
        "report-mirror" => VolumeAction::ReportMirror(
            world.node(words.get("node")?),
            words.get("url")?.to_owned(),
            chosen.ok_or("denied".to_owned()),
        ),
        "restore-archive" => VolumeAction::RestoreArchive(snapshot.unwrap().shard),
        "discard" => report(SaveReport::Lost),
        "fail" => report(SaveReport::Failed("disk full".to_owned())),
        "over-limit" => report(SaveReport::OverLimit("too deep".to_owned())),
        verb @ ("save" | "save-last") => report(SaveReport::Saved {
            since: words.number_or("since", state.applied.index)?,
            taken: Timestamp(u64::MAX),
            is_final: verb == "save-last",
            snapshot,
            warning: words.opt("warning").map(str::to_owned),
        }),
        _ => shared_action(world, words, &name)?,
    };
    Ok(action.on(name))
}

fn shared_action(world: &mut World, words: &Words, name: &VolumeName) -> Result<VolumeAction, String> {
    Ok(match words.get("do")? {
        "create-shared" => VolumeAction::CreateShared {
            root: None,
            home: words.opt("home").is_some(),
            key: 7,
        },
        "measure" => {
            let shared = world
                .machine
                .state()
                .volume(name)
                .unwrap()
                .record
                .on_root
                .clone()
                .unwrap();
            let (node, bytes) = (world.node(words.get("node")?), words.number("mib")? << 20);
            VolumeAction::Measure(Measurement::new(node, shared.directory, bytes, None))
        }
        other => return Err(format!("unknown action `{other}`")),
    })
}
