//! `/v1/cluster`, notes and prices.

use axum::extract::State;
use axum::response::Response;
use holdfast_client::wire::cluster::{
    Applied, ClusterStatus, ClusterView, ClusterWarning, NoteOrder, PreemptionOrder, TariffView,
};
use holdfast_proto::command::Command;
use holdfast_proto::lease::LeaseStatus;
use holdfast_proto::node::{NodeRole, NodeStatus};
use holdfast_proto::preemption::Preemption;
use holdfast_proto::tariff::Tariff;
use holdfast_proto::tenant::Role;
use holdfast_proto::time::{Span, Timestamp};
use holdfast_scheduler::replicas;
use holdfast_storage::machine::state::State as Machine;

use crate::auth::Caller;
use crate::body::{IdempotencyKey, JsonBody};
use crate::command::issue;
use crate::order::alias::Resolved;
use crate::problem::Failure;
use crate::read::Reading;
use crate::{Api, clock};

/// Returns the cluster status.
#[utoipa::path(get, path = "/v1/cluster", tag = "cluster",
    params(("consistency" = Option<String>, Query, description = "`linearizable` (default) or `stale`")),
    responses((status = 200, description = "Cluster status", body = ClusterStatus)))]
pub async fn status(State(api): State<Api>, caller: Caller, reading: Reading) -> Result<Response, Failure> {
    let mut status = public_status(&api, &reading.state).await;
    if caller.role == Role::Operator {
        status.warnings.extend(replica_warnings(&reading.state));
        status.warnings.extend(launch_warning(&reading.state));
        status.warnings.extend(path_warning(&reading.state));
        status.warnings.extend(mount_warnings(&reading.state));
        status.warnings.extend(disk_warning(&api, &reading.state).await);
        status.warnings.extend(quarantine_warning(&reading.state));
        status.warnings.extend(drained_quorum_warning(&reading.state));
        status.warnings.extend(backup_warning(&reading.state));
        status.warnings.extend(restart_warning(&reading.state));
        status.warnings.extend(disk_wait_warning(&reading.state, reading.now));
    }
    status.backup = api.backups.view().filter(|_| caller.role == Role::Operator);
    Ok(reading.respond(&status))
}

/// The part of the status that any token may read.
pub(crate) async fn public_status(api: &Api, state: &Machine) -> ClusterStatus {
    let warning = too_few_nodes(state).or_else(|| no_spare_voter(state));
    let mut clock = clock::view(api).await;
    if let Some(clock) = &mut clock {
        clock.node_lease_ms = Some(state.lease_timing().ttl_ms());
    }
    ClusterStatus {
        cluster: view(api, state).await,
        warnings: clock.iter().filter_map(clock::warning).chain(warning).collect(),
        clock,
        backup: None,
    }
}

/// Leases or nodes named in one message.
const NAMED_MAX: usize = 5;
/// A node with a full disk may be slow, and must not hold up the status.
const FILLER_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(1);

/// Names the first few and counts the rest. `None` if there are none.
fn abbreviated_list(all: impl IntoIterator<Item: ToString>) -> Option<String> {
    let mut all = all.into_iter().fuse();
    let named = Vec::from_iter(all.by_ref().take(NAMED_MAX).map(|one| one.to_string())).join(", ");
    match all.count() {
        0 => (!named.is_empty()).then_some(named),
        more => Some(format!("{named} and {more} more")),
    }
}

/// Warns of checkpoints, uploads and outputs that lack replicas. It names leases of all tenants.
fn replica_warnings(state: &Machine) -> impl Iterator<Item = ClusterWarning> {
    let missing = replicas::missing(state);
    let up = state
        .drains
        .keys()
        .filter(|node| matches!(state.status_of(**node), NodeStatus::Ready | NodeStatus::Unreachable));
    let mut draining = Vec::from_iter(up.flat_map(|node| state.replicas_needed_on(*node)));
    draining.sort_unstable();
    draining.dedup();
    let kinds = [
        ("replicas-unavailable", missing.unavailable, "has no reachable replica"),
        ("replicas-missing", missing.degraded, "has only one reachable replica"),
        ("replicas-draining", draining, "is only on draining or drained nodes"),
    ];
    kinds.into_iter().filter_map(|(code, leases, problem)| {
        let leases = leases
            .into_iter()
            .map(|id| crate::volume::describe(state, id).unwrap_or_else(|| id.to_string()));
        Some(ClusterWarning {
            code: code.to_owned(),
            message: format!("stored data of {} {problem}", abbreviated_list(leases)?),
        })
    })
}

