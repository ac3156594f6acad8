//! Tests that run the `holdfast` binary.

#![allow(clippy::unwrap_used)]

mod cluster;
mod disaster;
mod executor;
mod executor_worker;
mod trainer;

use holdfast_executor::procfs;
use holdfast_tools::local::LocalCluster;
use tokio::sync::{Semaphore, SemaphorePermit};

/// Limits the clusters that run at once: on a crowded machine, election timeouts would decide these tests.
const CLUSTERS_MAX: u32 = 2;
static SLOTS: Semaphore = Semaphore::const_new(CLUSTERS_MAX as usize);

async fn cluster_slot() -> SemaphorePermit<'static> {
    SLOTS.acquire().await.unwrap()
}

async fn all_cluster_slots() -> SemaphorePermit<'static> {
    SLOTS.acquire_many(CLUSTERS_MAX).await.unwrap()
}

/// The supervisors of a node's leases, without those of its trial containers, which come and go.
fn lease_supervisors(cluster: &LocalCluster, node: usize) -> Vec<i32> {
    let mut pids = cluster.supervisors(node);
    pids.retain(|pid| String::from_utf8_lossy(&procfs::command_line(*pid)).contains("/executor/lease-"));
    pids
}
