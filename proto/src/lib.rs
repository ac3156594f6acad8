//! The types that Holdfast's nodes and clients exchange and store, and their encoding.
//!
//! A *command* requests a change, an *event* records one, and a *rejection* is a deterministic error with a stable
//! code. [`frame`] encodes values as versioned, checksummed bytes, and validates untrusted input.
//!
//! The crate has no IO, clock, randomness or async code. The state machine is in `holdfast-storage`, and the daemon in
//! `holdfast-node`.
//!
//! # Versioning
//! `tests/golden.rs` pins the archived layouts. Tags and rejection codes are never reused. Records are extended through
//! [`fields`], and [`version`] lists the cluster version that each addition requires.

#[macro_use]
mod compat;

#[macro_use]
mod macros;

pub mod array;
#[doc(hidden)]
pub mod backup;
pub mod billing;
pub mod catalog;
pub mod check;
pub mod checkpoint;
mod codec;
pub mod command;
pub mod condition;
pub mod customer;
pub mod device;
pub mod displacement;
pub mod download;
pub mod event;
#[doc(hidden)]
pub mod failover;
pub mod fields;
pub mod fleet;
pub mod frame;
#[doc(hidden)]
pub mod gang_report;
pub mod gate;
#[doc(hidden)]
pub mod guarantee;
pub mod host;
pub mod id;
pub mod image;
pub mod job;
mod json_archive;
pub mod label;
pub mod lease;
pub mod lease_token;
pub mod limits;
pub mod link;
pub mod node;
pub mod node_lease;
pub mod origin;
pub mod outage;
pub mod placement;
#[doc(hidden)]
pub mod port;
pub mod preemption;
pub mod rejection;
pub mod reservation;
pub mod restart;
pub mod service;
mod service_options;
pub mod setting;
pub mod silence;
pub mod slurm;
pub mod ssh;
pub mod stall;
pub mod subscription;
pub mod tariff;
pub mod telemetry;
pub mod tenant;
pub mod time;
pub mod topic;
pub mod topology;
pub mod version;
pub mod volume;
pub mod webhook;
pub mod workload;
