//! Fault injection: the simulator's modules, and faults on real processes.
//!
//! [`real`] injects faults into local node processes, and [`live`] kills the leader of a running cluster that allows
//! drills. The simulator's checkers verify both. The binary is `holdfast-chaos`.

#[macro_use]
mod compat;

pub mod live;
pub mod real;
pub mod streams;

pub use holdfast_simulator::{
    case, check, coverage, damage, disk, fault, hunt, logging, mutant, net, page, random, renewals, report, runtime,
    shrink, sweep, trace, workload, world,
};

released_names!(crate);
