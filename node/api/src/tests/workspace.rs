//! Workspace settings that persist between starts. `merged` gives the options of one start, and `after` the defaults
//! that are stored for the next.

use holdfast_client::wire::workspace::WorkspaceStart;
use holdfast_proto::volume::{VolumeAction, VolumeKind, VolumeName};
use serde_json::{Value, json};

use crate::testing::{World, name};

/// Creates workspaces, volumes and saved images: one of each to keep, one to delete and one to rename.
pub(super) fn create_volumes(world: &World) {
    for (kind, prefix) in [
        (VolumeKind::Workspace, "dev-"),
        (VolumeKind::Volume, ""),
        (VolumeKind::Image, ""),
    ] {
        for suffix in ["kept", "gone", "old"] {
            let action = VolumeAction::Create {
                image: None,
                request: String::new(),
                source: None,
            };
            world.operate(action.on(VolumeName::new(
                &name("default"),
                kind,
                &name(&format!("{prefix}{suffix}")),
            )));
        }
    }
}

fn start(fields: Value) -> WorkspaceStart {
    serde_json::from_value(fields).unwrap()
}

#[test]
fn cpu_only_start_neither_inherits_nor_replaces_stored_gpus() {
    let last = start(json!({ "devices": 2, "models": ["h100"], "plan": "spot", "cpu_milli_per_device": 8_000 }));
    let given = start(json!({ "devices": 0, "memory_mib_per_device": 512, "zones": ["b"] }));
    assert_eq!(last.merged(&given), given);
    assert_eq!(last.after(&given), last);
}

#[test]
fn gpus_are_replaced_together_and_variables_one_by_one() {
    let last = start(json!({ "devices": 1, "share_milli": 400, "ports": [80], "environment": { "A": "1", "B": "2" } }));
    let given =
        start(json!({ "devices": 8, "ports": null, "duration_ms": 60_000, "environment": { "B": null, "C": "3" } }));
    assert_eq!(
        last.after(&given),
        start(json!({ "devices": 8, "environment": { "A": "1", "C": "3" } }))
    );
}
