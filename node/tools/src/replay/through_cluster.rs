//! Replays a trace as leases on modelled hosts, through a real cluster's API, log and scheduler.
//!
//! Requests arrive one at a time. A lease that would queue is released before the next arrives, and no other lease
//! ends. Placements are read from the event stream and verified by [`super::check`].
//!
//! CPU-only requests are skipped, because a lease needs a GPU. Leases specify CPU and memory per GPU, so both are
//! rounded up to a multiple of the GPU count.

use std::collections::BTreeSet;
use std::path::Path;

use holdfast_api::order::command;
use holdfast_base::env::OsClock;
use holdfast_client::Client;
use holdfast_client::event::{EventStream, Item};
use holdfast_client::lane::LaneError;
use holdfast_client::wire::lease::LeaseOrder;
use holdfast_proto::catalog::first_tariff;
use holdfast_proto::command::Command;
use holdfast_proto::event::Event;
use holdfast_proto::id::{Cursor, LeaseId, Name, ParseIdError};
use holdfast_proto::lease::Plan;
use holdfast_proto::placement::Allocation;
use holdfast_proto::rejection::Rejection;
use holdfast_proto::tariff::{Price, Tariff};
use holdfast_scheduler::pack::{Grant, Models, Request, WHOLE};

use super::{Outcome, PROGRESS_INTERVAL, arriving, measure};
use crate::modelled_hosts::pool::{ModelledPool, ModelledPoolError};
use crate::modelled_hosts::{host_index, model_name, slot_of};
use crate::trace::{Inventory, Trace};

/// One day, which outlasts any replay.
const LEASE_DURATION_MS: u64 = 24 * 3_600_000;
/// Micro-units per GPU-hour. All models cost the same, so that price does not affect placement.
const PRICE_MICROS: u64 = 1_000_000;

/// A failure of a replay through a cluster.
#[derive(Debug, thiserror::Error)]
pub enum ClusterReplayError {
    /// The cluster failed.
    #[error(transparent)]
    Pool(#[from] ModelledPoolError),
    /// A GPU model in the input is not a valid name.
    #[error("invalid model name in the nodes or requests")]
    Model(#[from] ParseIdError),
    /// The cluster rejected a request as invalid.
    #[error("request row {row} is not a valid lease: {why}")]
    Request {
        /// Its zero-based row.
        row: u32,
        /// The reason for the rejection.
        why: String,
    },
}

/// Rounds each request's CPU and memory up to a multiple of its GPU count.
#[must_use]
pub fn as_leases(trace: &Trace) -> Trace {
    let round_up = |total: u32, devices: u16| total.div_ceil(devices.max(1).into()).saturating_mul(devices.into());
    let lease = |request: &Request| Request {
        cpu_milli: round_up(request.cpu_milli, request.devices),
        memory_mib: round_up(request.memory_mib, request.devices),
        ..request.clone()
    };
    Trace {
        requests: trace.requests.iter().map(lease).collect(),
        lasts_s: trace.lasts_s.clone(),
    }
}

/// Replays the GPU requests in `order` on a local cluster that models the hosts in the given file. The callback
/// receives progress as (done, total).
///
/// # Errors
/// The cluster cannot be started or reached, or a request is not a valid lease.
pub async fn run(
    program: &Path,
    host_file: &Path,
    (inventory, trace): (&Inventory, &Trace),
    order: &[u32],
    progress: &mut dyn FnMut(usize, usize),
) -> Result<Outcome, ClusterReplayError> {
    let trace = as_leases(trace);
    let has_devices = |row: &&u32| trace.requests[**row as usize].devices > 0;
    let order: Vec<u32> = order.iter().filter(has_devices).copied().collect();
    let order = arriving(inventory, &trace, &order);
    let pool = ModelledPool::start(program, host_file, inventory.nodes.len()).await?;
    let models: Vec<Name> = (inventory.models.iter().map(|model| model_name(model))).collect::<Result<_, _>>()?;
    // A new cluster starts at version 1.
    let priced = pool.lane.issue(Command::SetTariff(uniform_tariff(&models, 2))).await;
    priced.map_err(ModelledPoolError::from)?;
    let mut tenant = Tenant::new(&pool, inventory.nodes.len());
    let start_us = OsClock.boot_us();
    let mut grants = Vec::with_capacity(order.len());
    for (done, row) in order.iter().enumerate() {
        if done.is_multiple_of(PROGRESS_INTERVAL) {
            progress(done, order.len());
        }
        let request = &trace.requests[*row as usize];
        grants.push(tenant.submit(*row, request, &models).await?);
    }
    let elapsed_us = OsClock.boot_us().saturating_sub(start_us).max(1);
    progress(order.len(), order.len());
    Ok(measure(inventory, &trace, order, &grants, elapsed_us))
}

/// Has one price for all models. That includes those of the cordoned nodes, since a lease for any model is quoted for
/// each.
pub(super) fn uniform_tariff(models: &[Name], version: u32) -> Tariff {
    let known = first_tariff().prices.into_iter().map(|price| price.model);
    let models: BTreeSet<Name> = models.iter().cloned().chain(known).collect();
    let price = |model: Name| Price {
        model,
        plan: Plan::OnDemand,
        micros_per_device_hour: PRICE_MICROS,
    };
    Tariff {
        version,
        currency: "USD".to_owned(),
        prices: models.into_iter().map(price).collect(),
    }
}

/// Submits leases and follows their events.
struct Tenant<'a> {
    pool: &'a ModelledPool,
    hosts: usize,
    events: EventStream<'a>,
}

impl<'a> Tenant<'a> {
    fn new(pool: &'a ModelledPool, hosts: usize) -> Self {
        let query = "type=placement-committed,placement-deferred,lease-ended";
        let client: &Client = &pool.client;
        Self {
            pool,
            hosts,
            events: client.events(query, Some(Cursor::default())),
        }
    }

