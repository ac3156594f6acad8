//! The web console: its embedded [`pages`], which every node serves, and the loopback [`proxy`] of `holdfast console`.
//!
//! Only the `holdfast` program depends on this crate, so that a change under `web/` rebuilds little.

pub mod pages;
pub mod proxy;
