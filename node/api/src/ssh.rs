//! `/v1/ssh` and `/v1/ssh-keys`: where nodes accept SSH, and the keys that may log in.

mod login;

use axum::extract::{Path, Query, State};
use axum::http::StatusCode;
use axum::response::Response;
use holdfast_client::wire::cluster::Applied;
use holdfast_client::wire::ssh::{SshKeyList, SshKeyOrder, SshKeyView, SshView};
use holdfast_proto::command::Command;
use holdfast_proto::fields::Entity;
use holdfast_proto::id::{Name, TenantId};
use holdfast_proto::node::NodeStatus;
use holdfast_proto::setting::Setting;
use holdfast_proto::ssh::{SshKey, SshServer};
use holdfast_ssh::Config;
use holdfast_ssh::key::Key;
use holdfast_storage::machine::State as Machine;
use holdfast_storage::machine::state::Node;

use crate::Api;
use crate::auth::{Caller, OfTenant, tenant_of, token_time};
use crate::body::{IdempotencyKey, JsonBody};
use crate::command::issue;
use crate::problem::Failure;
use crate::public_address;
use crate::read::{self, Reading};
use crate::secret::ListQuery;

/// The nodes that have the host key, ready ones first. A worker's claim to have it is not trusted.
fn servers(state: &Machine) -> Vec<(&Node, &SshServer)> {
    let trusted = state.nodes.iter().filter(|(id, _)| state.may_vote(**id));
    let servers = trusted.filter_map(|(id, node)| Some((&**node, state.host_of(*id)?.ssh.as_ref()?)));
    let mut servers: Vec<_> = servers.filter(|(_, ssh)| ssh.host_key.is_some()).collect();
    servers.sort_by_key(|(node, ssh)| (node.status != NodeStatus::Ready, ssh.address.is_none()));
    servers
}

fn addresses(state: &Machine) -> Vec<String> {
    let (mut ranked, mut addresses) = (Vec::new(), Vec::new());
    for (node, ssh) in servers(state) {
        let (is_down, mut own) = (node.status != NodeStatus::Ready, node.spec.address.clone());
        own.main_port = ssh.port;
        let public = ssh
            .address
            .clone()
            .or_else(|| public_address::of_port(state, node, ssh.port));
        ranked.extend(public.map(|address| ((is_down, false), address)));
        // Clients try each address in turn, so the node's own remains as a fallback.
        ranked.extend(ssh.address.is_none().then(|| ((is_down, true), own.to_string())));
    }
    ranked.sort_by_key(|(rank, _)| *rank);
    for (_, address) in ranked {
        if !addresses.contains(&address) {
            addresses.push(address);
        }
    }
    addresses
}

/// Returns the OpenSSH command for a workspace, unless no node serves SSH.
pub(crate) fn command(state: &Machine, tenant: &TenantId, name: &Name) -> Option<String> {
    let addresses = addresses(state);
    let (host, port) = addresses.iter().find_map(|address| Config::split_address(address))?;
    Some(format!("ssh -p {port} {name}+{tenant}@{host}"))
}

/// Shows the SSH host key and addresses. The user name is `LEASE+TENANT` or `LEASE+TENANT+RANK`.
#[utoipa::path(get, path = "/v1/ssh", tag = "leases", operation_id = "show_ssh",
    params(("consistency" = Option<String>, Query, description = "`linearizable` (default) or `stale`")),
    responses((status = 200, description = "SSH servers", body = SshView)))]
pub(crate) async fn show(reading: Reading) -> Response {
    let key = servers(&reading.state)
        .into_iter()
        .find_map(|(_, ssh)| ssh.host_key.as_ref()?.parse::<Key>().ok());
    let mut view = SshView::default();
    (view.host_key, view.fingerprint) = key.map(|key| (key.text, key.fingerprint)).unzip();
    view.addresses = addresses(&reading.state);
    reading.respond(&view)
}

fn view(name: &Name, stored: &SshKey, owner: Option<&str>, active: bool) -> SshKeyView {
    let mut view = SshKeyView::default();
    (view.name, view.public_key) = (name.to_string(), stored.public_key().to_owned());
    (view.fingerprint, view.comment) = stored
        .line
        .parse()
        .map(|key: Key| (key.fingerprint, key.comment))
        .unwrap_or_default();
    (view.token, view.person) = (stored.token, stored.person.clone());
    (view.created_ms, view.active) = (stored.created.0, active);
    view.owner = owner.or(stored.person.as_deref()).map(str::to_owned);
    view
}

