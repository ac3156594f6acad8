//! HTTP proxying that needs no cluster state, for the gateway and for the CLI.
//!
//! [`link`] passes a browser's requests to a workload, and [`console`] to a node, under the rules of [`headers`]. [`balance`] picks
//! an instance and [`autoscale`] sizes a service; [`simulate`] runs both on a trace.
//!
//! The public items serve sibling crates and may change.

pub mod autoscale;
#[doc(hidden)]
pub mod balance;
pub mod console;
#[doc(hidden)]
pub mod headers;
#[doc(hidden)]
pub mod link;
pub mod response;
pub mod simulate;
#[doc(hidden)]
pub mod upload;
pub mod upstream;
