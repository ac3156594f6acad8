//! Commits a new cluster's first log entries, waits for the node to register, and builds its startup summary.

use std::collections::BTreeMap;
use std::time::Duration;

use holdfast_base::bearer::BearerToken;
use holdfast_base::join::JoinToken;
use holdfast_consensus::Outcome;
use holdfast_control::context::{Fatal, Shared};
use holdfast_proto::catalog;
use holdfast_proto::command::{Command, Envelope, InitCluster, by_node};
use holdfast_proto::id::{Era, NodeId, TenantId};
use holdfast_proto::limits::JOIN_TOKEN_MS_DEFAULT;
use holdfast_proto::node::{NodeRole, NodeSpec};
use holdfast_proto::tariff::Tariff;
use holdfast_proto::tenant::{AccessToken, Principal, Quota, Role};
use holdfast_proto::time::Span;
use holdfast_proto::version::LATEST;
use holdfast_storage::types::Peer;
use tokio::sync::watch;

use super::bootstrap::NodeSetup;
use crate::cli::daemon::{DaemonError, StartupSummary};

/// The tenant of an operator's lease that names none.
const DEFAULT_TENANT: &str = "default";
/// Timeout for a new node to register. It may have to fetch a snapshot first.
const REGISTRATION_TIMEOUT: Duration = Duration::from_secs(120);
/// Longest wait for a new cluster to reach the latest version. It takes one entry for each version.
const VERSION_TIMEOUT: Duration = Duration::from_secs(10);

/// Initializes Raft with this node as the only voter, then commits the cluster's identity, tariff, operator token and
/// default tenant. Returns the token.
pub(super) async fn init_cluster(shared: &Shared, setup: &NodeSetup) -> Result<BearerToken, DaemonError> {
    let address = setup.sockets.address.to_string();
    let members = BTreeMap::from([(shared.me.0, Peer { address })]);
    if let Err(error) = shared.replica.raft().initialize(members).await {
        // Expected when an interrupted bootstrap is resumed.
        tracing::info!(%error, "the Raft log is already initialized");
    }
    let operator = setup.operator_token()?;
    // A restored cluster already has state, except for its identity and nodes.
    let before = (shared.state)();
    let init = first_entry(shared, setup, &operator, before.cluster.era)?;
    let first = shared
        .propose
        .propose(by_node(shared.me, Command::InitCluster(Box::new(init))))
        .await;
    let has_token = (shared.state)().access_tokens.contains_key(&operator.id);
    match first {
        // An interrupted bootstrap already committed this entry.
        Outcome::Refused { .. } if has_token => {}
        outcome => require_applied(outcome, "the first entry")?,
    }
    let tenant: TenantId = DEFAULT_TENANT.parse().map_err(|error| DaemonError::failed(&error))?;
    if before.tenants.contains_key(&tenant) {
        return Ok(operator);
    }
    let quota = Quota { devices_max: u32::MAX };
    let set = by_operator(shared.me, &operator, Command::SetTenant { tenant, quota });
    require_applied(shared.propose.propose(set).await, "the first tenant")?;
    Ok(operator)
}

/// Builds the command that starts a cluster, or a new era after a restore or recovery.
pub(super) fn first_entry(
    shared: &Shared,
    setup: &NodeSetup,
    operator: &BearerToken,
    era: Era,
) -> Result<InitCluster, DaemonError> {
    let before = (shared.state)();
    let key = setup
        .identity
        .key_digest()
        .map_err(|error| DaemonError::failed(&error))?;
    Ok(InitCluster {
        cluster: setup.identity.cluster,
        era,
        node: NodeSpec {
            node: shared.me,
            label: setup.label.clone(),
            zone: setup.zone.clone(),
            role: setup.role,
            address: setup.sockets.address.clone(),
            key,
        },
        operator: AccessToken {
            token: operator.id,
            secret: operator.digest(),
            role: Role::Operator,
            tenant: None,
            project: None,
            note: "made by init".to_owned(),
            expires: None,
        },
        tariff: before
            .tariffs
            .get(&before.cluster.tariff)
            .map_or_else(catalog::first_tariff, |tariff| Tariff::clone(tariff)),
    })
}

