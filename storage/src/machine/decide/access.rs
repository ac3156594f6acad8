//! Authorizes commands: the token must be valid, the node must be a cluster member, and the origin table must permit
//! the command.

use holdfast_proto::command::{Command, Envelope};
use holdfast_proto::id::NodeId;
use holdfast_proto::node::NodeRole;
use holdfast_proto::origin;
use holdfast_proto::rejection::Rejection;
use holdfast_proto::tenant::Principal;

use super::super::draft::Draft;

pub(super) fn check(draft: &Draft, envelope: &Envelope) -> Result<(), Rejection> {
    let is_init = matches!(envelope.command, Command::InitCluster(_));
    let initialized = draft.state().cluster.id.is_some();
    // Only `InitCluster` is valid before initialization. Afterwards it is valid only for disaster recovery.
    if initialized == is_init && !starts_new_era(draft, envelope) {
        return Err(Rejection::ClusterState { initialized });
    }
    if !is_init {
        draft.node(envelope.origin)?;
        check_principal(draft, envelope)?;
    }
    let voters = &draft.state().cluster.voters;
    let may_lead = |node: NodeId| voters.contains(&node) || records_self_as_voter(draft, &envelope.command, node);
    match origin::permits(&envelope.command, &envelope.principal, envelope.origin, may_lead) {
        true => Ok(()),
        false => Err(not_allowed(envelope)),
    }
}

/// Whether a surviving voter is starting a new era of the same cluster after losing quorum.
fn starts_new_era(draft: &Draft, envelope: &Envelope) -> bool {
    let Command::InitCluster(init) = &envelope.command else {
        return false;
    };
    let cluster = &draft.state().cluster;
    cluster.id == Some(init.cluster) && init.era > cluster.era && cluster.voters.contains(&envelope.origin)
}

/// Whether a node is recording a voter set that includes itself. A new voter can be elected leader before that set is
/// recorded, and then no other node could record it.
fn records_self_as_voter(draft: &Draft, command: &Command, node: NodeId) -> bool {
    let Command::RecordVoters { voters } = command else {
        return false;
    };
    let known = draft.state().nodes.get(&node);
    voters.contains(&node) && known.is_some_and(|node| node.spec.role != NodeRole::Worker)
}

/// Validates the caller's token or node identity against the current state.
fn check_principal(draft: &Draft, envelope: &Envelope) -> Result<(), Rejection> {
    let (token, role, tenant) = match &envelope.principal {
        Principal::Node(node) => return draft.node(*node).map(drop),
        Principal::Bearer { token, role, tenant } => (*token, role, tenant),
    };
    let access = draft
        .state()
        .access_tokens
        .get(&token)
        .ok_or(Rejection::TokenUnknown { token })?;
    if access.revoked {
        return Err(Rejection::TokenRevoked { token });
    }
    if let Some(expired) = access.token.expires.filter(|expires| *expires <= draft.at()) {
        return Err(Rejection::TokenExpired { token, expired });
    }
    let is_project_allowed = access.token.project.is_none() || access.token.project == envelope.project;
    if access.token.role != *role || access.token.tenant != *tenant || !is_project_allowed {
        return Err(not_allowed(envelope));
    }
    Ok(())
}

fn not_allowed(envelope: &Envelope) -> Rejection {
    let who = match &envelope.principal {
        Principal::Bearer { token, .. } => format!("the bearer of {token}"),
        Principal::Node(node) if *node == envelope.origin => format!("node {node}"),
        Principal::Node(node) => format!("node {node} through node {}", envelope.origin),
    };
    Rejection::OriginNotAllowed {
        who,
        command: envelope.command.name().to_owned(),
    }
}
