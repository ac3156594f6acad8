//! Garbage-collects removed nodes, revoked or expired tokens and rejected sign-ups, by mark and sweep at month end.
//!
//! Month ends are counted instead of time, because a clock that jumps ahead closes only one month.

use std::collections::BTreeSet;
use std::sync::Arc;

use holdfast_proto::customer::sign_up::ApplicationStatus;
use holdfast_proto::fields::Entity;
use holdfast_proto::id::NodeId;
use holdfast_proto::node::NodeStatus;
use holdfast_proto::time::Timestamp;

use super::super::state::State;

/// Whole months for which obsolete entities are kept, so that history and the audit log can still name them.
const MONTHS_KEPT: u8 = 3;

pub(super) fn close_month(state: &mut State, end: Timestamp) {
    let marked = std::mem::take(&mut state.books.obsolete);
    let obsolete = obsolete_nodes(state)
        .chain(obsolete_tokens(state, end))
        .chain(rejected_applicants(state));
    for entity in obsolete.collect::<Vec<_>>() {
        match marked.get(&entity).map_or(0, |months| months + 1) {
            MONTHS_KEPT.. => forget(state, &entity),
            months => drop(state.books.obsolete.insert(entity, months)),
        }
    }
}

fn obsolete_nodes(state: &State) -> impl Iterator<Item = Entity> {
    let removed = state.nodes.values().filter(|node| node.status == NodeStatus::Removed);
    let placed: BTreeSet<NodeId> = state.live_leases().flat_map(|lease| lease.nodes()).collect();
    removed
        .map(|node| node.spec.node)
        .filter(move |node| !placed.contains(node) && !state.cluster.voters.contains(node))
        .map(Entity::Node)
}

/// Revoked or expired tokens that operators issued. [`State::forget_old_tokens`] collects sessions and tenants' own.
fn obsolete_tokens(state: &State, end: Timestamp) -> impl Iterator<Item = Entity> {
    let issued = || {
        let all = state.access_tokens.iter();
        all.filter(|(id, _)| state.person_of(**id).is_none() && state.parent_of(**id).is_none())
    };
    // Payment providers identify the cluster by its first token.
    let first = issued().min_by_key(|(_, access)| access.created).map(|(id, _)| *id);
    let keys = state.ssh_keys().filter_map(|(.., key)| key.token);
    let webhooks = state.webhooks.values().map(|hook| hook.token);
    let needed: BTreeSet<_> = keys.chain(webhooks).chain(first).collect();
    issued()
        .filter(move |(_, access)| access.revoked || access.token.expires.is_some_and(|at| at <= end))
        .filter(move |(id, _)| !needed.contains(*id))
        .map(|(id, _)| Entity::Token(*id))
}

/// Rejected applicants, unless a tenant has them as members and so needs their addresses.
fn rejected_applicants(state: &State) -> impl Iterator<Item = Entity> {
    let members = state.tenants.keys().flat_map(|tenant| state.members_of(tenant));
    let members: BTreeSet<&str> = members.map(|(user, _)| user).collect();
    state
        .applications()
        .filter(move |(person, sign_up)| sign_up.status == ApplicationStatus::Rejected && !members.contains(person))
        .map(|(person, _)| Entity::Person(person.to_owned()))
}

fn forget(state: &mut State, entity: &Entity) {
    state.fields.remove(entity);
    match entity {
        Entity::Token(token) => drop(state.access_tokens.remove(token)),
        Entity::Node(node) => {
            state.nodes.remove(node);
            state.books.tombstones.insert(*node, ());
            for name in state.services.clone().keys() {
                if let Some(service) = state.services.get_mut(name) {
                    Arc::make_mut(service).traffic.serials.remove(node);
                }
            }
        }
        _ => {}
    }
}

impl State {
    /// Returns every node that was ever removed. Nodes ignore the expiry of peer certificates, so this list must never
    /// shrink.
    #[doc(hidden)]
    pub fn removed_nodes(&self) -> impl Iterator<Item = NodeId> {
        let recent = self.nodes.values().filter(|node| node.status == NodeStatus::Removed);
        recent
            .map(|node| node.spec.node)
            .chain(self.books.tombstones.keys().copied())
    }
}
