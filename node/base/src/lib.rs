//! Foundations that the daemon and its clients share.
//!
//! [`env`](mod@env) is the only source of time and randomness, so that the simulator can replace both. [`identity`] holds the
//! cluster CA, node certificates and the data directory; [`bearer`] and [`join`] are the access and join tokens. [`gpus`],
//! [`duration`], [`moment`], [`size`] and [`money`] each hold the one parser for a kind of typed value, and [`text`] and
//! [`document`] read the files that people save. The other modules format errors and metrics.

#[macro_use]
mod compat;

#[doc(hidden)]
pub mod archive;
pub mod bearer;
#[doc(hidden)]
pub mod channel;
pub mod decimal;
pub mod document;
pub mod duration;
pub mod env;
pub mod error;
pub mod exposition;
#[doc(hidden)]
pub mod file;
pub mod gpus;
pub mod identity;
pub mod interrupt;
pub mod join;
pub mod moment;
pub mod money;
#[cfg(test)]
mod properties;
#[doc(hidden)]
pub mod share;
pub mod size;
#[doc(hidden)]
pub mod testing;
pub mod text;
#[doc(hidden)]
pub mod tool;
#[doc(hidden)]
pub mod tree;
#[doc(hidden)]
pub mod zeros;
