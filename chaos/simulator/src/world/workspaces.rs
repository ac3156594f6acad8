//! Clients that create, start, stop, fork, restore, rename, read and delete workspaces and volumes.
//!
//! They act on the state of any replica, however stale, and occasionally ignore it.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use holdfast_checkpoint::verify_shard;
use holdfast_proto::command::Command;
use holdfast_proto::failover::OnNodeLoss;
use holdfast_proto::fields::Fields;
use holdfast_proto::id::NodeId;
use holdfast_proto::image::Image;
use holdfast_proto::lease::{LeaseKind, Plan};
use holdfast_proto::time::Span;
use holdfast_proto::version::RELEASE_0_4;
use holdfast_proto::volume::{Mount, VolumeAction, VolumeKind, VolumeName, VolumeSource};
use holdfast_storage::machine::{State, invariant};

use super::checkpoints::STORES;
use super::clients;
use super::cluster::{Cluster, Machine};
use crate::random::Stream;
use crate::runtime;
use crate::workload::{client, setup};

/// A tenant without a backlog. The main tenant is also subject to quotas, suspensions and exhausted funds.
const UNRESTRICTED_TENANT: &str = "studio";
const VOLUMES: [(&str, VolumeKind, &str); 4] = [
    (UNRESTRICTED_TENANT, VolumeKind::Workspace, "dev"),
    (UNRESTRICTED_TENANT, VolumeKind::Workspace, "fork"),
    (UNRESTRICTED_TENANT, VolumeKind::Volume, "data"),
    (setup::TENANT, VolumeKind::Workspace, "lab"),
];
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);

/// Runs one client for each volume, until the clients are stopped.
pub(super) async fn run(cluster: Cluster) {
    let mut clients = Vec::new();
    for (tenant, kind, name) in VOLUMES {
        let rng = runtime::stream("workspaces", &[]).child(name);
        clients.push(run_client(
            &cluster,
            VolumeName::new(&setup::name(tenant), kind, &setup::name(name)),
            rng,
        ));
    }
    join_all(clients).await;
}

async fn run_client(cluster: &Cluster, name: VolumeName, mut rng: Stream) {
    while !cluster.is_closed() {
        let state = rng
            .pick(&cluster.machines[..])
            .and_then(Machine::live)
            .map(|live| live.state());
        let mut requests = Vec::new();
        for command in state.map(|state| choose(&state, &name, &mut rng)).unwrap_or_default() {
            let origin = *rng.pick(&cluster.nodes()).expect("a cluster has a node");
            let envelope = setup::of_operator(origin, command);
            requests.push(async move {
                runtime::timeout(RESPONSE_TIMEOUT, clients::propose_at_origin(cluster, &envelope))
                    .await
                    .is_ok()
            });
        }
        // Ignore the results: the next iteration reads the state again.
        join_all(requests).await;
        runtime::sleep(Duration::from_millis(rng.between(20, 300))).await;
    }
}

fn choose(state: &State, name: &VolumeName, rng: &mut Stream) -> Vec<Command> {
    if !state.tenants.contains_key(&name.tenant) {
        let (tenant, quota) = (name.tenant.clone(), setup::QUOTA);
        return vec![Command::SetTenant { tenant, quota }];
    }
    // A workspace alternates between two names.
    let mut other = VolumeName::new(&name.tenant, name.kind, &setup::name(&format!("{}-renamed", name.name)));
    let mut name = name.clone();
    if state.volume(&other).is_ok() {
        std::mem::swap(&mut name, &mut other);
    }
    let (name, level) = (&name, state.cluster.level);
    let act = |action: VolumeAction| vec![action.on(name.clone())];
    let start = |writable, rng: &mut Stream| start(name, writable, level, rng);
    let Ok(volume) = state.volume(name) else {
        let original = state
            .volumes()
            .find(|other| (&other.name.tenant, other.name.kind) == (&name.tenant, name.kind));
        // A fork waits until there is something to copy.
        if original.is_none_or(|original| original.head().is_none()) && name.name.as_str() == "fork" {
            return Vec::new();
        }
        let source = original.map(|original| VolumeSource {
            kind: name.kind,
            name: original.name.name.clone(),
            snapshot: None,
        });
        return act(VolumeAction::Create {
            image: None,
            request: String::new(),
            source,
        });
    };
    let writer = state
        .writer_of(volume)
        .filter(|_| rng.chance(900))
        .map(|lease| lease.id());
    let snapshot = rng.pick(&volume.files.list).map(|snapshot| snapshot.id);
    // Simulated nodes run no containers, so a workspace returns to a snapshot without an image, or is deleted.
    if volume.record.image.is_some() {
        return act(snapshot
            .filter(|_| rng.chance(900))
            .map_or(VolumeAction::Delete, VolumeAction::Restore));
    }
    match (writer, rng.below(100)) {
        (_, 0..5) => vec![start(false, rng)],
        (_, 5..8) => act(VolumeAction::DeleteSnapshots(snapshot)),
        (Some(lease), 8..18) => vec![Command::ReleaseLease { lease }],
        (Some(lease), 18..21) => vec![Command::MigrateLease { lease, from: None }],
        (Some(_), 21..30) => act(VolumeAction::RequestSnapshot),
        (Some(_), _) => Vec::new(),
        (None, 8..15) => act(VolumeAction::Delete),
        (None, 15..35) if let Some(snapshot) = snapshot => act(VolumeAction::Restore(snapshot)),
        (None, 35..60) => vec![start(true, rng), start(true, rng)],
        (None, 60..68) => act(VolumeAction::Rename(other.name)),
        (None, 68..73) => act(VolumeAction::SetImage {
            image: Image {
                name: "base".to_owned(),
                pinned: Some("base@sha256:00".to_owned()),
                ..Image::default()
            },
            request: String::new(),
        }),
        (None, _) => vec![start(true, rng)],
    }
}

