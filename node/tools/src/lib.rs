//! Programs that exercise a cluster: the [`demo`], [`bench`](mod@bench), trace [`replay`] and the sample [`trainer`].
//!
//! [`local`] starts real node processes on this machine, for these and for tests. [`modelled_hosts`] models hosts inside the leader for
//! benchmarks; it is the only part that a daemon runs, and only when configured with a list of such hosts.

#[macro_use]
mod compat;

pub mod bench;
pub mod demo;
#[doc(hidden)]
pub mod large;
pub mod local;
pub mod modelled_hosts;
pub mod output;
pub mod replay;
pub mod trace;
pub mod trainer;

released_names!(crate);

pub use holdfast_model::table;
