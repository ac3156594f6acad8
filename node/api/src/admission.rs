//! Admission control: how much of a node's API each tenant may use.
//!
//! Limits are per node and apply to tokens that are bound to a tenant. Requests without a token share one such
//! allowance. 12.5 % of the node's capacity is reserved for operators and health probes.

mod queued;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};

use axum::http::StatusCode;
use holdfast_client::wire::problem::code;
use holdfast_proto::billing::account::{Cause, Status};
use holdfast_proto::command::Command;
use holdfast_proto::id::TenantId;
use holdfast_proto::rejection::Rejection;
use holdfast_storage::machine::State;
use holdfast_storage::machine::state::RequestName;
use serde::Deserialize;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use self::queued::QueuedBytes;
use crate::Api;
use crate::middleware::busy;
use crate::problem::Failure;
use crate::read::fresh;

/// Divisor for the share of the node's requests and streams that tenants cannot use.
const RESERVE_DIVISOR: usize = 8;
/// Per-tenant limit on concurrent uploads, and separately on downloads: half of the node's limit.
const TRANSFERS_MAX: usize = crate::DOWNLOADS_MAX / 2;
/// A tenant may send this many seconds' worth of requests at once.
const BURST_SECONDS: u64 = 10;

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

/// The party whose allowance a request uses.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Party {
    /// An operator, or a token that an operator issued for all tenants. Only the node's capacity limits it.
    Operator,
    Tenant(TenantId),
    /// A readiness check, which may use the reserve.
    Probe,
    Anonymous,
}

/// Capacity that is in use until this is dropped.
#[derive(Debug)]
pub(crate) struct Slot {
    node: OwnedSemaphorePermit,
    _party: Option<OwnedSemaphorePermit>,
}

impl Slot {
    /// Returns the number of requests that the slot admits.
    pub(crate) fn count(&self) -> usize {
        self.node.num_permits()
    }
}

/// A token bucket, counted in thousandths of a request so that every millisecond adds a whole number.
#[derive(Debug, Default)]
pub(crate) struct Bucket {
    /// Tokens taken and not yet refilled, as of `at_ms`. Zero is a full bucket.
    spent: u64,
    at_ms: u64,
}

impl Bucket {
    /// Takes up to `wanted` requests; returns how many.
    pub(crate) fn take(&mut self, now_ms: u64, per_second: u64, wanted: usize) -> usize {
        let refill = now_ms.saturating_sub(self.at_ms).saturating_mul(per_second);
        (self.spent, self.at_ms) = (self.spent.saturating_sub(refill), now_ms.max(self.at_ms));
        let left = per_second * BURST_SECONDS - self.spent.div_ceil(1_000);
        let taken = wanted.min(usize::try_from(left).unwrap_or(usize::MAX));
        self.spent += taken as u64 * 1_000;
        taken
    }
}

#[derive(Debug)]
struct Usage {
    requests: Arc<Semaphore>,
    streams: Arc<Semaphore>,
    uploads: Arc<Semaphore>,
    downloads: Arc<Semaphore>,
    rate: Bucket,
    queued: QueuedBytes,
}

/// The usage of every party. Only operators create tenants, which bounds its size.
#[derive(Debug, Default)]
pub(crate) struct Accounts {
    limits: TenantLimits,
    accounts: Mutex<BTreeMap<Party, Usage>>,
}

impl Accounts {
    pub(crate) fn new(limits: TenantLimits) -> Self {
        let accounts = Mutex::default();
        Self { limits, accounts }
    }

    /// Runs `action` on a party's usage. Returns `None` for operators, whose usage is not tracked.
    fn with<T>(&self, party: &Party, action: impl FnOnce(&mut Usage) -> T) -> Option<T> {
        let new_usage = || Usage {
            requests: Arc::new(Semaphore::new(self.limits.in_flight_max.into())),
            streams: Arc::new(Semaphore::new(self.limits.streams_max.into())),
            uploads: Arc::new(Semaphore::new(TRANSFERS_MAX)),
            downloads: Arc::new(Semaphore::new(TRANSFERS_MAX)),
            rate: Bucket { spent: 0, at_ms: 0 },
            queued: QueuedBytes::default(),
        };
        (*party != Party::Operator).then(|| {
            let mut accounts = self.accounts.lock().unwrap_or_else(PoisonError::into_inner);
            action(accounts.entry(party.clone()).or_insert_with(new_usage))
        })
    }
}

/// Takes at least one and up to `wanted` permits, leaving `reserve`.
fn take(pool: &Arc<Semaphore>, wanted: usize, reserve: usize) -> Option<OwnedSemaphorePermit> {
    let count = pool.available_permits().saturating_sub(reserve).min(wanted);
    let count = u32::try_from(count).ok().filter(|count| *count > 0)?;
    pool.clone().try_acquire_many_owned(count).ok()
}

