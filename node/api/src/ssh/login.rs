//! Authorizes SSH logins, and connects their channels to workloads.
//!
//! The user name includes the tenant, because any tenant can store someone else's public key. If the key chose the tenant, that
//! person could end up in a stranger's lease.

use std::sync::Arc;

use axum::http::header::{CONNECTION, SEC_WEBSOCKET_KEY, SEC_WEBSOCKET_VERSION, UPGRADE};
use axum::http::{HeaderMap, HeaderValue};
use futures_util::future::BoxFuture;
use holdfast_client::connection;
use holdfast_client::ssh::OTHERS_SUFFIX;
use holdfast_client::wire::job::{Control, Frame};
use holdfast_proto::billing::account::Status;
use holdfast_proto::fields::Entity;
use holdfast_proto::id::{LeaseId, Name, NodeId, TenantId};
use holdfast_proto::lease::LeaseStatus;
use holdfast_proto::limits::NAME_BYTES_MAX;
use holdfast_proto::rejection::status_name;
use holdfast_proto::volume::{VolumeKind, VolumeName};
use holdfast_ssh::backend::{Cluster, Login};
use holdfast_storage::machine::State;
use holdfast_storage::machine::state::Lease;
use tokio::sync::mpsc::{Receiver, Sender};

use crate::account::notice::cause_suffix;
use crate::admission::{Party, Permit};
use crate::auth::{Caller, grant, token_time};
use crate::connect::terminal::{self, Watch};
use crate::problem::Failure;
use crate::{Api, forward, read, revocation};

/// Maximum length of an SSH user name: `NAME+TENANT+RANK`.
const USER_BYTES_MAX: usize = 3 * NAME_BYTES_MAX;
/// The only tenant that a user name may omit.
const DEFAULT_TENANT: &str = "default";

struct KeyLogin {
    api: Api,
    user: String,
    tenant: TenantId,
    name: Name,
    key: String,
    party: Party,
    /// The connection's permit under the tenant's stream limit, or why it was denied.
    slot: Result<Permit, String>,
}

fn detail(failure: Failure) -> String {
    failure.problem().detail.clone()
}

/// Returns the tenant and name of a valid key. If the user name omits the tenant, any tenant's key matches, so that the
/// login can report the omission.
fn find_key(api: &Api, user: &str, key: &str) -> Option<(TenantId, Name)> {
    let (state, named) = (api.parts().committed.state(), user.split('+').nth(1));
    let valid_keys = state.ssh_keys().filter(|(tenant, _, stored)| {
        named.is_none_or(|named| named == tenant.as_str())
            && stored.public_key() == key
            && state.ssh_key_token(tenant, stored, token_time(api)).is_some()
    });
    let (tenant, name, _) = valid_keys.min_by_key(|(tenant, ..)| tenant.as_str() != DEFAULT_TENANT)?;
    (user.len() <= USER_BYTES_MAX).then(|| (tenant.clone(), name.clone()))
}

impl Cluster for Api {
    fn refresh(&self) -> BoxFuture<'_, ()> {
        // Without a leader, fall back on this replica's state.
        Box::pin(async { drop(read::fresh(self).await) })
    }

    fn accepts(&self, user: &str, key: &str) -> bool {
        find_key(self, user, key).is_some()
    }

    fn login(&self, user: &str, key: &str) -> Option<Arc<dyn Login>> {
        let (tenant, name) = find_key(self, user, key)?;
        let state = self.parts().committed.state();
        let token = state
            .ssh_key(&tenant, &name)
            .and_then(|key| state.ssh_key_token(&tenant, key, token_time(self)));
        let member = token.map(Caller::of).filter(Caller::is_member);
        let party = member.map_or_else(|| Party::Tenant(tenant.clone()), |member| self.party(&member));
        let slot = self.admit_stream(&party).map_err(detail);
        let (api, user, key) = (self.clone(), user.to_owned(), key.to_owned());
        Some(Arc::new(KeyLogin {
            api,
            user,
            tenant,
            name,
            key,
            party,
            slot,
        }))
    }

    fn servers(&self) -> Vec<(String, u16)> {
        let state = self.parts().committed.state();
        let others = super::servers(&state)
            .into_iter()
            .filter(|(node, _)| node.spec.node != self.parts().node);
        others
            .map(|(node, ssh)| (node.spec.address.host.clone(), ssh.port))
            .collect()
    }
}

