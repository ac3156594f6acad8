//! Runs the workloads that the log assigns to this node.
//!
//! [`core`] reconciles each [`assignment`] with the processes that exist ([`diff`]), on the [`worker`] thread. Every run has a
//! [`supervisor`] process that outlives the daemon: [`launch`] starts it, and [`attach`] finds it after a restart.
//!
//! A workload is started, thawed or stopped only as the log requires, and under a valid node lease. The exception is fencing:
//! each supervisor enforces its deadline without the daemon.

#[macro_use]
mod compat;

#[doc(hidden)]
pub mod activity;
pub mod assigned;
pub mod assignment;
pub mod attach;
pub mod cgroup;
pub mod command;
pub mod core;
pub mod diff;
#[doc(hidden)]
pub mod enter;
#[doc(hidden)]
pub mod image_setup;
pub mod isolation;
pub mod journal;
pub mod launch;
pub mod launch_config;
#[doc(hidden)]
pub mod log_store;
#[doc(hidden)]
pub mod notice;
#[doc(hidden)]
pub mod priority;
pub mod processes;
pub mod procfs;
mod run_time;
mod runway;
pub mod supervised;
pub mod supervisor;
pub mod worker;