    /// Submits a request as a lease. Returns `None` if it cannot be placed immediately.
    async fn submit(
        &mut self,
        row: u32,
        request: &Request,
        models: &[Name],
    ) -> Result<Option<Grant>, ClusterReplayError> {
        let tenant = "default".parse().expect("a fixed, valid name");
        let response = self
            .pool
            .lane
            .issue(command(lease_order(request, models), tenant))
            .await;
        let lease = match response {
            Ok(applied) => LeaseId::from_index(applied.index),
            Err(LaneError::Refused { refused }) => {
                return match refused.rejection {
                    Some(Rejection::CannotFit { .. } | Rejection::ModelUnknown { .. }) => Ok(None),
                    _ => Err(ClusterReplayError::Request {
                        row,
                        why: refused.detail,
                    }),
                };
            }
            Err(error) => return Err(ModelledPoolError::from(error).into()),
        };
        loop {
            match self.next_event(lease).await? {
                Event::PlacementCommitted { allocations, .. } => {
                    return Ok(self.grant(request, &allocations));
                }
                Event::PlacementDeferred { .. } => {
                    let released = self.pool.lane.issue(Command::ReleaseLease { lease }).await;
                    released.map_err(ModelledPoolError::from)?;
                }
                // The released lease can no longer block the next request.
                Event::LeaseEnded { .. } => return Ok(None),
                _ => {}
            }
        }
    }

    /// Waits for the next event of `lease`.
    async fn next_event(&mut self, lease: LeaseId) -> Result<Event, ModelledPoolError> {
        loop {
            if let Item::Event(event) = self.events.next().await?
                && event.data.lease() == Some(lease)
            {
                return Ok(event.data);
            }
        }
    }

    /// Converts a single-node placement to a grant. An unlisted host gets an invalid index, which the checker reports.
    fn grant(&self, request: &Request, allocations: &[Allocation]) -> Option<Grant> {
        let [allocation] = allocations else { return None };
        let node = host_index(allocation.node, self.hosts).and_then(|index| u32::try_from(index).ok());
        Some(Grant {
            node: node.unwrap_or(u32::MAX),
            devices: allocation.devices.iter().map(|device| slot_of(*device)).collect(),
            milli: request.milli,
            cpu_milli: allocation.cpu_milli,
            memory_mib: allocation.memory_mib,
        })
    }
}

/// Builds the lease request for a trace request.
pub(super) fn lease_order(request: &Request, models: &[Name]) -> LeaseOrder {
    let devices = u32::from(request.devices);
    let mut lease = LeaseOrder::new(
        devices,
        LEASE_DURATION_MS,
        vec!["sleep".to_owned(), "infinity".to_owned()],
    );
    lease.single_node = true;
    lease.cpu_milli_per_device = request.cpu_milli / devices;
    lease.memory_mib_per_device = request.memory_mib / devices;
    lease.share_milli = (request.milli < WHOLE).then_some(request.milli);
    if request.models != Models::ANY {
        let accepted = (0_u8..).zip(models).filter(|(number, _)| request.models.has(*number));
        lease.models = accepted.map(|(_, model)| model.clone()).collect();
    }
    lease
}

released_names!(replay::through_cluster);
