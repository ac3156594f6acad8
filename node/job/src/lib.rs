//! Provides a workload's code, image, sandbox, secrets, data and remote access.
//!
//! Before the executor launches a run, `prepare` unpacks its upload, pulls its `image`, downloads from its `bucket`, fetches its
//! `secret`s from a voter, and writes the `oci` configuration. While it runs, `access` serves `exec` and ports, `output` uploads
//! results, and `scratch` guards the disk. [`Jobs`] is the entry point.
//!
//! `lease_input` gives a run the outputs of other leases.
//!
//! `volume` captures and restores the directories of workspaces and volumes.
//!
//! `devices` verifies the `cdi` specs of GPUs, and `probe` reports what is broken on the node, as found by `trial` containers.
//! `paths` tests a gang's `network` before its start.
//!
//! Images, inputs and each Hugging Face `model` pass through `download`, which copies them from another node's `download_cache` if it can.
//!
//! `standby` fetches them beforehand, for a failover and for the `next_start` of a service or a workspace.
//!
//! `fpga` programs and resets the declared [`boards`], and [`mpi`] runs inside a workload so that `mpirun` reaches all its nodes.
//!
//! `volume_files` copies files to and from a volume's snapshots, and `mirror` keeps the current one in a bucket.
//!
//! `shared` volumes are on the operator's file systems, as host paths are. `mount_check` proves that those are mounted and respond,
//! and only the helper process of `remote` touches them.
//!
//! Whatever a tenant makes this crate do takes a thread of its share through `admission`.
//!
//! The daemon is root and tenants control their files, so every access to them goes through [`tree`], which follows no symlink.
//! Programs that read their images run under [`confine`], as does the unpacking of `layers`.
//!
//! The public items serve sibling crates and may change.

#[macro_use]
mod compat;

mod access;
mod admission;
mod api_socket;
pub mod boards;
mod bucket;
mod cache_scope;
mod cdi;
pub mod confine;
mod context;
mod defaults;
mod devices;
pub mod diagnosis;
mod download;
mod download_cache;
mod files;
mod fpga;
mod handling;
mod image;
mod layers;
mod lease_input;
mod manifest;
mod mirror;
mod model;
mod mount_check;
mod mount_table;
pub mod mpi;
mod network;
mod next_start;
mod oci;
mod output;
mod paths;
mod preparation;
mod prepare;
mod probe;
mod registry;
mod registry_watch;
mod remote;
#[doc(hidden)]
pub mod remote_process;
mod scratch;
mod secret;
mod service;
mod shared;
mod standby;
mod tool;
mod trial;
mod upload;
mod volume;
mod volume_files;
pub mod voter;

pub use bucket::Bucket;
pub use context::{Config, JobContext};
#[doc(hidden)]
pub use handling::forget_handling;
use holdfast_base::archive;
pub use holdfast_base::tree;
#[doc(hidden)]
pub use manifest::apply as apply_mirror_manifest;
#[doc(hidden)]
pub use secret::open_secret;
pub use service::Jobs;

/// Every critical section here leaves its data consistent, so a poisoned lock is still usable.
fn lock<T>(mutex: &std::sync::Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
}

/// An error whose text, with its causes, is for the tenant.
fn failed(what: impl std::fmt::Display, error: &dyn std::error::Error) -> std::io::Error {
    std::io::Error::other(format!("{what}: {}", holdfast_base::error::chain(error)))
}

released_names!(crate);
