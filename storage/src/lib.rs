//! A replica's storage and replicated state machine.
//!
//! - [`disk`]: the file system abstraction.
//! - [`journal`]: the append-only file format of both logs.
//! - [`raft_log`]: openraft's log storage, with its type configuration in [`types`].
//! - [`machine`]: the deterministic state machine, which turns committed entries into state and events.
//! - [`adapter`]: connects the state machine to openraft.
//! - [`source`]: read access to the committed state and events.
//! - [`event_log`]: event history for subscribers.
//! - [`index`]: rebuildable secondary indexes over the event log.
//! - [`snapshot`]: Raft snapshots.
//! - [`backup`]: single-file backups for disaster recovery.
//! - [`promise`]: tracks each replica's acknowledgements, to detect disk rollback.
//! - [`planted`]: deliberate bugs that test builds can enable.
//!
//! Networking, clocks, processes and authentication belong to the node crates.

#[macro_use]
mod compat;

pub mod adapter;
pub mod backup;
pub mod disk;
pub mod event_log;
mod hashes;
pub mod index;
pub mod journal;
pub mod machine;
pub mod planted;
pub mod promise;
pub mod raft_log;
pub mod snapshot;
pub mod source;
pub mod types;

pub use source::CommittedSource;
pub use types::Reply;