fn restart_warning(state: &Machine) -> Option<ClusterWarning> {
    let stopped = state
        .present_nodes()
        .filter(|node| node.status == NodeStatus::Ready && state.is_stopping(node.spec.node));
    let nodes = abbreviated_list(stopped.map(|node| &node.spec.label))?;
    Some(ClusterWarning {
        code: "nodes-restarting".to_owned(),
        message: format!("the daemon is stopped or restarting on {nodes}, which stays `ready` for up to two minutes"),
    })
}

fn disk_wait_warning(state: &Machine, now: Timestamp) -> Option<ClusterWarning> {
    let (nodes, until) = state.disk_wait(now)?;
    let seconds = until.since(now).0.div_ceil(1000);
    Some(ClusterWarning {
        code: "awaiting-disks".to_owned(),
        message: match nodes {
            0 => format!("disks are being attached; leases start in {seconds} s"),
            _ => format!("leases start once {nodes} more of the backup's nodes have joined, or in {seconds} s"),
        },
    })
}

fn launch_warning(state: &Machine) -> Option<ClusterWarning> {
    let failing = state
        .present_nodes()
        .filter(|node| state.fails_launches(node.spec.node));
    let nodes = abbreviated_list(failing.map(|node| &node.spec.label))?;
    Some(ClusterWarning {
        code: "launches-failing".to_owned(),
        message: format!(
            "launches keep failing on {nodes}; run `holdfast doctor` there, and `holdfast node uncordon NODE` after the repair"
        ),
    })
}

fn path_warning(state: &Machine) -> Option<ClusterWarning> {
    let paths = state
        .blocked_paths()
        .map(|(from, path)| state.describe_path(from, path));
    let paths = abbreviated_list(std::collections::BTreeSet::from_iter(paths))?;
    Some(ClusterWarning {
        code: "paths-blocked".to_owned(),
        message: format!("{paths}; such jobs avoid those pairs of nodes until the network is repaired"),
    })
}

fn mount_warnings(state: &Machine) -> Vec<ClusterWarning> {
    let mut nodes = std::collections::BTreeMap::<_, std::collections::BTreeSet<_>>::new();
    for node in state.present_nodes().filter(|node| node.status == NodeStatus::Ready) {
        let mounts = state.host_of(node.spec.node).into_iter().flat_map(|host| &host.mounts);
        for problem in mounts.filter_map(|(path, problem)| Some((path, problem.as_ref()?))) {
            nodes.entry(problem).or_default().insert(&node.spec.label);
        }
    }
    let roots = state.shared_roots().values();
    let unreported = roots.filter(|root| nodes.keys().all(|(path, _)| **path != root.directory()));
    let unoffered = Vec::from_iter(unreported.filter_map(|root| crate::shared_root::unavailable(state, root)));
    let failing = nodes.into_iter().filter_map(|((path, problem), nodes)| {
        Some(format!(
            "{} {problem} on {}",
            state.describe_mount(path),
            abbreviated_list(nodes)?
        ))
    });
    let warning = |text| ClusterWarning {
        code: "mounts-unavailable".to_owned(),
        message: format!("{text}; workloads that use it start elsewhere or wait"),
    };
    unoffered.into_iter().chain(failing).map(warning).collect()
}

fn drained_quorum_warning(state: &Machine) -> Option<ClusterWarning> {
    let voters = state.cluster.voters.iter();
    let drained = voters.filter(|node| state.drains.contains_key(node) && state.is_up(**node));
    let nodes = abbreviated_list(drained.filter_map(|node| Some(&state.nodes.get(node)?.spec.label)))?;
    (!state.has_lasting_quorum()).then(|| ClusterWarning {
        code: "quorum-draining".to_owned(),
        message: format!("the quorum depends on draining or drained nodes: {nodes}"),
    })
}

fn backup_warning(state: &Machine) -> Option<ClusterWarning> {
    let all = state.nodes.values();
    let backup_nodes =
        Vec::from_iter(all.filter(|node| state.host_of(node.spec.node).is_some_and(|host| host.takes_backups)));
    let continues = backup_nodes.iter().any(|node| {
        matches!(node.status, NodeStatus::Ready | NodeStatus::Unreachable) && !state.is_departing(node.spec.node)
    });
    let nodes = abbreviated_list(backup_nodes.iter().map(|node| &node.spec.label))?;
    (!continues).then(|| ClusterWarning {
        code: "backups-stopping".to_owned(),
        message: format!(
            "only drained, lost or removed nodes have scheduled backups: {nodes}; configure [backup] on another"
        ),
    })
}

