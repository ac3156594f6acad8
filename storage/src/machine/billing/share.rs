//! Dominant-share pricing: a lease pays for its largest share of a node's GPUs, CPU or memory.
//!
//! A node's price is the sum of its GPUs' prices. The share is expressed in thousandths of each leased GPU's price, so
//! it applies under every plan.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use holdfast_proto::billing::money::less;
use holdfast_proto::condition::{self, Condition};
use holdfast_proto::device::ModelName;
use holdfast_proto::id::TenantId;
use holdfast_proto::label::has_all;
use holdfast_proto::lease::{Plan, ResourceRequest};
use holdfast_proto::limits::DEVICE_MILLI;
use holdfast_proto::placement::Allocation;
use holdfast_proto::version;

use crate::machine::state::{Lease, Shape, State};
use crate::machine::view::host_device_limit;

/// The default CPU (millicores) and memory (MiB) per GPU.
const BASE: (u32, u32) = (1_000, 1_024);
/// Amounts up to [`BASE`] count as at most 0.1 GPU, so that a default request has the list price on the smallest host.
const BASE_MILLI_MAX: u32 = 100;

/// Whether this CPU and memory count as at most `milli` thousandths of a GPU on every host.
fn is_included((cpu_milli, memory_mib): (u32, u32), milli: u16) -> bool {
    cpu_milli <= BASE.0 && memory_mib <= BASE.1 && u32::from(milli) >= BASE_MILLI_MAX
}

/// Sums `price * milli / 1000` over all parts, rounding half up once at the end.
pub(in crate::machine) fn total(parts: impl IntoIterator<Item = (u64, u64)>) -> u64 {
    let exact = parts
        .into_iter()
        .map(|(price, milli)| u128::from(price) * u128::from(milli));
    let whole = u128::from(DEVICE_MILLI);
    u64::try_from(exact.fold(whole / 2, u128::saturating_add) / whole).unwrap_or(u64::MAX)
}

impl State {
    /// Returns the billed share, in thousandths of the GPU's price, for `milli` thousandths of one GPU with the CPU and
    /// memory in `per_gpu`, on a node of this shape.
    fn billed_milli(&self, tariff: u32, shape: &Shape, model: &ModelName, per_gpu: (u32, u32), milli: u16) -> u32 {
        let price = |model| self.price(tariff, model, Plan::OnDemand).filter(|price| *price > 0);
        let gpu_price = price(model).unwrap_or(1);
        let prices = shape.devices.iter();
        let node_price: u128 = prices
            .map(|(model, count)| u128::from(price(model).unwrap_or(gpu_price)) * u128::from(*count))
            .sum();
        let share = |requested: u32, capacity: u32, base: u32| {
            let exact = (node_price * u128::from(requested) * u128::from(DEVICE_MILLI))
                .checked_div(u128::from(gpu_price) * u128::from(capacity));
            let share = u32::try_from(exact.unwrap_or(0)).unwrap_or(u32::MAX);
            if requested <= base {
                share.min(BASE_MILLI_MAX)
            } else {
                share
            }
        };
        let largest = share(per_gpu.0, shape.cpu_milli, BASE.0).max(share(per_gpu.1, shape.memory_mib, BASE.1));
        largest.max(milli.into())
    }

