//! Workspace settings that persist between starts.

use holdfast_client::wire::workspace::WorkspaceStart;
use holdfast_proto::volume::{VolumeAction, VolumeKind, VolumeName};
use serde_json::{Value, json};

use crate::testing::{World, name};

/// Creates one of each kind to keep, and one to delete.
pub(super) fn furnish(world: &World) {
    for (kind, prefix) in [
        (VolumeKind::Workspace, "dev-"),
        (VolumeKind::Volume, ""),
        (VolumeKind::Image, ""),
    ] {
        for fate in ["kept", "gone"] {
            let action = VolumeAction::Create {
                image: None,
                request: String::new(),
                source: None,
            };
            world.operate(action.on(VolumeName::new(
                &name("default"),
                kind,
                &name(&format!("{prefix}{fate}")),
            )));
        }
    }
}

fn start(members: Value) -> WorkspaceStart {
    serde_json::from_value(members).unwrap()
}

#[test]
fn a_start_without_gpus_neither_inherits_nor_replaces_them() {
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