async fn disk_warning(api: &Api, state: &Machine) -> Option<ClusterWarning> {
    let full = Vec::from_iter(state.present_nodes().filter(|node| state.is_disk_full(node.spec.node)));
    let nodes = abbreviated_list(full.iter().map(|node| &node.spec.label))?;
    let mut asked = Vec::new();
    for node in full.iter().take(NAMED_MAX) {
        asked.push(async move {
            let filler = api.jobs().ok()?.clone().disk_filler(node.spec.node);
            let filler = tokio::time::timeout(FILLER_TIMEOUT, filler).await.ok()??;
            Some(format!("; on {}, {filler}", node.spec.label))
        });
    }
    let fillers = String::from_iter(futures_util::future::join_all(asked).await.into_iter().flatten());
    Some(ClusterWarning {
        code: "disk-full".to_owned(),
        message: format!("the disk is too full to start workloads on {nodes}; free space there{fillers}"),
    })
}

fn quarantine_warning(state: &Machine) -> Option<ClusterWarning> {
    let hosts = state.present_nodes().filter_map(|node| state.host_of(node.spec.node));
    let reported = std::collections::BTreeSet::from_iter(hosts.flat_map(|host| &host.died_handling));
    let describe = |id: &holdfast_proto::id::LeaseId| {
        let (lease, nodes) = state
            .leases
            .get(id)
            .filter(|lease| !lease.status.is_ended())
            .zip(state.quarantine(*id))?;
        let nodes = abbreviated_list(nodes.iter().filter_map(|node| Some(&state.nodes.get(node)?.spec.label)))?;
        Some(format!("{id} of tenant {} (on {nodes})", lease.requested.tenant))
    };
    Some(ClusterWarning {
        code: "lease-quarantined".to_owned(),
        message: format!(
            "daemons died while handling {}, so no other node gets it; release it, or restart those daemons if it is not the cause",
            abbreviated_list(reported.into_iter().filter_map(describe))?
        ),
    })
}

/// The fewest voters that survive the loss of one.
const VOTERS_MIN: usize = 3;

fn single_point_of_failure(message: String) -> ClusterWarning {
    ClusterWarning {
        code: "single-point-of-failure".to_owned(),
        message,
    }
}

/// Warns if the cluster has too few nodes that may vote to survive the loss of one.
pub(crate) fn too_few_nodes(state: &Machine) -> Option<ClusterWarning> {
    let eligible = state.present_nodes().filter(|node| node.spec.role != NodeRole::Worker);
    // A lost voter is reported as one that is down; a lost learner, such as the voter before a recovery, protects nothing.
    let eligible =
        eligible.filter(|node| node.status != NodeStatus::Lost || state.cluster.voters.contains(&node.spec.node));
    let needed = VOTERS_MIN.checked_sub(eligible.count()).filter(|needed| *needed > 0)?;
    Some(single_point_of_failure(format!(
        "single point of failure: the cluster stops if {} fails; join {needed} more replica or witness {}",
        running_voters(state).join(" or "),
        if needed == 1 { "node" } else { "nodes" },
    )))
}

/// Warns if every running voter is needed for the quorum.
fn no_spare_voter(state: &Machine) -> Option<ClusterWarning> {
    let running = running_voters(state);
    let remedy = match state.cluster.voters.len() < VOTERS_MIN && !state.drains.is_empty() {
        true => "uncordon or replace the drained nodes",
        false => "start or replace the nodes that are down",
    };
    (running.len() <= state.cluster.voters.len() / 2 + 1).then(|| {
        single_point_of_failure(format!(
            "single point of failure: the cluster stops if {} fails; {remedy}",
            running.join(" or "),
        ))
    })
}

fn running_voters(state: &Machine) -> Vec<&str> {
    let voters = state.cluster.voters.iter().filter_map(|voter| state.nodes.get(voter));
    let running = voters.filter(|node| matches!(node.status, NodeStatus::Joined | NodeStatus::Ready));
    running.map(|node| node.spec.label.as_str()).collect()
}