    /// Returns the range of a new request's billed share per GPU, in thousandths, over the nodes that could run it.
    ///
    /// With `model`, only GPUs of that model count.
    #[must_use]
    pub fn billed_range(
        &self,
        request: &ResourceRequest,
        conditions: &[Condition],
        model: Option<&ModelName>,
    ) -> RangeInclusive<u32> {
        let milli = condition::milli(conditions);
        let per_gpu = (request.cpu_milli_per_device, request.memory_mib_per_device);
        let mut billed = Vec::new();
        if self.cluster.level >= version::TENANCY
            && !request.is_cpu_only()
            && !is_included(per_gpu, milli)
            && condition::claimed(conditions).is_none()
        {
            let fits = |shape: &&Shape| {
                host_device_limit(shape, request) > Some(0) && has_all(&shape.labels, condition::labels(conditions))
            };
            for shape in self.index.shapes.keys().filter(fits) {
                let models = shape.devices.iter().map(|(present, _)| present);
                let accepted = models
                    .filter(|present| request.models.is_empty() || request.models.contains(present))
                    .filter(|present| model.is_none_or(|model| model == *present));
                billed
                    .extend(accepted.map(|model| self.billed_milli(self.cluster.tariff, shape, model, per_gpu, milli)));
            }
        }
        let or_requested = |found: Option<&u32>| found.copied().unwrap_or(milli.into());
        or_requested(billed.iter().min())..=or_requested(billed.iter().max())
    }

    /// Returns a lease's maximum billed share per GPU, in thousandths. It is fixed at the quoted value when the lease
    /// is requested.
    #[must_use]
    pub fn billed_milli_max(&self, lease: &Lease) -> u32 {
        let stored = self.lease_fields(lease.id()).billed_milli_max;
        stored.unwrap_or_else(|| self.milli_of(lease.id()).into())
    }

    /// Returns the total billed share per model, in thousandths of a GPU. Each GPU counts for between `milli` and
    /// `milli_max`.
    pub(in crate::machine) fn billed_models(
        &self,
        tariff: u32,
        allocations: &[Allocation],
        milli: u16,
        milli_max: u32,
    ) -> BTreeMap<ModelName, u64> {
        let mut models: BTreeMap<ModelName, u64> = BTreeMap::new();
        for allocation in allocations {
            let node = self.nodes.get(&allocation.node).filter(|_| milli_max > milli.into());
            let shape = node.and_then(|node| self.shape(node));
            let count = u32::try_from(allocation.devices.len()).unwrap_or(u32::MAX).max(1);
            let per_gpu = (allocation.cpu_milli / count, allocation.memory_mib / count);
            for slot in allocation.devices.iter().filter_map(|device| self.devices.get(device)) {
                let model = &slot.device.model;
                let billed = shape
                    .as_ref()
                    .map(|shape| self.billed_milli(tariff, shape, model, per_gpu, milli));
                *models.entry(model.clone()).or_default() +=
                    u64::from(billed.map_or(milli.into(), |billed| billed.min(milli_max)));
            }
        }
        models
    }

    /// As [`Self::billed_models`], for a new reservation.
    pub(in crate::machine) fn billed_reserved(&self, allocations: &[Allocation]) -> BTreeMap<ModelName, u64> {
        let by_share = self.cluster.level >= version::TENANCY;
        let milli_max = if by_share { u32::MAX } else { DEVICE_MILLI.into() };
        self.billed_models(self.cluster.tariff, allocations, DEVICE_MILLI, milli_max)
    }

    /// Returns a lease's hourly rate for these allocations. A model without a price is free.
    pub(in crate::machine) fn lease_rate(&self, lease: &Lease, allocations: &[Allocation]) -> u64 {
        let (requested, milli_max) = (&lease.requested, self.billed_milli_max(lease));
        let billed = self.billed_models(requested.tariff, allocations, self.milli_of(lease.id()), milli_max);
        let price = |model| self.price(requested.tariff, model, requested.terms.plan).unwrap_or(0);
        let listed = match requested.request.is_cpu_only() {
            true => self.cpu_price(requested.tariff, &requested.request).unwrap_or(0),
            false => total(billed.iter().map(|(model, milli)| (price(model), *milli))),
        };
        less(listed, self.policy(requested.tariff).discount_of(&requested.tenant))
    }

    /// Like [`Self::net_rate`], for thousandths that may exceed a whole GPU.
    #[must_use]
    pub fn billed_rate(&self, tariff: u32, tenant: &TenantId, whole_micros: u64, billed_milli: u32) -> u64 {
        let listed = total([(whole_micros, billed_milli.into())]);
        less(listed, self.policy(tariff).discount_of(tenant))
    }
}
