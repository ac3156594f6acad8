//! The vocabulary of Holdfast and its bytes: what nodes, clients and logs say to each other.
//!
//! Every other crate speaks in these types. A *command* asks for something (imperative), an *event* is a fact
//! (past tense), a *rejection* is a deterministic refusal with a stable code. [`frame`] turns a value into
//! versioned, checksummed bytes and back; no bytes from outside are believed before its checks passed.
//!
//! # Versioning
//! The archived layout of a type is fixed by `tests/golden.rs`. Tags of commands, events and rejections are written
//! down beside the variants and never reused. Records grow through [`fields`]; [`version`] says from which cluster version on.
//!
//! # Not here
//! No IO, no clock, no randomness, no async: rules live in `holdfast-storage`, processes and sockets in `holdfast-node`.

#[macro_use]
mod macros;

pub mod array;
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
pub mod host;
pub mod id;
pub mod image;
pub mod job;
mod json_archive;
pub mod label;
pub mod lease;
pub mod limits;
pub mod link;
pub mod node;
pub mod node_lease;
pub mod origin;
pub mod outage;
pub mod placement;
pub mod preemption;
pub mod rejection;
pub mod reservation;
pub mod service;
mod service_options;
pub mod setting;
pub mod silence;
pub mod ssh;
pub mod stall;
pub mod subscription;
pub mod tariff;
pub mod telemetry;
pub mod tenant;
pub mod time;
pub mod topic;
pub mod version;
pub mod volume;
pub mod webhook;
pub mod workload;
