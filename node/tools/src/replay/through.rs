//! The same requests as leases of a real cluster: through its API, its log and its scheduler, on modelled hosts.
//!
//! `holdfast replay --through-cluster` calls it. Requests come one at a time, as in the replay by the packer alone; one that
//! has to wait is given back before the next one comes, and nothing else ends. The one rule: what became of a request is
//! read from the event log, and believed only when [`super::check`] has gone over it.
//!
//! A lease has at least one device, so requests for none are left out; and what a lease asks for it asks for each of its
//! devices, so that CPU and memory are rounded up to equal parts.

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

use super::{Outcome, TOLD_EVERY, arriving, measure};
use crate::fleet::pool::{Pool, PoolError};
use crate::fleet::{model_name, place_of, slot_of};
use crate::trace::{Inventory, Trace};

/// Every lease lasts longer than any replay, 1 day.
const LASTS_MS: u64 = 24 * 3_600_000;
/// What each model costs, in micro-units for an hour. One price for all: none is taken because it is cheap.
const PRICE_MICROS: u64 = 1_000_000;

/// Why a replay came to no end.
#[derive(Debug, thiserror::Error)]
pub enum ThroughError {
    /// The cluster failed.
    #[error(transparent)]
    Pool(#[from] PoolError),
    /// A model of the file has no name that a cluster takes.
    #[error("invalid model name in the nodes or requests")]
    Model(#[from] ParseIdError),
    /// A request is none that a lease could make.
    #[error("request row {row} is not a valid lease: {why}")]
    Request {
        /// Its row, from 0.
        row: u32,
        /// What is wrong with it.
        why: String,
    },
}

/// The requests of a trace as leases make them.
#[must_use]
pub fn as_leases(trace: &Trace) -> Trace {
    let equal = |all: u32, devices: u16| all.div_ceil(devices.max(1).into()).saturating_mul(devices.into());
    let lease = |request: &Request| Request {
        cpu_milli: equal(request.cpu_milli, request.devices),
        memory_mib: equal(request.memory_mib, request.devices),
        ..request.clone()
    };
    Trace {
        requests: trace.requests.iter().map(lease).collect(),
        lasts_s: trace.lasts_s.clone(),
    }
}

/// Runs the requests of `order` that ask for devices through a cluster on this machine. `listed` is the file of the nodes;
/// `tell` is told how many are done, of all.
///
/// # Errors
/// When the cluster cannot be started or asked, or when a request can be no lease.
pub async fn run(
    program: &Path,
    listed: &Path,
    (inventory, trace): (&Inventory, &Trace),
    order: &[u32],
    tell: &mut dyn FnMut(usize, usize),
) -> Result<Outcome, ThroughError> {
    let trace = as_leases(trace);
    let has_devices = |row: &&u32| trace.requests[**row as usize].devices > 0;
    let order: Vec<u32> = order.iter().filter(has_devices).copied().collect();
    let order = arriving(inventory, &trace, &order);
    let pool = Pool::start(program, listed, inventory.nodes.len()).await?;
    let models: Vec<Name> = (inventory.models.iter().map(|model| model_name(model))).collect::<Result<_, _>>()?;
    price(&pool, &models).await?;
    let mut tenant = Tenant::of(&pool, inventory.nodes.len());
    let began_us = OsClock.boot_us();
    let mut grants = Vec::with_capacity(order.len());
    for (done, row) in order.iter().enumerate() {
        if done.is_multiple_of(TOLD_EVERY) {
            tell(done, order.len());
        }
        let request = &trace.requests[*row as usize];
        grants.push(tenant.ask(*row, request, &models).await?);
    }
    let took_us = OsClock.boot_us().saturating_sub(began_us).max(1);
    tell(order.len(), order.len());
    Ok(measure(inventory, &trace, order, &grants, took_us))
}

/// Gives all models one price, those of the nodes that take no work too: a lease of any model is offered at a price for each.
async fn price(pool: &Pool, models: &[Name]) -> Result<(), PoolError> {
    let known = first_tariff().prices.into_iter().map(|price| price.model);
    let models: BTreeSet<Name> = models.iter().cloned().chain(known).collect();
    let price = |model: Name| Price {
        model,
        plan: Plan::OnDemand,
        micros_per_device_hour: PRICE_MICROS,
    };
    let tariff = Tariff {
        // A new cluster has the first.
        version: 2,
        currency: "USD".to_owned(),
        prices: models.into_iter().map(price).collect(),
    };
    pool.lane.issue(Command::SetTariff(tariff)).await?;
    Ok(())
}

/// Who leases, and what it hears of its leases.
struct Tenant<'a> {
    pool: &'a Pool,
    hosts: usize,
    events: EventStream<'a>,
}

impl<'a> Tenant<'a> {
    fn of(pool: &'a Pool, hosts: usize) -> Self {
        let query = "type=placement-committed,placement-deferred,lease-ended";
        let client: &Client = &pool.client;
        Self {
            pool,
            hosts,
            events: client.events(query, Some(Cursor::default())),
        }
    }

