//! Tests that run the `holdfast` binary.

#![allow(clippy::unwrap_used)]

mod cluster;
mod disaster;
mod executor;
mod executor_worker;
mod trainer;

use tokio::sync::{Semaphore, SemaphorePermit};

/// Limits the clusters that run at once: on a crowded machine, election timeouts would decide these tests.
async fn cluster_slot() -> SemaphorePermit<'static> {
    static SLOTS: Semaphore = Semaphore::const_new(2);
    SLOTS.acquire().await.unwrap()
}
