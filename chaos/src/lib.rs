//! Fault injection: the simulator's modules, and faults on real processes.
//!
//! [`real`] strikes real processes on this machine, and [`live`] the leader of a cluster whose operator allows it. The simulator's
//! checkers judge both. `holdfast-chaos` is the program.

pub mod live;
pub mod real;
pub mod streams;

pub use holdfast_simulator::{
    case, check, coverage, damage, disk, fault, hunt, mutant, net, page, random, renewals, report, runtime, shrink,
    sweep, told, trace, workload, world,
};