    /// Leases what a request asks for; `None` when it would have to wait.
    async fn ask(&mut self, row: u32, request: &Request, models: &[Name]) -> Result<Option<Grant>, ThroughError> {
        let asked = self.pool.lane.issue(lease_of(request, models)).await;
        let lease = match asked {
            Ok(landed) => LeaseId::from_index(landed.index),
            Err(LaneError::Refused { refused }) => {
                return match refused.rejection {
                    Some(Rejection::CannotFit { .. } | Rejection::ModelUnknown { .. }) => Ok(None),
                    _ => Err(ThroughError::Request {
                        row,
                        why: refused.detail,
                    }),
                };
            }
            Err(error) => return Err(PoolError::from(error).into()),
        };
        loop {
            match self.hear(lease).await? {
                Event::PlacementCommitted { allocations, .. } => {
                    return Ok(self.grant(request, &allocations));
                }
                Event::PlacementDeferred { .. } => {
                    let released = self.pool.lane.issue(Command::ReleaseLease { lease }).await;
                    released.map_err(PoolError::from)?;
                }
                // Nothing of it is left in the way of the next.
                Event::LeaseEnded { .. } => return Ok(None),
                _ => {}
            }
        }
    }

    /// The next event of a lease.
    async fn hear(&mut self, lease: LeaseId) -> Result<Event, PoolError> {
        loop {
            if let Item::Event(event) = self.events.next().await?
                && event.data.lease() == Some(lease)
            {
                return Ok(event.data);
            }
        }
    }

    /// A placement as the checker knows it. One on no listed host is on none.
    fn grant(&self, request: &Request, allocations: &[Allocation]) -> Option<Grant> {
        let [part] = allocations else { return None };
        let node = place_of(part.node, self.hosts).and_then(|place| u32::try_from(place).ok());
        Some(Grant {
            node: node.unwrap_or(u32::MAX),
            devices: part.devices.iter().map(|device| slot_of(*device)).collect(),
            milli: request.milli,
            cpu_milli: part.cpu_milli,
            memory_mib: part.memory_mib,
        })
    }
}

/// The order of a request.
fn lease_of(request: &Request, models: &[Name]) -> Command {
    let devices = u32::from(request.devices);
    let mut order = LeaseOrder::new(devices, LASTS_MS, vec!["sleep".to_owned(), "infinity".to_owned()]);
    order.single_node = true;
    order.cpu_milli_per_device = request.cpu_milli / devices;
    order.memory_mib_per_device = request.memory_mib / devices;
    order.share_milli = (request.milli < WHOLE).then_some(request.milli);
    if request.models != Models::ANY {
        let accepted = (0_u8..).zip(models).filter(|(number, _)| request.models.has(*number));
        order.models = accepted.map(|(_, model)| model.clone()).collect();
    }
    command(order, "default".parse().expect("a fixed, valid name"))
}
