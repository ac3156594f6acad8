//! After an upgrade, adds the charges in this node's event log to the ledger.

use std::sync::Arc;
use std::time::Duration;

use holdfast_consensus::{Outcome, Propose};
use holdfast_proto::billing::Action;
use holdfast_proto::billing::ledger::Import;
use holdfast_proto::command::by_node;
use holdfast_proto::id::{Cursor, NodeId};
use holdfast_storage::event_log::EventsError;
use holdfast_storage::machine::billing::import::Importer;
use holdfast_storage::source::CommittedSource;
use openraft::AsyncRuntime;

const EVENTS_PER_READ: usize = 4_096;

/// Events skipped by a snapshot install may still be backfilled from other nodes. Wait up to this many times, one
/// second each.
const BACKFILL_WAITS: u32 = 120;

/// Runs until the import is complete or a batch is not applied. The leader then resumes from the position recorded in
/// the ledger.
pub(crate) async fn run<RT: AsyncRuntime>(me: NodeId, source: Arc<dyn CommittedSource>, propose: Arc<dyn Propose>) {
    let (mut importer, mut after, mut waits) = (Importer::default(), Cursor::default(), 0);
    // `books` is the billing state.
    while source.state().books.is_importing() {
        let reader = source.clone();
        let read = RT::spawn_blocking(move || {
            let batches = read(&*reader, &mut importer, &mut after);
            (importer, after, batches)
        });
        let batches;
        match read.await {
            Ok(read) => (importer, after, batches) = read,
            Err(_) => return,
        }
        match batches {
            Ok(batches) => {
                for batch in batches {
                    let envelope = by_node(me, Action::Import(batch).into());
                    if !matches!(propose.propose(envelope).await, Outcome::Applied { .. }) {
                        return;
                    }
                }
            }
            Err(EventsError::Reset { .. }) if waits < BACKFILL_WAITS => {
                waits += 1;
                RT::sleep(Duration::from_secs(1)).await;
            }
            Err(EventsError::Compacted { gone } | EventsError::Reset { gone }) => {
                tracing::warn!(%after, through = %gone, "these events have expired; their charges are not in the ledger");
                after = gone;
            }
            Err(error) => return tracing::error!(%error, "cannot read events to add their charges to the ledger"),
        }
    }
}

fn read(source: &dyn CommittedSource, importer: &mut Importer, after: &mut Cursor) -> Result<Vec<Import>, EventsError> {
    let (state, events) = (source.state(), source.events(*after, EVENTS_PER_READ)?);
    let mut batches: Vec<Import> = events.iter().flat_map(|record| importer.read(&state, record)).collect();
    match events.last() {
        Some(last) => *after = last.cursor,
        None => batches.extend(importer.finish(&state)),
    }
    Ok(batches)
}
