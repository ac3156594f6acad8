//! Verifies the clients' history against every voter's event log.
//!
//! The first log that can be read is the reference. Each other voter is treated as a subscriber that must have received
//! the same events. Checks stop at the cursor that was newest when the clients stopped. A node that cannot serve its
//! log after all faults are healed is also a violation.

use std::time::Duration;

use holdfast_client::ClientError;
use holdfast_client::wire::cluster::ClusterView;
use holdfast_client::wire::event::EventPage;
use holdfast_proto::event::EventRecord;
use holdfast_proto::id::Cursor;
use holdfast_proto::version::LATEST;
use holdfast_storage::backup;

use super::clients::{Clients, Counts, History, received, record};
use super::door::Seat;
use crate::check::{Checkers, Decision, LogPosition, Observation, ReplicaProcess};
use crate::trace::digest;

/// Timeout for a healthy node to catch up or to serve its log.
const WITHIN: Duration = Duration::from_secs(60);
const AGAIN_AFTER: Duration = Duration::from_millis(50);
/// First subscriber ID for voters, above those of the real subscribers.
const VOTERS_FROM: usize = 100;

/// Stops the clients, checks their history after the cursor `after`, and returns their totals.
pub async fn judge(seats: &[Seat], mut clients: Clients, after: Cursor, checkers: &mut Checkers) -> Counts {
    clients.hush().await;
    let through = match newest(seats).await {
        Ok(through) => through,
        Err(error) => {
            checkers.violate(
                "serves",
                format!("linearizable read failed after all faults were healed: {error}"),
            );
            return clients.end().counts;
        }
    };
    if !clients.heard(through, WITHIN).await {
        checkers.violate(
            "streams",
            format!("a subscriber did not reach {through} within {WITHIN:?}"),
        );
    }
    let history = clients.end();
    let counts = history.counts;
    let mut known = false;
    for (place, seat) in seats.iter().enumerate() {
        match log_of(seat, after, through).await {
            Ok(records) if !known => {
                known = true;
                decisions(&records).iter().for_each(|decided| checkers.observe(decided));
            }
            Ok(records) => {
                let told = records.iter().map(|record| received(VOTERS_FROM + place, record));
                told.for_each(|observation| checkers.observe(&observation));
            }
            Err(why) => checkers.violate("serves", format!("cannot read the events of {}: {why}", seat.label)),
        }
    }
    if known {
        replay(&history, through, checkers);
    }
    counts
}

/// Feeds the clients' history to the checkers, omitting events after `through`.
fn replay(history: &History, through: Cursor, checkers: &mut Checkers) {
    for gone in &history.gone {
        checkers.violate(
            "streams",
            format!("a subscriber lost events up to {gone} to compaction"),
        );
    }
    let later = |observation: &&Observation| match observation {
        Observation::Received { cursor, .. } => *cursor <= through,
        _ => true,
    };
    history
        .observations
        .iter()
        .filter(later)
        .for_each(|observation| checkers.observe(observation));
}

/// Returns the cursor of the newest event, using a linearizable read.
async fn newest(seats: &[Seat]) -> Result<Cursor, String> {
    let asking = async {
        let mut last = "no voter is known".to_owned();
        for seat in seats.iter().cycle() {
            match seat.client.get::<ClusterView>("/v1/cluster").await {
                Ok(answer) => return Ok(answer.body.cursor),
                Err(error) => last = error.to_string(),
            }
            tokio::time::sleep(AGAIN_AFTER).await;
        }
        Err(last)
    };
    let late = |_| format!("timed out after {WITHIN:?}");
    tokio::time::timeout(WITHIN, asking).await.map_err(late)?
}

/// Reads one node's events in `(after, through]`, waiting for it to catch up.
async fn log_of(seat: &Seat, after: Cursor, through: Cursor) -> Result<Vec<EventRecord>, String> {
    let reading = async {
        let (mut records, mut next) = (Vec::new(), after);
        while next < through {
            let path = format!("/v1/events?after={next}&limit=1000&version={LATEST}");
            let page = seat.client.get::<EventPage>(&path).await?.body;
            next = page.next;
            records.extend(page.events.into_iter().map(|event| record(event.into())));
            if page.end && next < through {
                tokio::time::sleep(AGAIN_AFTER).await;
            }
        }
        records.retain(|record: &EventRecord| record.cursor <= through);
        Ok::<_, ClientError>(records)
    };
    let read = tokio::time::timeout(WITHIN, reading).await;
    read.map_err(|_| format!("timed out before reaching {through}"))?
        .map_err(|error| error.to_string())
}

/// Groups ordered events into one observation per log entry.
fn decisions(records: &[EventRecord]) -> Vec<Observation> {
    let same_entry = |one: &EventRecord, other: &EventRecord| one.cursor.index == other.cursor.index;
    let decided = |entry: &[EventRecord]| Observation::Decided {
        index: entry[0].cursor.index,
        request: entry.iter().find_map(|record| record.request),
        decision: Decision::of(entry),
        events: entry.into(),
    };
    records.chunk_by(same_entry).map(decided).collect()
}