/// Lists a tenant's SSH keys.
#[utoipa::path(get, path = "/v1/ssh-keys", tag = "tenants", operation_id = "list_ssh_keys",
    params(("tenant" = Option<String>, Query, description = "The tenant, for an operator (default: `default`)"),
        ("consistency" = Option<String>, Query, description = "`linearizable` (default) or `stale`")),
    responses((status = 200, description = "SSH keys", body = SshKeyList)))]
pub(crate) async fn list(
    State(api): State<Api>,
    caller: Caller,
    reading: Reading,
    Query(query): Query<ListQuery>,
) -> Result<Response, Failure> {
    let (state, tenant, now) = (&reading.state, tenant_of(&caller, query.tenant)?, token_time(&api));
    let own = state.ssh_keys().filter(|(owner, ..)| **owner == tenant);
    let keys = own
        .map(|(_, name, key)| {
            let owner = state.ownership(&Entity::SshKey(tenant.clone(), name.clone())).owner;
            view(name, key, owner, state.ssh_key_token(&tenant, key, now).is_some())
        })
        .filter(|key| caller.acts_for(state, key.owner.as_deref()))
        .collect();
    Ok(reading.respond(&SshKeyList::new(tenant, keys)))
}

/// Stores a public key, which may log in to all of the tenant's leases. Adding it again binds it to the caller's token.
#[utoipa::path(post, path = "/v1/ssh-keys", tag = "tenants", operation_id = "add_ssh_key", request_body = SshKeyOrder,
    params(("tenant" = Option<String>, Query, description = "The tenant, for an operator (default: `default`)")),
    responses((status = 200, description = "Key stored", body = SshKeyView)))]
pub(crate) async fn add(
    State(api): State<Api>,
    caller: Caller,
    IdempotencyKey(request): IdempotencyKey,
    Query(query): Query<OfTenant>,
    JsonBody(order): JsonBody<SshKeyOrder>,
) -> Result<Response, Failure> {
    let tenant = tenant_of(&caller, query.tenant)?;
    let invalid = |error| {
        Failure::new(
            StatusCode::UNPROCESSABLE_ENTITY,
            "ssh-key-invalid",
            format!("invalid field `public_key`: {error}"),
        )
    };
    let key: Key = order.public_key.parse().map_err(invalid)?;
    let Reading { state, now, .. } = read::fresh(&api).await?;
    let existing = state
        .ssh_keys()
        .find(|(owner, _, stored)| **owner == tenant && stored.public_key() == key.text);
    let derived = format!("key-{:.8}", blake3::hash(key.text.as_bytes()).to_hex().as_str()).parse()?;
    let name = order
        .name
        .or(existing.map(|(_, name, _)| name.clone()))
        .unwrap_or(derived);
    let mut stored = SshKey::default();
    (stored.line, stored.created) = (key.line(), existing.map_or(now, |(.., old)| old.created));
    (stored.token, stored.person) = (Some(caller.token), state.person_of(caller.token).map(str::to_owned));
    let setting = Box::new(Setting::SshKey(tenant.clone(), name.clone(), Some(key.line())));
    let done = issue(&api, &caller, request, Command::Set { setting }).await?;
    // This replica may not have applied the command yet.
    let state = api.parts().committed.state();
    let applied = state
        .ssh_key(&tenant, &name)
        .filter(|_| state.applied.index >= done.index);
    let shown = view(&name, applied.unwrap_or(&stored), state.user_of(caller.token), true);
    Ok(done.respond(StatusCode::OK, &shown))
}

/// Removes an SSH key, and closes the connections that used it.
#[utoipa::path(delete, path = "/v1/ssh-keys/{name}", tag = "tenants", operation_id = "remove_ssh_key",
    params(("name" = String, Path, description = "Key name"),
        ("tenant" = Option<String>, Query, description = "The tenant, for an operator (default: `default`)")),
    responses((status = 200, description = "Key removed", body = Applied)))]
pub(crate) async fn remove(
    State(api): State<Api>,
    caller: Caller,
    IdempotencyKey(request): IdempotencyKey,
    Path(name): Path<String>,
    Query(query): Query<OfTenant>,
) -> Result<Response, Failure> {
    let setting = Box::new(Setting::SshKey(tenant_of(&caller, query.tenant)?, name.parse()?, None));
    Ok(issue(&api, &caller, request, Command::Set { setting }).await?.applied())
}