/// Returns the cluster's API representation. Leadership and disk usage are not in the log, so they are always current.
pub async fn view(api: &Api, state: &Machine) -> ClusterView {
    // `standing` is this node's consensus status.
    let leadership = api.parts().standing.leadership();
    let footprint = api.parts().footprint.clone();
    let disk = tokio::task::spawn_blocking(move || footprint.measure())
        .await
        .unwrap_or_default();
    let count = |number: usize| u32::try_from(number).unwrap_or(u32::MAX);
    let live = || {
        state
            .leases
            .values()
            .filter(|lease| !lease.status.is_ended() && state.array(lease.id()).is_none())
    };
    ClusterView {
        id: state.cluster.id,
        era: state.cluster.era.0,
        // The cluster version.
        machine_level: state.cluster.level,
        leader: leadership.leader,
        term: leadership.term,
        leader_heard_ms_ago: leadership.heard_ms_ago,
        voters: state.cluster.voters.clone(),
        nodes: count(
            state
                .nodes
                .values()
                .filter(|node| node.status != NodeStatus::Removed)
                .count(),
        ),
        nodes_ready: count(
            state
                .nodes
                .values()
                .filter(|node| node.status == NodeStatus::Ready)
                .count(),
        ),
        devices: count(state.devices.len()),
        devices_free: count(
            state
                .present_nodes()
                .map(|node| state.idle_devices(node.spec.node).count())
                .sum(),
        ),
        leases: count(live().count()),
        leases_pending: count(live().filter(|lease| lease.status == LeaseStatus::Pending).count()),
        applied: state.applied.index,
        time_ms: state.applied.stamp.0,
        cursor: state.cluster.cursor,
        preemption_run_ms: state.preemption.map(|terms| terms.run.0),
        currency: currency_of(state, state.cluster.tariff),
        served_by: api.parts().node,
        drills: api.parts().kill.is_some(),
        disk,
    }
}

/// Records a note in the event log.
#[utoipa::path(post, path = "/v1/notes", tag = "cluster", request_body = NoteOrder,
    params(("Holdfast-Request-Id" = Option<String>, Header, description = "Idempotency key; a retry does not write a second note")),
    responses((status = 200, description = "Note recorded", body = Applied)))]
pub async fn note(
    State(api): State<Api>,
    caller: Caller,
    IdempotencyKey(request): IdempotencyKey,
    JsonBody(body): JsonBody<NoteOrder>,
) -> Result<Response, Failure> {
    let command = Command::Annotate {
        subject: body.subject,
        text: body.text,
    };
    Ok(issue(&api, &caller, request, command).await?.applied())
}

/// Enables or disables priority preemption.
#[utoipa::path(put, path = "/v1/preemption", tag = "cluster", request_body = PreemptionOrder,
    responses((status = 200, description = "Preemption policy updated", body = Applied)))]
pub async fn set_preemption(
    State(api): State<Api>,
    caller: Caller,
    IdempotencyKey(request): IdempotencyKey,
    JsonBody(body): JsonBody<PreemptionOrder>,
) -> Result<Response, Failure> {
    let preemption = body.run_ms.map(|run| Preemption { run: Span(run) });
    let command = Command::SetPreemption { preemption };
    Ok(issue(&api, &caller, request, command).await?.applied())
}

/// Returns the current prices.
#[utoipa::path(get, path = "/v1/tariff", tag = "cluster",
    params(("consistency" = Option<String>, Query, description = "`linearizable` (default) or `stale`")),
    responses((status = 200, description = "Prices", body = TariffView)))]
pub async fn tariff(reading: Reading) -> Result<Response, Failure> {
    let tariff = tariff_of(&reading.state);
    Ok(reading.respond(&TariffView { tariff }))
}

/// Returns the prices in force, which are empty before the cluster has any.
pub(crate) fn tariff_of(state: &Machine) -> Tariff {
    let current = state.tariffs.get(&state.cluster.tariff);
    current.map(|tariff| Tariff::clone(tariff)).unwrap_or_else(|| Tariff {
        version: 0,
        currency: String::new(),
        prices: Vec::new(),
    })
}

/// Sets the prices for new leases.
#[utoipa::path(put, path = "/v1/tariff", tag = "cluster", request_body = TariffView,
    responses((status = 200, description = "Prices updated", body = Applied)))]
pub async fn set_tariff(
    State(api): State<Api>,
    caller: Caller,
    IdempotencyKey(request): IdempotencyKey,
    Resolved(body): Resolved<TariffView>,
) -> Result<Response, Failure> {
    Ok(issue(&api, &caller, request, Command::SetTariff(body.tariff))
        .await?
        .applied())
}

/// The currency of a tariff; empty when there is none.
pub fn currency_of(state: &Machine, tariff: u32) -> String {
    state.currency(tariff).to_owned()
}