/// Compares the voters' state hashes, retrying until all are taken at the same applied index.
pub async fn compare_states(seats: &[Seat], checkers: &mut Checkers) {
    let hashing = async {
        loop {
            let mut hashes = Vec::new();
            for seat in seats {
                hashes.push(hash_of(seat).await?);
            }
            if hashes.iter().all(|(index, _)| *index == hashes[0].0) {
                return Ok::<_, String>(hashes);
            }
            tokio::time::sleep(AGAIN_AFTER).await;
        }
    };
    let hashes = match tokio::time::timeout(WITHIN, hashing).await {
        Ok(Ok(hashes)) => hashes,
        Ok(Err(why)) => return checkers.violate("serves", why),
        Err(_) => return checkers.violate("serves", format!("applied indexes did not converge within {WITHIN:?}")),
    };
    for (seat, (index, hash)) in seats.iter().zip(hashes) {
        let place = LogPosition {
            term: 0,
            leader: seats[0].node,
            index,
        };
        checkers.observe(&Observation::Applied {
            by: ReplicaProcess {
                replica: seat.node,
                life: 0,
            },
            place,
            content: 0,
            state: Some(hash),
        });
    }
}

/// Returns a voter's applied index and state hash, from a verified backup of its local state.
async fn hash_of(seat: &Seat) -> Result<(u64, u64), String> {
    let told = |why: String| format!("cannot read the state of {}: {why}", seat.label);
    let mut bytes = Vec::new();
    let take = |piece: &[u8]| {
        bytes.extend_from_slice(piece);
        Ok(())
    };
    let fetched = seat.client.fetch("/v1/cluster/backup?consistency=stale", take).await;
    fetched.map_err(|error| told(error.to_string()))?;
    let header = backup::read(&bytes).map_err(|error| told(error.to_string()))?.header;
    Ok((header.index, digest(&header.state_hash.0)))
}

#[cfg(test)]
mod tests {
    use holdfast_proto::event::{Event, RequestKey};
    use holdfast_proto::id::RequestId;
    use holdfast_proto::rejection::Rejection;
    use holdfast_proto::time::Timestamp;

    use super::*;
    use crate::check::RequestOutcome;

    fn request(random: u64) -> RequestKey {
        RequestKey {
            principal: 0,
            id: RequestId { client_ms: 1, random },
        }
    }

    fn event(index: u64, sub: u32, of: Option<u64>, event: Event) -> EventRecord {
        EventRecord {
            cursor: Cursor { index, sub },
            at: Timestamp(index),
            request: of.map(request),
            event,
        }
    }

    fn log() -> Vec<EventRecord> {
        let level = |level| Event::MachineLevelRaised { level };
        let rejection = Rejection::NodeUnknown {
            node: holdfast_proto::id::NodeId(1),
        };
        vec![
            event(1, 0, Some(1), level(1)),
            event(1, 1, Some(1), level(2)),
            event(4, 0, None, level(3)),
            // An unrelated event earlier in the entry must not be taken for the request's outcome.
            event(5, 0, None, Event::SilenceEnded { since: Timestamp(4) }),
            event(5, 1, Some(5), Event::RequestRefused { rejection }),
        ]
    }

    fn judged(told: &[(u64, RequestOutcome)], heard: &[EventRecord]) -> usize {
        let mut checkers = Checkers::default();
        decisions(&log()).iter().for_each(|decided| checkers.observe(decided));
        let answered = |(of, knowledge): &(u64, RequestOutcome)| Observation::Answered {
            request: request(*of),
            knowledge: *knowledge,
        };
        let mut history = History::default();
        history.observations.extend(told.iter().map(answered));
        history
            .observations
            .extend(heard.iter().map(|record| received(0, record)));
        replay(&history, Cursor { index: 5, sub: 1 }, &mut checkers);
        checkers.finish();
        checkers.violations().len()
    }

    #[test]
    fn history_that_matches_the_log_passes() {
        let told = [
            (1, RequestOutcome::Acknowledged(1)),
            (5, RequestOutcome::Refused),
            (6, RequestOutcome::Unknown),
        ];
        // Events after the final cursor are ignored.
        let later = event(9, 0, None, Event::MachineLevelRaised { level: 9 });
        assert_eq!(judged(&told, &[log(), vec![later]].concat()), 0);
    }

    #[test]
    fn outcome_that_contradicts_the_log_is_caught() {
        assert_eq!(judged(&[(7, RequestOutcome::Acknowledged(3))], &log()), 1);
        assert_eq!(judged(&[(1, RequestOutcome::Refused)], &log()), 1);
    }

    #[test]
    fn missed_event_is_caught() {
        let mut heard = log();
        heard.remove(1);
        assert_eq!(judged(&[], &heard), 1);
    }
}