/// Finds a tenant's workspace, or its live lease with this ID or name. The caller's own hide those of colleagues.
fn find_lease<'a>(state: &'a State, caller: &Caller, tenant: &TenantId, name: &Name) -> Result<&'a Lease, String> {
    let id = name.as_str().parse::<LeaseId>().ok();
    let workspace = |name: &Name| {
        let found = state.volume(&VolumeName::new(tenant, VolumeKind::Workspace, name));
        found.ok().filter(|found| caller.sees_volume(state, found.name))
    };
    // `ssh-config` names a colleague's workspace so, and a lease of the caller's must not take that entry over.
    let pinned = name
        .as_str()
        .strip_suffix(OTHERS_SUFFIX)
        .and_then(|stem| workspace(&stem.parse().ok()?));
    let is_own = |id: LeaseId| state.ownership(&Entity::Lease(id)).owner == state.user_of(caller.token);
    let mut found = Vec::from_iter(state.live_leases().filter(|lease| {
        lease.requested.tenant == *tenant
            && (Some(lease.id()) == id || lease.requested.label.as_ref() == Some(name))
            && caller.sees_lease(state, tenant, lease.id())
    }));
    let has_own = found.iter().any(|lease| is_own(lease.id()));
    found.retain(|lease| !has_own || is_own(lease.id()));
    let named = workspace(name).filter(|workspace| !has_own || is_own(workspace.id()));
    if let Some(workspace) = named.or(pinned.filter(|_| found.is_empty())) {
        let name = &workspace.name.name;
        let lease = state
            .writer_of(workspace)
            .filter(|lease| !matches!(lease.status, LeaseStatus::Ending(_)));
        return lease.ok_or_else(|| {
            let last = workspace.status.writer.and_then(|id| state.leases.get(&id));
            let cause = last.map(|last| cause_suffix(state, last)).unwrap_or_default();
            format!("workspace {name} is stopped{cause}; start it with `holdfast workspace start {name}`")
        });
    }
    match (found.first(), found.get(1)) {
        (Some(lease), None) => Ok(lease),
        (Some(lease), Some(_)) => Err(format!(
            "several leases are named {name}; use an ID, such as {}",
            lease.id()
        )),
        (None, _) => Err(format!(
            "tenant {tenant} has no workspace or running lease named {name}"
        )),
    }
}

impl KeyLogin {
    /// Returns the caller for the token that currently backs the key.
    fn caller(&self) -> Result<Caller, String> {
        self.slot.as_ref()?;
        let (state, Self { tenant, name, .. }) = (self.api.parts().committed.state(), self);
        if state.books.account(tenant).status != Status::Active {
            return Err(format!("tenant {tenant} is suspended or closed"));
        }
        let key = state.ssh_key(tenant, name).filter(|key| key.public_key() == self.key);
        let key = key.ok_or_else(|| format!("SSH key {name} was removed"))?;
        let token = state.ssh_key_token(tenant, key, token_time(&self.api)).map(Caller::of);
        token.ok_or_else(|| format!("the token of SSH key {name} was revoked or has expired"))
    }

    /// Each channel resolves its target again, so a tunnel follows a workspace that moves.
    fn target(&self, caller: &Caller) -> Result<(LeaseId, u32, NodeId), String> {
        let parsed = match self.user.split('+').collect::<Vec<_>>()[..] {
            [name] if self.tenant.as_str() == DEFAULT_TENANT => name.parse::<Name>().ok().zip(Some(0)),
            [name, _] => name.parse().ok().zip(Some(0)),
            [name, _, rank] => name.parse().ok().zip(rank.parse().ok()),
            _ => None,
        };
        let (name, rank) = parsed
            .ok_or("the user name must be NAME+TENANT or NAME+TENANT+RANK, with a workspace's or lease's name")?;
        let state = self.api.parts().committed.state();
        let lease = find_lease(&state, caller, &self.tenant, &name)?;
        crate::array::require_workload(&state, caller, lease.id()).map_err(detail)?;
        if lease.status != LeaseStatus::Active {
            return Err(format!(
                "{name} is {}, not running; see `holdfast why {}`",
                status_name(lease.status),
                lease.id()
            ));
        }
        Ok((lease.id(), rank, forward::node_of(lease, rank).map_err(detail)?))
    }

