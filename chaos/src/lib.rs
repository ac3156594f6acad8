//! Fault injection: the simulator's modules, and faults on real processes.
//!
//! [`real`] injects faults into local node processes, and [`live`] kills the leader of a running cluster that allows
//! drills. The simulator's checkers verify both. The binary is `holdfast-chaos`.

pub mod live;
pub mod real;
pub mod streams;

pub use holdfast_simulator::{
    case, check, coverage, damage, disk, fault, hunt, mutant, net, page, random, renewals, report, runtime, shrink,
    sweep, told, trace, workload, world,
};
