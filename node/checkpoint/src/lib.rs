//! Finds a workload's checkpoints, replicates them to another zone, and restores them.
//!
//! Each `member` of a gang lists its checkpoint directory (`scan`). The `coordinator` on rank 0's node evaluates the union of those
//! listings as if it were one shared directory (`plan`). When a save is complete, or a minute has passed, every member lists its files at one moment,
//! copies them into its chunk `store` (`capture`) and has another node `fetch` them (`replicate`). One log entry then commits all shards.
//!
//! A shard is a hash `tree` whose root is in the log, so every byte is verified against the log wherever it is read. [`Engine`] is
//! the entry point. `holdfast-transfer` serves clusters and checkpoints from before cluster version 10.
//!
//! A [`volume`] keeps each [`snapshot`] in the same stores.
//!
//! The public items serve sibling crates and may change.

#[doc(hidden)]
pub mod archive;
mod attach;
pub mod bundle;
mod capture;
mod context;
mod coordinator;
mod engine;
mod error;
mod exit;
pub mod explicit;
mod extent;
mod extract;
mod fetch;
mod holds;
mod holes;
mod jobs;
mod layout;
#[doc(hidden)]
pub mod listing;
mod maintenance;
mod member;
mod metadata;
mod names;
mod native;
pub mod pacing;
mod placeholder;
mod plan;
pub mod platform;
mod pressure;
pub mod rdma;
mod record;
mod reflink;
mod replicate;
mod restore;
pub mod runtime;
mod scan;
pub mod snapshot;
mod stage;
mod store;
#[cfg(test)]
mod tests;
mod tree;
pub mod volume;
mod window;
pub mod wire;

pub use context::Setup;
pub use engine::Engine;
pub use error::Error;
pub use tree::verify_shard;

/// Every critical section here leaves its data consistent, so a poisoned lock is still usable.
fn lock<T>(mutex: &std::sync::Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
}
