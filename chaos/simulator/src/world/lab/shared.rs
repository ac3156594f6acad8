//! The lab's shared volumes, as the log sees them. The simulated nodes offer their root, or fail to, and have no files.

use holdfast_proto::command::{Command, Envelope, by_node};
use holdfast_proto::id::{NodeId, TenantId};
use holdfast_proto::setting::Setting;
use holdfast_proto::volume::shared::{Measurement, RootAction, SharedAccess, SharedRoot};
use holdfast_proto::volume::{Mount, VolumeAction, VolumeKind, VolumeName};
use holdfast_storage::machine::State;

use crate::random::Stream;
use crate::workload::setup;

const ROOT: &str = "lab";

pub(in crate::world) fn root() -> SharedRoot {
    let mut root = SharedRoot::default();
    root.path = "/mnt/lab".to_owned();
    root
}

fn on_root(action: RootAction) -> Command {
    let setting = Box::new(Setting::SharedRoot(setup::name(ROOT), Box::new(action)));
    Command::Set { setting }
}

/// Returns a group's data volume as a mount, if it has one.
pub(super) fn mount(state: &State, tenant: &TenantId) -> Option<Vec<Mount>> {
    let mount = Mount::shared(setup::name("data"), "/data".to_owned(), SharedAccess::Write);
    state.volume(&mount.of(tenant)).is_ok().then(|| vec![mount])
}

/// Returns a command of the operator, or of the leader as the root's keeper.
pub(super) fn next_command(state: &State, (node, tenant): (NodeId, &TenantId), rng: &mut Stream) -> Envelope {
    let home = rng.chance(300);
    let name = VolumeName::new(
        tenant,
        VolumeKind::Volume,
        &setup::name(if home { "home" } else { "data" }),
    );
    let command = match (state.shared_roots().values().next(), state.volume(&name).ok()) {
        (None, _) => on_root(RootAction::Set(root())),
        (Some(root), _) if let Some(deleted) = root.deleted.first().filter(|_| rng.chance(500)) => {
            return by_node(node, on_root(RootAction::Purged(node, deleted.clone())));
        }
        _ if rng.chance(100) => on_root(RootAction::Delete),
        (_, None) => VolumeAction::CreateShared {
            root: None,
            home,
            key: 0,
        }
        .on(name),
        (_, Some(volume)) if let Some(shared) = volume.record.on_root.as_ref().filter(|_| rng.chance(700)) => {
            let size = Measurement::new(node, shared.directory.clone(), rng.below(4 << 30), None);
            return by_node(node, VolumeAction::Measure(size).on(name));
        }
        _ => VolumeAction::Delete.on(name),
    };
    setup::of_operator(node, command)
}

/// Checks that every shared volume has its root, and that none is queued for removal.
pub(super) fn check(state: &State) -> Result<(), String> {
    for volume in state.volumes().filter(|volume| volume.record.on_root.is_some()) {
        if state
            .root_of(volume)
            .is_none_or(|(root, shared)| root.deleted.contains(&shared.directory))
        {
            return Err(format!("{} has lost its directory", volume.name));
        }
    }
    Ok(())
}
