//! Replicates checkpoints to another zone, and fetches them when a lease resumes.
//!
//! A workload writes a checkpoint as a directory, with the [`manifest`] last. [`watch`] copies it into the local [`store`], the
//! [`replicator`] pushes it to another zone, and only then is it proposed as committed. Data that does not match its manifest never
//! becomes visible. The state machine chooses the checkpoint from which a placement resumes.

#[macro_use]
mod compat;

pub mod manifest;
pub mod push;
pub mod receive;
pub mod replica;
pub mod replicator;
pub mod runs;
pub mod store;
pub mod target;
#[cfg(test)]
mod test_cluster;
pub mod threads;
pub mod watch;
pub mod wire;

released_names!(crate);
