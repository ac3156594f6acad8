//! Table-driven tests of the planner, and tests of the scheduler against the real state machine.

#![allow(clippy::unwrap_used)]

mod over_machine;
mod table;
