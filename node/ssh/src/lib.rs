//! SSH access to leases.
//!
//! The [`server`] ends the SSH protocol on a node, and turns each channel into a connection to a workload, as `holdfast exec` makes
//! one. It knows the cluster only through [`backend`]. File transfers are served by a [`tool`] that runs inside the workload.

pub mod backend;
mod channel;
mod config;
mod connection;
pub mod key;
pub mod server;
pub mod tool;

pub use self::config::Config;