/// Returns a lease that ends by itself, fails or expires, unless it is stopped.
fn start(name: &VolumeName, writable: bool, level: u32, rng: &mut Stream) -> Command {
    let work_ms = if writable && rng.chance(600) {
        600_000
    } else {
        rng.between(50, 1_500)
    };
    let mut lease = client::lease(1, work_ms, rng.below(2), false);
    (lease.tenant, lease.terms.duration) = (name.tenant.clone(), Span::seconds(rng.between(2, 20)));
    lease.terms.plan = Plan::OnDemand;
    match rng.below(10) {
        0 => lease.terms.plan = Plan::Spot,
        // CPU-only leases start even when every GPU is busy.
        1..5 => {
            (
                lease.request.devices_min,
                lease.request.devices_max,
                lease.request.single_node,
            ) = (0, 0, true);
            lease.request.models.clear();
        }
        _ => {}
    }
    lease
        .request
        .zones
        .extend(rng.chance(500).then(|| setup::spec(NodeId(rng.below(3))).zone));
    let target = if name.kind == VolumeKind::Volume { "/data" } else { "" };
    let mut fields = Fields::default();
    if writable && target.is_empty() {
        lease.kind = LeaseKind::Session;
        if level >= RELEASE_0_4 {
            fields.on_node_loss = rng.chance(400).then_some(OnNodeLoss::Stop);
            fields.failover_after_ms = rng.chance(400).then(|| rng.between(0, 10_000));
        }
    }
    fields.mounts = Some(vec![Mount::new(
        name.kind,
        name.name.clone(),
        target.to_owned(),
        writable,
    )]);
    Command::CreateLease(Box::new(lease)).with_fields(fields)
}

/// Checks that no node has unsaved changes, and that every snapshot is durable on all its holders.
pub(super) fn check_saved(cluster: &Cluster, state: &State) -> Result<(), String> {
    let stores = Path::new(STORES);
    for volume in state.volumes() {
        let name = volume.name;
        if let Some(copy) = cluster.members().find_map(|machine| volume.unsaved_on(machine.id)) {
            return Err(format!("{name} is unsaved on {}: {:?}", copy.node, volume.status));
        }
        // A machine can be destroyed with a snapshot that had no second replica at that moment.
        let is_stored = volume.status.head.is_none() || volume.head().is_some_and(|shard| state.is_stored(shard));
        if !is_stored && !cluster.has_lost_machines() {
            return Err(format!("{name} has lost its current snapshot"));
        }
        for shard in volume.files.shards() {
            for machine in cluster.members().filter(|machine| shard.holders.contains(&machine.id)) {
                verify_shard(
                    Arc::new(machine.disk.durable_below(stores)),
                    stores,
                    &name.tenant,
                    shard.root,
                )
                .map_err(|error| format!("{} lacks a snapshot of {name}: {error}", machine.id))?;
            }
        }
    }
    invariant::check(state)
        .first()
        .map_or(Ok(()), |violation| Err(violation.to_string()))
}
