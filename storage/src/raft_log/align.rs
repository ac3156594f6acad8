//! Reconciles the log with the snapshot after a crash during snapshot installation.
//!
//! A snapshot from the leader becomes durable before the entries that it replaces are purged. At startup, openraft
//! repairs this only if the last log id is lower than the snapshot's. But log ids compare by leader first, so a later
//! leader's uncommitted entries can appear to extend past the snapshot.

use std::io;

use openraft::AsyncRuntime;
use openraft::storage::{RaftLogReader, RaftLogStorage};

use crate::types::{LogId, Types};

/// Ensures that the log either contains `applied` or starts after it. Call it before starting openraft.
///
/// # Errors
/// The log cannot be read or has stopped.
pub async fn align<RT, LS>(log: &mut LS, applied: Option<LogId>) -> io::Result<()>
where
    RT: AsyncRuntime,
    LS: RaftLogStorage<Types<RT>>,
{
    let Some(applied) = applied else { return Ok(()) };
    let state = log.get_log_state().await?;
    if state
        .last_purged_log_id
        .is_some_and(|purged| purged.index >= applied.index)
    {
        return Ok(());
    }
    if state.last_log_id.is_some_and(|last| last.index >= applied.index) {
        let range = applied.index..=applied.index;
        let entries = log.get_log_reader().await.try_get_log_entries(range).await?;
        if entries.iter().any(|entry| entry.log_id == applied) {
            return Ok(());
        }
        // The entry at this index conflicts with the committed one, so nothing after it was committed either.
        log.truncate_after(state.last_purged_log_id).await?;
    }
    log.purge(applied).await
}
