//! Workspaces, volumes and saved images as text.

use holdfast_client::wire::lease::LeaseView;
use holdfast_client::wire::workspace::{FillView, SnapshotList, SnapshotView, VolumeView};
use holdfast_proto::billing::display;
use holdfast_proto::volume::VolumeKind;

use crate::command::render::{self, size, timestamp, variant_name};
use crate::command::terminal::Console;

fn join(items: impl IntoIterator<Item: ToString>) -> String {
    Vec::from_iter(items.into_iter().map(|item| item.to_string())).join(", ")
}

fn writer(view: &VolumeView) -> Option<&LeaseView> {
    view.lease.as_ref().filter(|lease| lease.status != "ended")
}

/// Returns the writing lease if it is placed. Checks the status, because a requeued lease still lists its last
/// placement.
fn placed_writer(view: &VolumeView) -> Option<&LeaseView> {
    writer(view).filter(|lease| !matches!(&*lease.status, "pending" | "migrating"))
}

pub(in crate::command) fn node(view: &VolumeView) -> String {
    let members = placed_writer(view).into_iter().flat_map(|lease| &lease.members);
    join(members.map(|member| format!("{} in zone {}", member.label, member.zone)))
}

pub(in crate::command) fn price(view: &VolumeView) -> String {
    let price = |lease: &LeaseView| Some(format!("{}/h", display::price(lease.micros_per_hour?, &lease.currency)));
    join(
        placed_writer(view)
            .filter(|_| view.kind == VolumeKind::Workspace)
            .and_then(price),
    )
}

/// Describes the wait reason or current activity of the volume's lease.
pub(in crate::command) fn activity(view: &VolumeView) -> Option<String> {
    let lease = writer(view).filter(|lease| lease.status != "active")?;
    let text = if placed_writer(view).is_some() {
        &lease.progress
    } else {
        &lease.waits_because
    };
    text.clone().filter(|text| !text.is_empty())
}

pub(in crate::command) fn replicas(snapshot: &SnapshotView) -> String {
    match snapshot.zones.len() {
        0 => "no reachable node".to_owned(),
        count => format!(
            "{} (zone{} {})",
            join(&snapshot.replicas),
            if count == 1 { "" } else { "s" },
            join(&snapshot.zones)
        ),
    }
}

fn owner(view: &VolumeView) -> String {
    render::owner(view.owner.as_deref(), view.shared)
}

/// Says why there are no saved files to start from. `saved_ms` is set even then.
fn missing_files(view: &VolumeView) -> Option<&'static str> {
    match &view.snapshot {
        None => Some("no snapshot"),
        Some(head) => head.replicas.is_empty().then_some("unavailable"),
    }
}

fn age(view: &VolumeView) -> String {
    match missing_files(view) {
        _ if view.root.is_some() => String::new(),
        Some(why) => why.to_owned(),
        None => format!("{} ago", render::duration(view.as_of_ms.saturating_sub(view.saved_ms))),
    }
}

fn shared_root(view: &VolumeView) -> Option<String> {
    let home = view.home.then(|| format!(", as /home/{}", view.name));
    Some(format!("{}{}", view.root.as_ref()?, join(home)))
}

fn fetching(fill: &FillView) -> String {
    let (done, total) = (size(fill.done_bytes), size(fill.total_bytes));
    format!("{done} of {total}; a file that is opened comes first")
}

fn note(view: &VolumeView) -> String {
    let mut notes = Vec::from_iter(activity(view).or_else(|| view.stopped_because.clone()));
    notes.extend(shared_root(view).map(|root| format!("on shared root {root}")));
    notes.extend(view.warnings.first().cloned());
    notes.join("; ")
}

pub(super) fn workspaces(console: &Console<'_>, views: &[VolumeView]) -> String {
    let head = [
        "workspace",
        "tenant",
        "state",
        "gpus",
        "node",
        "price",
        "size",
        "saved",
        "note",
    ];
    let row = |view: &VolumeView| {
        let node = join(placed_writer(view).and_then(|lease| Some(&lease.members.first()?.label)));
        vec![
            view.name.to_string(),
            view.tenant.to_string(),
            variant_name(&view.state),
            join(&view.gpus),
            node,
            price(view),
            size(view.bytes),
            age(view),
            note(view),
        ]
    };
    render::owned_table(console.width, &head, views.iter().map(row), views.iter().map(owner))
}

pub(super) fn volumes(console: &Console<'_>, views: &[VolumeView]) -> String {
    let head = [
        "volume", "tenant", "state", "writer", "readers", "size", "billed", "saved", "note",
    ];
    let row = |view: &VolumeView| {
        vec![
            view.name.to_string(),
            view.tenant.to_string(),
            variant_name(&view.state),
            join(writer(view).map(|lease| lease.id)),
            view.readers.len().to_string(),
            size(view.bytes),
            size(view.billed_bytes),
            age(view),
            note(view),
        ]
    };
    render::owned_table(console.width, &head, views.iter().map(row), views.iter().map(owner))
}

