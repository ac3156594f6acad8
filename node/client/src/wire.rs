//! Request and response types: the JSON of the HTTP API and the frames of the QUIC API.
//!
//! The server and the client share these types, and the OpenAPI document is generated from them. Types named `…Order`
//! are request bodies. Times are Unix milliseconds, and money is in micro-units of the tariff's currency.
//!
//! Fields may be added, but never changed or removed. Unknown fields are rejected in requests and ignored in responses.
//!
//! The Rust types of requests are frozen. Their new fields go into [`options`].

pub mod account;
pub mod array;
pub mod audit;
pub mod bill;
pub mod checkpoint;
pub mod cluster;
pub mod deliver;
pub mod event;
pub mod fleet;
pub mod goodput;
pub mod job;
pub mod lane;
pub mod lease;
#[doc(hidden)]
pub mod link;
#[doc(hidden)]
pub mod log;
#[doc(hidden)]
pub mod mail;
#[doc(hidden)]
pub mod member;
pub mod node;
pub mod offer;
pub mod options;
pub mod page;
#[doc(hidden)]
pub mod payment;
pub mod preview;
pub mod pricing;
pub mod problem;
pub mod queue;
pub mod recipe;
pub mod replica;
pub mod report;
pub mod reservation;
pub mod service;
pub mod session;
#[doc(hidden)]
pub mod shared_root;
pub mod slurm;
pub mod ssh;
pub mod state;
pub mod storage;
#[doc(hidden)]
pub mod storefront;
pub mod subscription;
#[doc(hidden)]
pub mod support;
#[doc(hidden)]
pub mod task;
pub mod telemetry;
pub mod token;
#[doc(hidden)]
pub mod topology;
pub mod webhook;
#[doc(hidden)]
pub mod workspace;

/// Header with the request id, which makes retries idempotent.
pub const REQUEST_ID: &str = "holdfast-request-id";
/// Header with the log index that a response reflects.
pub const INDEX: &str = "holdfast-index";
/// Header with the responding node.
pub const SERVED_BY: &str = "holdfast-served-by";
/// Header of a stale read: milliseconds since the node's last contact with a leader.
pub const AGE_MS: &str = "holdfast-age-ms";
/// Header of a backup: the number of leases in it.
pub const BACKUP_LEASES: &str = "holdfast-leases";
/// Header of a backup: the number of tenants in it.
pub const BACKUP_TENANTS: &str = "holdfast-tenants";
/// Header with the replicas' addresses, voters first, for client failover.
pub const NODES: &str = "holdfast-nodes";
/// Header that marks a forwarded request, so that it is not forwarded again.
pub const FORWARDED: &str = "holdfast-forwarded";

#[cfg(test)]
mod tests;
