//! The simulator: the production replica under a seed, with every fault that the seed asks for.
//!
//! `holdfast-chaos` is its program. A run is a pure function of its seed: the [`runtime`] draws the order of tasks and
//! owns time, and every message, timer and disk write goes into one [`trace`] hash. Product code knows nothing of this
//! crate; it takes its runtime, transport, disk, clock and randomness through seams.
//!
//! [`real`] strikes real processes on this machine instead, [`live`] the leader of a cluster whose operator allows it; the
//! same checkers judge them.
//!
//! Not here: the product's own tests, timing measurements.

pub mod case;
pub mod check;
pub mod coverage;
pub mod damage;
pub mod disk;
pub mod fault;
pub mod hunt;
pub mod live;
pub mod mutant;
pub mod net;
pub mod page;
pub mod random;
pub mod real;
pub mod renewals;
pub mod report;
pub mod runtime;
pub mod shrink;
pub mod streams;
pub mod sweep;
pub mod told;
pub mod trace;
pub mod workload;
pub mod world;