fn reserve(party: &Party, capacity: usize) -> usize {
    match party {
        Party::Operator | Party::Probe => 0,
        Party::Tenant(_) | Party::Anonymous => capacity / RESERVE_DIVISOR,
    }
}

/// Builds a 429 response with the code `busy`, which every client already retries.
fn over_limit(party: &Party, limit: &str) -> Failure {
    let who = match party {
        Party::Tenant(tenant) => format!("tenant {tenant}"),
        _ => "clients without a token".to_owned(),
    };
    let detail = format!("{who} reached this node's limit of {limit}; retry later");
    Failure::new(StatusCode::TOO_MANY_REQUESTS, code::BUSY, detail)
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
    /// Admits at least one and up to `wanted` requests.
    pub(crate) fn admit_requests(&self, party: &Party, wanted: usize) -> Result<Slot, Failure> {
        let limits = self.accounts.limits;
        let party_permit = self.accounts.with(party, |usage| {
            let permits = take(&usage.requests, wanted, 0);
            let mut permits = permits.ok_or_else(|| format!("{} open requests", limits.in_flight_max))?;
            let (now_ms, rate) = (self.parts.clock.boot_ms(), limits.requests_per_second);
            let allowed = usage.rate.take(now_ms, rate.into(), permits.num_permits());
            let allowed = permits.split(allowed).filter(|_| allowed > 0);
            allowed.ok_or_else(|| format!("{rate} requests per second"))
        });
        let party_permit = party_permit.transpose().map_err(|limit| over_limit(party, &limit))?;
        let wanted = party_permit.as_ref().map_or(wanted, OwnedSemaphorePermit::num_permits);
        let node = take(&self.in_flight, wanted, reserve(party, self.limits().in_flight_max)).ok_or_else(busy)?;
        Ok(Slot {
            node,
            _party: party_permit,
        })
    }

    /// Admits a stream or a session.
    pub(crate) fn admit_stream(&self, party: &Party) -> Result<Slot, Failure> {
        let full = || over_limit(party, &format!("{} open streams", self.accounts.limits.streams_max));
        let party_permit = self.accounts.with(party, |usage| take(&usage.streams, 1, 0));
        let party_permit = party_permit
            .map(|party_permit| party_permit.ok_or_else(full))
            .transpose()?;
        let node = take(&self.streams, 1, reserve(party, self.limits().streams_max)).ok_or_else(|| {
            let detail = "too many open streams on this node; try another node";
            Failure::new(StatusCode::SERVICE_UNAVAILABLE, code::BUSY, detail)
        })?;
        Ok(Slot {
            node,
            _party: party_permit,
        })
    }

    pub(crate) fn admit_download(&self, party: &Party) -> Result<Slot, Failure> {
        let full = || over_limit(party, &format!("{TRANSFERS_MAX} downloads"));
        let party_permit = self.accounts.with(party, |usage| take(&usage.downloads, 1, 0));
        let party_permit = party_permit
            .map(|party_permit| party_permit.ok_or_else(full))
            .transpose()?;
        let node = take(&self.downloads, 1, 0).ok_or_else(|| {
            let detail = "too many downloads on this node";
            Failure::new(StatusCode::SERVICE_UNAVAILABLE, code::BUSY, detail)
        })?;
        Ok(Slot {
            node,
            _party: party_permit,
        })
    }

    /// Waits for a free upload slot.
    pub(crate) async fn admit_upload(&self, party: &Party) -> Result<Slot, Failure> {
        let party_permit = match self.accounts.with(party, |usage| usage.uploads.clone()) {
            Some(pool) => Some(pool.acquire_owned().await.map_err(|_| busy())?),
            None => None,
        };
        let node = self.uploads.clone().acquire_owned().await.map_err(|_| busy())?;
        Ok(Slot {
            node,
            _party: party_permit,
        })
    }

    /// Rejects a new lease of a tenant whose queue is full. Requests already in flight may overshoot the limit.
    pub(crate) fn admit_lease(&self, party: &Party, request: &RequestName, command: &Command) -> Result<(), Failure> {
        let (Some(bytes), Party::Tenant(tenant)) = (queued::of_command(command), party) else {
            return Ok(());
        };
        let (state, limits) = (self.parts.committed.state(), self.accounts.limits);
        let (leases_max, mib) = (limits.queued_leases_max, limits.queued_mib_max);
        // A retry must get its stored outcome.
        if state.requests.contains_key(request) {
            return Ok(());
        }
        let fits = |usage: &mut Usage| {
            let count = || queued::of_tenant(&state, tenant);
            usage
                .queued
                .admit(self.parts.clock.boot_ms(), bytes, u64::from(mib) << 20, count)
        };
        let queued = if state.has_queued(tenant, leases_max) {
            format!("{leases_max} queued leases")
        } else if self.accounts.with(party, fits) == Some(false) {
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
