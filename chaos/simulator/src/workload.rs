//! Generates the commands that are sent to a simulated cluster.
//!
//! [`setup`] bootstraps the cluster, and [`client`] generates random requests. Generators never wait, do IO or read a
//! clock, so their output is reproducible from the seed.

pub(crate) mod billing;
pub mod client;
pub(crate) mod service;
pub mod setup;
mod tokens;