    async fn serve(&self, input: Receiver<Frame>, output: Sender<Frame>) -> Result<u8, String> {
        let (api, party) = (&self.api, &self.party);
        drop(api.admit_requests(party, 1).map_err(detail)?);
        let _slot = api.admit_stream(party).map_err(detail)?;
        let caller = self.caller()?;
        let target = self.target(&caller)?;
        let unshared = async {
            // The key may be rebound to the same person's newer token. If no valid token remains, `ended` closes the
            // connection.
            let is_denied = |caller: Caller| !caller.sees_lease(&api.parts().committed.state(), &self.tenant, target.0);
            while !self.caller().is_ok_and(is_denied) {
                tokio::time::sleep(revocation::CHECK_INTERVAL).await;
            }
        };
        tokio::select! {
            served = self.attach(&caller, target, input, output) => served,
            () = unshared => Err(revocation::UNSHARED.to_owned()),
        }
    }

    async fn attach(
        &self,
        caller: &Caller,
        (lease, rank, node): (LeaseId, u32, NodeId),
        input: Receiver<Frame>,
        output: Sender<Frame>,
    ) -> Result<u8, String> {
        let (api, token) = (&self.api, caller.token);
        if node == api.parts().node {
            return terminal::serve(api, lease, input, output).await.map_err(detail);
        }
        // A fixed WebSocket key is safe: it only guards against caching proxies, and nodes connect directly.
        let handshake = [
            (CONNECTION, "upgrade"),
            (UPGRADE, "websocket"),
            (SEC_WEBSOCKET_VERSION, "13"),
            (SEC_WEBSOCKET_KEY, "AAAAAAAAAAAAAAAAAAAAAA=="),
        ];
        let headers = HeaderMap::from_iter(handshake.map(|(name, value)| (name, HeaderValue::from_static(value))));
        let (path, grant) = (
            format!("/v1/leases/{lease}/connect?rank={rank}"),
            grant::issue_header(api, token, node, lease),
        );
        let response = forward::get_with(api, node, grant, &path, &headers, None).await;
        relay(node, &Watch::new(api, lease), response.map_err(detail)?, input, output).await
    }
}

async fn relay(
    node: NodeId,
    watch: &Watch<'_>,
    response: reqwest::Response,
    mut input: Receiver<Frame>,
    output: Sender<Frame>,
) -> Result<u8, String> {
    let lost = |_| {
        let why = watch.closure().map(|why| format!("; {why}"));
        format!("the connection to the lease's node was lost{}", why.unwrap_or_default())
    };
    let (mut sender, mut receiver) = connection::upgrade(node.to_string(), response).await.map_err(lost)?;
    let send = async {
        while let Some(frame) = input.recv().await
            && sender.send(frame).await
        {}
        std::future::pending().await
    };
    let receive = async {
        loop {
            match receiver.next().await.map_err(lost)? {
                Frame::Control(Control::Exit(code)) => return Ok(code),
                Frame::Control(Control::Error(reason)) => return Err(reason),
                frame => drop(output.send(frame).await),
            }
        }
    };
    tokio::select! { never = send => never, ended = receive => ended }
}

impl Login for KeyLogin {
    fn connect(&self, input: Receiver<Frame>, output: Sender<Frame>) -> BoxFuture<'_, Result<u8, String>> {
        Box::pin(self.serve(input, output))
    }

    fn has_sessions(&self) -> bool {
        self.api.parts().committed.state().cluster.level >= holdfast_proto::version::RELEASE_0_4
    }

    fn notice(&self) -> Option<String> {
        let (caller, state) = (self.caller().ok()?, self.api.parts().committed.state());
        let (lease, ..) = self.target(&caller).ok()?;
        let owner = state.ownership(&Entity::Lease(lease)).owner;
        let name = self.user.split('+').next().filter(|name| *name != lease.to_string())?;
        (owner != state.user_of(caller.token))
            .then(|| format!("{name} is {lease}, which belongs to {}", owner.unwrap_or("the tenant")))
    }

    fn ended(&self) -> BoxFuture<'_, String> {
        Box::pin(async {
            loop {
                match self.caller() {
                    Ok(_) => tokio::time::sleep(revocation::CHECK_INTERVAL).await,
                    Err(reason) => return reason,
                }
            }
        })
    }
}
