//! The control loops of a node: each watches the applied state, and acts or proposes until it matches what the node observes.
//!
//! [`scheduler`] runs on the leader, and the others on every node. Loops that are generic over the runtime also run in the
//! simulator. [`context`] holds what they share, and [`view`] translates the state for the protocols that read it.

#[macro_use]
mod compat;

mod bill_import;
pub mod certificate;
#[doc(hidden)]
pub mod check;
pub mod clock;
pub mod context;
#[doc(hidden)]
pub mod departure;
pub mod discovery;
pub mod duplicate;
pub mod executor;
pub mod fabric;
pub mod health;
pub mod host;
#[doc(hidden)]
pub mod incident;
pub mod inventory;
pub mod maintenance;
pub mod members;
pub mod node_lease;
#[doc(hidden)]
pub mod restart;
pub mod retention;
pub mod scheduler;
mod script;
pub mod sensors;
#[doc(hidden)]
pub mod stall;
pub mod telemetry;
pub mod view;
