//! Integration tests of the state machine, logs, snapshots and backups.

#![allow(clippy::unwrap_used)]

mod adapter;
mod backup;
mod event_log;
mod golden;
mod index;
mod journal;
mod machine;
mod raft_log;
mod snapshot;
mod support;
mod telemetry;
