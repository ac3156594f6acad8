//! Resources and free capacity per GPU model. Cached, because it is served without authentication.

use std::collections::BTreeMap;

use holdfast_client::wire::offer::GpuOffer;
use holdfast_proto::billing::money::scale;
use holdfast_proto::id::{Name, NodeId};
use holdfast_storage::machine::State;
use tokio::sync::Mutex;

use crate::read::Reading;
use crate::{Api, offer, peer};

/// Cache lifetime. Each refresh iterates over every GPU.
const AGE_MS_MAX: u64 = 2_000;

/// One GPU's share of its node.
#[derive(Clone)]
pub(super) struct Share {
    pub cpu_milli: u32,
    pub memory_mib: u32,
    pub disk_bytes: Option<u64>,
}

type Models = Vec<(GpuOffer, Share)>;

/// The cache's expiry on the boot clock, and the cached models.
#[derive(Default)]
pub(crate) struct Cache(Mutex<(u64, Models)>);

pub(super) async fn models(api: &Api, reading: &Reading) -> Models {
    let (clock, state) = (&api.parts().clock, &reading.state);
    let mut cached = api.catalog.0.lock().await;
    if clock.boot_ms() >= cached.0 {
        let mut shares = smallest_shares(state, &free_disk(api, state).await);
        let offers = offer::offers(state, None, reading.now).into_iter();
        let models = offers.filter_map(|offer| shares.remove(&offer.model).map(|share| (offer, share)));
        *cached = (clock.boot_ms() + AGE_MS_MAX, models.collect());
    }
    cached.1.clone()
}

/// Returns the free disk space of one sample node per GPU model.
async fn free_disk(api: &Api, state: &State) -> BTreeMap<NodeId, peer::FreeDisk> {
    let mut nodes = BTreeMap::new();
    for node in state.present_nodes().filter(|node| node.is_schedulable()) {
        nodes.extend(
            state
                .devices_of(node.spec.node)
                .map(|slot| (slot.device.model.clone(), slot.node)),
        );
    }
    let calls = nodes
        .into_values()
        .map(|node| async move { Some((node, peer::free_disk(api, node).await?)) });
    futures_util::future::join_all(calls)
        .await
        .into_iter()
        .flatten()
        .collect()
}

/// Returns each model's smallest per-GPU share on any node. CPU and memory are divided in proportion to GPU memory.
fn smallest_shares(state: &State, free_disk: &BTreeMap<NodeId, peer::FreeDisk>) -> BTreeMap<Name, Share> {
    let mut shares = BTreeMap::<Name, Share>::new();
    for node in state.present_nodes() {
        let Some(inventory) = &node.inventory else { continue };
        let gpus = Vec::from_iter(state.devices_of(node.spec.node).map(|slot| &slot.device));
        let all_mib: u64 = gpus.iter().map(|gpu| u64::from(gpu.memory_mib)).sum();
        // By default, one workload may fill at most half of a disk.
        let disk_bytes = free_disk
            .get(&node.spec.node)
            .map(|(free, limit)| two_digits(free / gpus.len().max(2) as u64).min(limit.unwrap_or(u64::MAX)));
        for gpu in gpus {
            let part = |whole: u32| scale(whole.into(), gpu.memory_mib.into(), all_mib.max(1)) as u32;
            let (cpu_milli, memory_mib) = (part(inventory.cpu_milli), part(inventory.memory_mib));
            let smallest = shares.entry(gpu.model.clone()).or_insert(Share {
                cpu_milli,
                memory_mib,
                disk_bytes,
            });
            smallest.cpu_milli = smallest.cpu_milli.min(cpu_milli);
            smallest.memory_mib = smallest.memory_mib.min(memory_mib);
            smallest.disk_bytes = smallest.disk_bytes.into_iter().chain(disk_bytes).min();
        }
    }
    shares
}

/// Rounds down to two significant digits, so that the value does not leak tenants' write activity.
fn two_digits(bytes: u64) -> u64 {
    bytes - bytes % 10_u64.pow(bytes.max(10).ilog10() - 1)
}
