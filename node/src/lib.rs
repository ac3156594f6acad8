//! The `holdfast` program: the [`cli`], the [`config`] file, and [`boot`], which wires the crates under `node/` into a daemon.

#[doc(hidden)]
pub mod backup;
pub mod boot;
pub mod cli;
mod compat;
pub mod config;
mod doctor;

#[doc(hidden)]
pub use self::compat::*;
