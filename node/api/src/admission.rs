//! Admission control: how much of a node's API each tenant, member and anonymous address may use.
//!
//! Limits are per node, and [`holdfast_base::share`] divides them. [`crate::auth::require`] admits every request and its
//! connection, and [`delivery`] every response that is not small.

pub(crate) mod delivery;
mod queued;
pub(crate) mod rate;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use axum::http::StatusCode;
pub(crate) use holdfast_base::share::Party;
use holdfast_base::share::{Exhausted, Pool, Share};
use holdfast_client::wire::problem::code;
use holdfast_proto::billing::account::{Cause, Status};
use holdfast_proto::command::Command;
use holdfast_proto::id::TenantId;
use holdfast_proto::rejection::Rejection;
use holdfast_proto::tenant::Role;
use holdfast_storage::machine::State;
use holdfast_storage::machine::state::RequestName;
use serde::Deserialize;

use self::queued::QueuedBytes;
use self::rate::Rates;
use crate::auth::Caller;
use crate::problem::Failure;
use crate::read::fresh;
use crate::{Api, Limits};

/// Concurrent transfers on a node, and for one tenant. Each buffers several MiB.
const DOWNLOADS_MAX: (u64, u64) = (128, 16);
const UPLOADS_MAX: (u64, u64) = (48, 8);
/// The memory for complete responses that are waiting for their clients, in MiB.
const BUFFERS_MIB_MAX: (u64, u64) = (2_048, 512);
/// Connections that a tenant may keep beside those of its requests and streams.
const IDLE_CONNECTIONS_MAX: u64 = 1_024;
/// How long a client may leave a response unread. A person may pause a stream, for example in a pager.
const TRANSFER_IDLE_MAX: Duration = Duration::from_secs(120);
pub(crate) const STREAM_IDLE_MAX: Duration = Duration::from_secs(3_600);

/// One tenant's limits on one node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct TenantLimits {
    /// Requests served at once.
    pub in_flight_max: u16,
    /// Event streams, log streams and sessions open at once.
    pub streams_max: u16,
    /// Sustained request rate.
    pub requests_per_second: u32,
    /// Leases waiting in the cluster's queue.
    pub queued_leases_max: usize,
    /// The commands, variables and options of those leases together, in MiB. Every node keeps them in memory.
    pub queued_mib_max: u32,
}

impl Default for TenantLimits {
    fn default() -> Self {
        Self {
            in_flight_max: 256,
            streams_max: 1_024,
            requests_per_second: 5_000,
            queued_leases_max: 100_000,
            queued_mib_max: 160,
        }
    }
}

/// A share of the node, which is in use until the last clone is dropped. A handler that takes one before it builds a
/// streamed response adds it to the response's extensions, for [`delivery`].
#[derive(Debug, Clone)]
pub(crate) struct Permit {
    share: Arc<Share>,
    /// How long the client may leave its data unread.
    pub(crate) idle_max: Duration,
}

impl Permit {
    fn new(share: Share, idle_max: Duration) -> Self {
        let share = Arc::new(share);
        Self { share, idle_max }
    }

    /// Returns the number of requests that it admits.
    pub(crate) fn count(&self) -> usize {
        self.share.units() as usize
    }
}

/// The API's resources, and their use.
#[derive(Debug)]
pub(crate) struct Admission {
    limits: TenantLimits,
    pub(crate) connections: Pool,
    pub(crate) requests: Pool,
    pub(crate) streams: Pool,
    uploads: Pool,
    downloads: Pool,
    buffers: Pool,
    rates: Rates,
    queued: Mutex<BTreeMap<TenantId, QueuedBytes>>,
}

/// The descriptors that clients with a token may hold. The rest are for other clients, files and other nodes.
fn descriptors_max() -> u64 {
    let limit = rustix::process::getrlimit(rustix::process::Resource::Nofile).current;
    limit.map_or(u64::MAX, |files| files / 2)
}

impl Admission {
    pub(crate) fn new(node: &Limits, limits: TenantLimits) -> Self {
        let (requests, streams) = (u64::from(limits.in_flight_max), u64::from(limits.streams_max));
        let pool = |unit, (capacity, tenant_max)| Pool::new(unit, capacity, tenant_max);
        let connections = descriptors_max();
        Self {
            limits,
            connections: Pool::new(
                "connections",
                connections,
                (requests + streams + IDLE_CONNECTIONS_MAX).min(connections / 2),
            ),
            requests: Pool::new("open requests", node.in_flight_max as u64, requests),
            streams: Pool::new("open streams", node.streams_max as u64, streams),
            uploads: pool("uploads", UPLOADS_MAX),
            downloads: pool("downloads", DOWNLOADS_MAX),
            buffers: pool("MiB of unread responses", BUFFERS_MIB_MAX),
            rates: Rates::default(),
            queued: Mutex::default(),
        }
    }
}

