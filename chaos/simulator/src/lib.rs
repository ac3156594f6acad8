//! Deterministic simulation of production replicas under injected faults.
//!
//! A run is a pure function of its seed. The [`runtime`] controls task order and time, and every message, timer and
//! disk write feeds one [`trace`] hash. Production code does not depend on this crate: its runtime, transport, disk,
//! clock and randomness are injected.
//!
//! `holdfast-chaos` provides the CLI and re-exports these modules. They are a separate crate so that debug builds can
//! optimize them.

#[macro_use]
mod compat;

pub mod case;
pub mod check;
pub mod coverage;
pub mod damage;
pub mod disk;
pub mod fault;
pub mod hunt;
pub mod logging;
pub mod mutant;
pub mod net;
pub mod page;
pub mod random;
pub mod renewals;
pub mod report;
pub mod runtime;
pub mod shrink;
pub mod sweep;
pub mod trace;
pub mod workload;
pub mod world;
