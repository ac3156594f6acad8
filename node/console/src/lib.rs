//! The web console's embedded [`pages`], which every node serves.
//!
//! Only the `holdfast` program depends on this crate, so that a change under `web/` rebuilds little.

pub mod pages;

#[doc(hidden)]
pub use holdfast_proxy::console as proxy;
