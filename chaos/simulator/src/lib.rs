//! The simulator: the production replica under a seed, with every fault that the seed asks for.
//!
//! A run is a pure function of its seed: the [`runtime`] draws the order of tasks and owns time, and every message, timer and disk
//! write goes into one [`trace`] hash. Product code knows nothing of this crate; it takes its runtime, transport, disk, clock and
//! randomness through seams.
//!
//! `holdfast-chaos` is its program, and re-exports these modules. They are a crate of their own because debug builds optimise them.

pub mod case;
pub mod check;
pub mod coverage;
pub mod damage;
pub mod disk;
pub mod fault;
pub mod hunt;
pub mod mutant;
pub mod net;
pub mod page;
pub mod random;
pub mod renewals;
pub mod report;
pub mod runtime;
pub mod shrink;
pub mod sweep;
pub mod told;
pub mod trace;
pub mod workload;
pub mod world;
