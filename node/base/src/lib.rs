//! Foundations that the daemon and its clients share.
//!
//! [`env`](mod@env) is the only source of time and randomness, so that the simulator can replace both. [`identity`] holds the
//! cluster CA, node certificates and the data directory; [`bearer`] and [`join`] are the access and join tokens. The other
//! modules parse and format durations, times, errors and metrics.

pub mod bearer;
pub mod duration;
pub mod env;
pub mod error;
pub mod exposition;
pub mod identity;
pub mod interrupt;
pub mod join;
pub mod moment;
#[doc(hidden)]
pub mod testing;
pub mod text;
