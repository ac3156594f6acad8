//! The `holdfast` program: the [`cli`], the [`config`] file, and [`boot`], which wires the crates under `node/` into a daemon.

#[macro_use]
mod compat;

#[doc(hidden)]
pub mod backup;
pub mod boot;
pub mod cli;
pub mod config;
mod doctor;
mod ports;

#[doc(hidden)]
pub use self::compat::*;