pub(super) fn require_applied(outcome: Outcome, what: &str) -> Result<(), DaemonError> {
    match outcome {
        Outcome::Applied { .. } => Ok(()),
        Outcome::Refused { rejection, .. } => Err(DaemonError::rejected(&rejection)),
        Outcome::Unknown { reason } => Err(DaemonError {
            reason: format!("cannot commit {what}: {reason}"),
            exit_code: 70,
        }),
    }
}

/// Wraps a command so that it runs with the operator token's permissions.
fn by_operator(me: NodeId, operator: &BearerToken, command: Command) -> Envelope {
    let principal = Principal::Bearer {
        token: operator.id,
        role: Role::Operator,
        tenant: None,
    };
    Envelope {
        principal,
        ..by_node(me, command)
    }
}

/// Waits until this incarnation of a new node is registered. A restarting node does not wait, because the rest of its
/// cluster may still be down.
pub(super) async fn wait_registered(
    shared: &Shared,
    setup: &NodeSetup,
    stopped: &mut watch::Receiver<Option<Fatal>>,
) -> Result<(), DaemonError> {
    if !setup.bootstraps && setup.file.established {
        return Ok(());
    }
    let mut applied = shared.source.applied();
    let registered = async {
        loop {
            let registered_incarnation = (shared.state)().nodes.get(&shared.me).and_then(|node| node.incarnation);
            if registered_incarnation == Some(shared.incarnation) {
                return;
            }
            if applied.changed().await.is_none() {
                // The replica has stopped. Let the `stopped` branch report the cause.
                std::future::pending::<()>().await;
            }
        }
    };
    let why = tokio::select! {
        registered = tokio::time::timeout(REGISTRATION_TIMEOUT, registered) => match registered {
            Ok(()) => return Ok(()),
            Err(_) => format!("registration timed out after {REGISTRATION_TIMEOUT:?}"),
        },
        fatal = stopped.wait_for(Option::is_some) => {
            fatal.ok().and_then(|fatal| fatal.clone()).map_or_else(String::new, |Fatal(why)| why)
        }
    };
    Err(DaemonError {
        reason: format!("cannot add the node to the cluster: {why}"),
        exit_code: 70,
    })
}

/// Waits until a new cluster has the latest version, so that the next command of a script is not rejected as too new.
pub(super) async fn wait_latest_version(shared: &Shared) {
    let mut applied = shared.source.applied();
    let raised = async { while (shared.state)().cluster.level < LATEST && applied.changed().await.is_some() {} };
    if tokio::time::timeout(VERSION_TIMEOUT, raised).await.is_err() {
        tracing::warn!("the cluster is not at version {LATEST} yet");
    }
}

/// Builds the startup summary. Given an operator token, also creates the first join token.
pub(super) async fn startup_summary(
    shared: &Shared,
    setup: &NodeSetup,
    operator: Option<BearerToken>,
    devices: u32,
) -> Result<StartupSummary, DaemonError> {
    let address = setup.sockets.address.to_string();
    let join_line = match &operator {
        None => None,
        Some(operator) => {
            let ca_fingerprint = setup
                .identity
                .ca_fingerprint()
                .map_err(|error| DaemonError::failed(&error))?;
            let token = JoinToken::generate(NodeRole::Replica, ca_fingerprint, &*shared.entropy);
            // `life` is the token's time to live.
            let command = Command::CreateJoinToken {
                token: token.id,
                secret: token.digest(),
                role: NodeRole::Replica,
                life: Span(JOIN_TOKEN_MS_DEFAULT),
            };
            let envelope = by_operator(shared.me, operator, command);
            match shared.propose.propose(envelope).await {
                Outcome::Applied { .. } => Some(format!("holdfast join {address} --token {}", token.reveal())),
                other => {
                    tracing::warn!(?other, "cannot create the initial join token");
                    None
                }
            }
        }
    };
    Ok(StartupSummary {
        cluster: setup.identity.cluster,
        node: shared.me,
        authority: setup.identity.ca_certificate().clone(),
        address,
        role: setup.role,
        devices,
        operator,
        join_line,
    })
}