pub(in crate::command) fn images(console: &Console<'_>, views: &[VolumeView]) -> String {
    let head = ["saved image", "tenant", "base", "size", "created", "note"];
    let row = |view: &VolumeView| {
        vec![
            view.name.to_string(),
            view.tenant.to_string(),
            join(&view.image),
            size(view.bytes),
            timestamp(view.created_ms, &console.zone),
            note(view),
        ]
    };
    render::owned_table(console.width, &head, views.iter().map(row), views.iter().map(owner))
}

pub(super) fn snapshots(console: &Console<'_>, list: &SnapshotList) -> String {
    let mut head = vec!["snapshot", "kind", "taken", "size", "replicas", "current"];
    let has_images = list.snapshots.iter().any(|snapshot| snapshot.image.is_some());
    head.extend(has_images.then_some("other image"));
    let row = |snapshot: &SnapshotView| {
        let mut cells = vec![
            snapshot.id.to_string(),
            snapshot.kind.clone(),
            timestamp(snapshot.taken_ms, &console.zone),
            size(snapshot.bytes),
            replicas(snapshot),
            join(snapshot.current.then_some("yes")),
        ];
        cells.extend(has_images.then(|| join(&snapshot.image)));
        cells
    };
    render::table(console.width, &head, list.snapshots.iter().map(row))
}

/// The options that a workspace's next start repeats.
fn saved_option_rows(view: &VolumeView) -> [(&'static str, String); 5] {
    let request = serde_json::json!(view.request);
    let job: holdfast_proto::job::Job = serde_json::from_value(request["job"].clone()).unwrap_or_default();
    let variables = request["environment"]
        .as_object()
        .into_iter()
        .flat_map(|all| all.keys());
    let volumes = job.volumes.iter().map(|volume| {
        let mode = if volume.writable == Some(false) { ":ro" } else { "" };
        format!("{}:{}{mode}", volume.source, volume.target)
    });
    [
        ("variables", join(variables)),
        ("secrets", join(&job.secrets)),
        ("volumes", join(volumes)),
        (
            "fails over after",
            join(request["failover_after_ms"].as_u64().map(render::duration)),
        ),
        ("on node loss", join(request["on_node_loss"].as_str())),
    ]
}

pub(super) fn details(console: &Console<'_>, view: &VolumeView) -> String {
    let (kind, at) = (view.kind.to_string(), |ms| timestamp(ms, &console.zone));
    let reason = view.stopped_because.clone().or_else(|| activity(view));
    let newer = view
        .dirty_on
        .as_ref()
        .map(|node| format!("; later changes are only on {node}"));
    let saved = missing_files(view).map_or_else(|| format!("{} ({})", at(view.saved_ms), age(view)), str::to_owned);
    let saved = (view.root.is_none()).then(|| saved + &join(newer));
    let restart = view.restart.as_ref().map(|restart| {
        let files = restart.files_from_ms.map(|from| format!("went back to {}", at(from)));
        let files = files.as_deref().unwrap_or("were kept");
        format!("{}, because {}; its files {files}", at(restart.at_ms), restart.cause)
    });
    let mut rows = vec![
        (kind.as_str(), view.name.to_string()),
        ("tenant", view.tenant.to_string()),
        ("owner", owner(view)),
        (
            "state",
            variant_name(&view.state) + &join(reason.map(|why| format!(" ({why})"))),
        ),
        ("image", join(&view.image)),
        ("GPUs", join(&view.gpus)),
        (
            if writer(view).is_some() { "lease" } else { "last lease" },
            join(view.last_lease),
        ),
        ("node", node(view)),
        ("price", price(view)),
        ("restarted", join(restart)),
        ("expires", join(writer(view).and_then(|lease| lease.expires_ms).map(at))),
        (
            "notice",
            join(writer(view).and_then(|lease| crate::command::show::drain_notice(console, lease))),
        ),
        ("SSH", join(&view.ssh)),
    ];
    rows.extend(view.links.iter().map(|link| {
        let command = || format!("holdfast open {} {}", view.name, crate::command::link::selector(link));
        let access = if link.public { " (public)" } else { "" };
        (link.title.as_str(), link.url.clone().unwrap_or_else(command) + access)
    }));
    rows.extend(saved_option_rows(view));
    rows.extend([
        ("shared root", join(shared_root(view))),
        (
            if view.root.is_some() { "leases" } else { "readers" },
            join(&view.readers),
        ),
        ("size", size(view.bytes)),
        ("fetching", join(view.fill.as_ref().map(fetching))),
        ("billed size", size(view.billed_bytes)),
        ("saved", join(saved)),
        ("snapshot", join(view.snapshot.as_ref().map(|head| head.id))),
        ("replicas", join(view.snapshot.as_ref().map(replicas))),
        (
            "recovered",
            join(view.recovered.iter().map(|id| format!("snapshot {id}"))),
        ),
        ("mirror", join(super::mirror::status(console, view))),
        ("created", at(view.created_ms)),
    ]);
    rows.extend(view.warnings.iter().map(|warning| ("warning", warning.clone())));
    render::fields(&rows)
}
