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
use super::connector::Endpoint;
use crate::check::{Checkers, Decision, LogPosition, Observation, ReplicaProcess};
use crate::trace::digest;

/// Timeout for a healthy node to catch up or to serve its log.
const TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// First subscriber ID for voters, above those of the real subscribers.
const FIRST_VOTER_ID: usize = 100;

/// Stops the clients, checks their history after the cursor `after`, and returns their totals.
pub async fn verify_history(
    endpoints: &[Endpoint],
    mut clients: Clients,
    after: Cursor,
    checkers: &mut Checkers,
) -> Counts {
    clients.quiesce().await;
    let through = match newest(endpoints).await {
        Ok(through) => through,
        Err(error) => {
            checkers.violate(
                "serves",
                format!("linearizable read failed after all faults were healed: {error}"),
            );
            return clients.end().counts;
        }
    };
    if !clients.wait_for_subscribers(through, TIMEOUT).await {
        checkers.violate(
            "streams",
            format!("a subscriber did not reach {through} within {TIMEOUT:?}"),
        );
    }
    let history = clients.end();
    let counts = history.counts;
    let mut has_reference = false;
    for (index, endpoint) in endpoints.iter().enumerate() {
        match log_of(endpoint, after, through).await {
            Ok(records) if !has_reference => {
                has_reference = true;
                decisions(&records).iter().for_each(|decided| checkers.observe(decided));
            }
            Ok(records) => {
                let observations = records.iter().map(|record| received(FIRST_VOTER_ID + index, record));
                observations.for_each(|observation| checkers.observe(&observation));
            }
            Err(reason) => checkers.violate(
                "serves",
                format!("cannot read the events of {}: {reason}", endpoint.label),
            ),
        }
    }
    if has_reference {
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
    let in_range = |observation: &&Observation| match observation {
        Observation::Received { cursor, .. } => *cursor <= through,
        _ => true,
    };
    history
        .observations
        .iter()
        .filter(in_range)
        .for_each(|observation| checkers.observe(observation));
}

/// Returns the cursor of the newest event, using a linearizable read.
async fn newest(endpoints: &[Endpoint]) -> Result<Cursor, String> {
    let polling = async {
        let mut last = "no voter is known".to_owned();
        for endpoint in endpoints.iter().cycle() {
            match endpoint.client.get::<ClusterView>("/v1/cluster").await {
                Ok(response) => return Ok(response.body.cursor),
                Err(error) => last = error.to_string(),
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Err(last)
    };
    let timed_out = |_| format!("timed out after {TIMEOUT:?}");
    tokio::time::timeout(TIMEOUT, polling).await.map_err(timed_out)?
}

/// Reads one node's events in `(after, through]`, waiting for it to catch up.
async fn log_of(endpoint: &Endpoint, after: Cursor, through: Cursor) -> Result<Vec<EventRecord>, String> {
    let reading = async {
        let (mut records, mut next) = (Vec::new(), after);
        while next < through {
            let path = format!("/v1/events?after={next}&limit=1000&version={LATEST}");
            let page = endpoint.client.get::<EventPage>(&path).await?.body;
            next = page.next;
            records.extend(page.events.into_iter().map(|event| record(event.into())));
            if page.end && next < through {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        }
        records.retain(|record: &EventRecord| record.cursor <= through);
        Ok::<_, ClientError>(records)
    };
    let read = tokio::time::timeout(TIMEOUT, reading).await;
    read.map_err(|_| format!("timed out before reaching {through}"))?
        .map_err(|error| error.to_string())
}

/// Groups ordered events into one `Decided` observation per committed log entry.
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
pub async fn compare_states(endpoints: &[Endpoint], checkers: &mut Checkers) {
    let hashing = async {
        loop {
            let mut hashes = Vec::new();
            for endpoint in endpoints {
                hashes.push(hash_of(endpoint).await?);
            }
            if hashes.iter().all(|(index, _)| *index == hashes[0].0) {
                return Ok::<_, String>(hashes);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    let hashes = match tokio::time::timeout(TIMEOUT, hashing).await {
        Ok(Ok(hashes)) => hashes,
        Ok(Err(reason)) => return checkers.violate("serves", reason),
        Err(_) => return checkers.violate("serves", format!("applied indexes did not converge within {TIMEOUT:?}")),
    };
    for (endpoint, (index, hash)) in endpoints.iter().zip(hashes) {
        let place = LogPosition {
            term: 0,
            leader: endpoints[0].node,
            index,
        };
        checkers.observe(&Observation::Applied {
            by: ReplicaProcess {
                replica: endpoint.node,
                // The restart count.
                life: 0,
            },
            place,
            content: 0,
            state: Some(hash),
        });
    }
}

/// Returns a voter's applied index and state hash, from a verified backup of its local state.
async fn hash_of(endpoint: &Endpoint) -> Result<(u64, u64), String> {
    let describe = |reason: String| format!("cannot read the state of {}: {reason}", endpoint.label);
    let mut bytes = Vec::new();
    let append = |chunk: &[u8]| {
        bytes.extend_from_slice(chunk);
        Ok(())
    };
    let fetched = endpoint
        .client
        .fetch("/v1/cluster/backup?consistency=stale", append)
        .await;
    fetched.map_err(|error| describe(error.to_string()))?;
    let header = backup::read(&bytes)
        .map_err(|error| describe(error.to_string()))?
        .header;
    Ok((header.index, digest(&header.state_hash.0)))
}

released_names!(real::verify);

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
            // An unrelated earlier event, here the end of a quorum outage, must not be taken for the request's outcome.
            event(5, 0, None, Event::SilenceEnded { since: Timestamp(4) }),
            event(5, 1, Some(5), Event::RequestRefused { rejection }),
        ]
    }

    fn count_violations(outcomes: &[(u64, RequestOutcome)], delivered: &[EventRecord]) -> usize {
        let mut checkers = Checkers::default();
        decisions(&log()).iter().for_each(|decided| checkers.observe(decided));
        let observe = |(of, knowledge): &(u64, RequestOutcome)| Observation::Answered {
            request: request(*of),
            knowledge: *knowledge,
        };
        let mut history = History::default();
        history.observations.extend(outcomes.iter().map(observe));
        history
            .observations
            .extend(delivered.iter().map(|record| received(0, record)));
        replay(&history, Cursor { index: 5, sub: 1 }, &mut checkers);
        checkers.finish();
        checkers.violations().len()
    }

    #[test]
    fn history_that_matches_the_log_passes() {
        let outcomes = [
            (1, RequestOutcome::Acknowledged(1)),
            (5, RequestOutcome::Refused),
            (6, RequestOutcome::Unknown),
        ];
        // Events after the final cursor are ignored.
        let later = event(9, 0, None, Event::MachineLevelRaised { level: 9 });
        assert_eq!(count_violations(&outcomes, &[log(), vec![later]].concat()), 0);
    }

    #[test]
    fn outcome_that_contradicts_the_log_is_caught() {
        assert_eq!(count_violations(&[(7, RequestOutcome::Acknowledged(3))], &log()), 1);
        assert_eq!(count_violations(&[(1, RequestOutcome::Refused)], &log()), 1);
    }

    #[test]
    fn missed_event_is_caught() {
        let mut delivered = log();
        delivered.remove(1);
        assert_eq!(count_violations(&[], &delivered), 1);
    }
}
