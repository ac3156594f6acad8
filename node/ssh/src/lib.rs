//! SSH access to leases.
//!
//! The [`server`] terminates SSH on a node, and turns each channel into the kind of workload connection that
//! `holdfast exec` uses. It accesses the cluster only through [`backend`]. File transfers are served by a [`tool`] that
//! runs inside the workload.

pub mod backend;
mod channel;
mod config;
mod connection;
mod listener;
pub mod server;
mod session;
pub mod tool;

pub use holdfast_client::ssh::key;

pub use self::config::Config;
