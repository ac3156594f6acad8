//! Slurm's command lines, scripts and tables, and the agent that runs its jobs. The CLI connects them to the API.
//!
//! On submission, [`options`] and [`script`] read what was asked for, [`request`] fits it to the cluster, and [`launch`] packs the
//! script with its environment. On each of the lease's nodes, `agent` unpacks that, runs the script, and starts the tasks of the
//! steps that `srun` requests. [`report`] prints jobs and nodes.
//!
//! The public items serve sibling crates and may change.
#![doc(hidden)]
#![allow(missing_docs, reason = "the crate is no public interface")]

#[cfg(target_os = "linux")]
pub mod agent;
pub mod environment;
mod error;
pub mod hostlist;
pub mod launch;
pub mod link;
pub mod options;
pub mod pattern;
pub mod report;
pub mod request;
pub mod script;
pub mod units;

pub use error::Error;

/// The release of Slurm whose behaviour the commands are tested against. Tools compare it with their minimum.
pub const VERSION: &str = "22.05.8";
pub const CLUSTER_NAME: &str = "holdfast";
/// Slurm's default time between SIGTERM and SIGKILL.
pub const KILL_WAIT_MS: u64 = 30_000;