impl From<Exhausted> for Failure {
    /// Both responses have the code `busy`, which every client retries.
    fn from(exhausted: Exhausted) -> Self {
        let status = match exhausted {
            Exhausted::Share(..) => StatusCode::TOO_MANY_REQUESTS,
            _ => StatusCode::SERVICE_UNAVAILABLE,
        };
        Self::new(status, code::BUSY, exhausted.to_string())
    }
}

/// Rejects a suspended or closed tenant before the node stores or fetches anything for it.
pub(crate) async fn require_active(api: &Api, tenant: &TenantId) -> Result<(), Failure> {
    let blocked = |state: &State| match state.books.account(tenant).status {
        Status::Active => None,
        Status::Suspended => Some(Cause::Suspended),
        Status::Closed => Some(Cause::Closed),
    };
    if blocked(&api.parts.committed.state()).is_none() {
        return Ok(());
    }
    // This replica may not have seen the account reopen yet.
    blocked(&fresh(api).await?.state).map_or(Ok(()), |cause| {
        let tenant = tenant.clone();
        Err(Failure::rejected(Rejection::AccountBlocked { tenant, cause }, None))
    })
}

impl Api {
    /// The party whose share a caller uses. An operator's token, or one for all tenants, uses the node's.
    pub(crate) fn party(&self, caller: &Caller) -> Party {
        match &caller.tenant {
            Some(tenant) if caller.is_member() => Party::of(tenant, self.parts.committed.state().user_of(caller.token)),
            Some(tenant) if caller.role != Role::Operator => Party::Tenant(tenant.clone()),
            _ => Party::Node,
        }
    }

    /// Admits at least one and up to `wanted` requests.
    pub(crate) fn admit_requests(&self, party: &Party, wanted: usize) -> Result<Permit, Failure> {
        let mut share = self.admission.requests.take_up_to(party, wanted as u64)?;
        let rate = self.admission.limits.requests_per_second.into();
        let rated = match party {
            Party::Node => return Ok(Permit::new(share, TRANSFER_IDLE_MAX)),
            Party::Member(tenant, _) => &Party::Tenant(tenant.clone()),
            other => other,
        };
        share.shrink_to(
            self.admission
                .rates
                .take(rated, self.parts.clock.boot_ms(), rate, share.units()),
        );
        match share.units() {
            0 => Err(Exhausted::Share(rated.clone(), rate, "requests per second").into()),
            _ => Ok(Permit::new(share, TRANSFER_IDLE_MAX)),
        }
    }

    /// Admits a stream or a session.
    pub(crate) fn admit_stream(&self, party: &Party) -> Result<Permit, Failure> {
        Ok(Permit::new(self.admission.streams.take(party)?, STREAM_IDLE_MAX))
    }

    pub(crate) fn admit_download(&self, party: &Party) -> Result<Permit, Failure> {
        Ok(Permit::new(self.admission.downloads.take(party)?, TRANSFER_IDLE_MAX))
    }

    /// Waits until an upload may begin.
    pub(crate) async fn admit_upload(&self, party: &Party) -> Permit {
        Permit::new(self.admission.uploads.wait(party, 1).await, TRANSFER_IDLE_MAX)
    }

    /// Admits a complete response of this size. However large, one fits in a member's share.
    fn admit_buffer(&self, party: &Party, bytes: u64) -> Result<Permit, Failure> {
        let mut share = self.admission.buffers.empty(party);
        share.grow_to(bytes.div_ceil(1 << 20).min(BUFFERS_MIB_MAX.1 / 2))?;
        Ok(Permit::new(share, TRANSFER_IDLE_MAX))
    }

    /// Rejects a new lease of a tenant whose queue is full. Requests already in flight may overshoot the limit.
    pub(crate) fn admit_lease(&self, party: &Party, request: &RequestName, command: &Command) -> Result<(), Failure> {
        let (Some(bytes), Party::Tenant(tenant) | Party::Member(tenant, _)) = (queued::of_command(command), party)
        else {
            return Ok(());
        };
        let (state, limits) = (self.parts.committed.state(), self.admission.limits);
        let (leases_max, mib) = (limits.queued_leases_max, limits.queued_mib_max);
        // A retry must get its stored outcome.
        if state.requests.contains_key(request) {
            return Ok(());
        }
        let fits = || {
            let count = || queued::of_tenant(&state, tenant);
            let mut all = self.admission.queued.lock().unwrap_or_else(PoisonError::into_inner);
            all.entry(tenant.clone())
                .or_default()
                .admit(self.parts.clock.boot_ms(), bytes, u64::from(mib) << 20, count)
        };
        let queued = if state.has_queued(tenant, leases_max) {
            format!("{leases_max} queued leases")
        } else if !fits() {
            format!("{mib} MiB of commands and variables in queued leases")
        } else {
            return Ok(());
        };
        let detail = format!("tenant {tenant} has {queued}, which is the limit; wait, or release some");
        Err(Failure::new(StatusCode::TOO_MANY_REQUESTS, code::QUEUE_FULL, detail))
    }
}

#[cfg(test)]
mod tests;
