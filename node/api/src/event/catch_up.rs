//! Fast path for a frame reader that is catching up and filters only by type or topic.
//!
//! Stored frames are forwarded as they are, because decoding and re-encoding would dominate the cost. The guarantees of
//! [`super::stream`] still hold: log order, only matching events, and none after the reader's token is revoked.

use std::collections::BTreeSet;

use axum::body::Bytes;
use holdfast_client::wire::deliver;
use holdfast_proto::event::{Event, EventRecord};
use holdfast_proto::frame;
use holdfast_proto::id::Cursor;
use holdfast_storage::event_log::RawEvent;

use super::redact::redacted;
use crate::auth::Caller;

/// The tag of a token's revocation.
const TOKEN_REVOKED: u16 = 14;

/// The tag of a lease request, whose environment may need redacting.
const LEASE_REQUESTED: u16 = 17;
/// The tag of a service's revision, which has an environment too.
const SERVICE_CONFIGURED: u16 = 104;
/// The tag of a new access token, whose role may be newer than the reader.
const TOKEN_CREATED: u16 = 13;
/// The tag of a rejected request, whose code may be newer than the reader.
const REJECTED: u16 = 42;
/// The tag of optional fields, which may be newer than the reader too.
const FIELDS_SET: u16 = 90;

/// The result of filtering a batch of stored events.
pub(super) struct FilteredBatch {
    /// The matching events as one frame, if there are any.
    pub(super) chunk: Option<Bytes>,
    /// The position of the last scanned event.
    pub(super) last: Option<Cursor>,
    /// Whether the next event revokes the reader's token.
    pub(super) token_ended: bool,
}

/// Filters and redacts consecutive stored events. Fails on a frame that is not an event.
pub(super) fn filter_batch(
    events: &[RawEvent],
    wanted: &BTreeSet<u16>,
    reader: &Caller,
    too_new: impl Fn(&Event) -> bool,
) -> Result<FilteredBatch, frame::FrameError> {
    let bytes = events
        .iter()
        .map(|event| event.frame.len() + deliver::LENGTH_BYTES)
        .sum();
    let mut out = deliver::begin(bytes);
    let mut batch = FilteredBatch {
        chunk: None,
        last: None,
        token_ended: false,
    };
    for event in events {
        let tag = frame::peek_kind(&event.frame)?.wrapping_sub(frame::kind::EVENT);
        if tag == TOKEN_REVOKED
            && EventRecord::decode(&event.frame)?.event == (Event::TokenRevoked { token: reader.token })
        {
            batch.token_ended = true;
            break;
        }
        if wanted.contains(&tag)
            && !(matches!(tag, TOKEN_CREATED | REJECTED | FIELDS_SET)
                && too_new(&EventRecord::decode(&event.frame)?.event))
        {
            let decoded = matches!(tag, LEASE_REQUESTED | SERVICE_CONFIGURED | FIELDS_SET)
                .then(|| EventRecord::decode(&event.frame))
                .transpose()?;
            let redacted = decoded
                .and_then(|record| redacted(&record, Some(reader)))
                .map(|record| record.encode());
            deliver::put(redacted.as_ref().unwrap_or(&event.frame), &mut out);
        }
        batch.last = Some(event.cursor);
    }
    if out.len() > frame::HEADER_BYTES {
        batch.chunk = Some(frame::seal(deliver::kind::DELIVERED, out));
    }
    Ok(batch)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use holdfast_client::wire::lease::{LeaseAccepted, LeaseOrder};
    use holdfast_proto::event::LeaseRequested;
    use holdfast_proto::id::TokenId;
    use holdfast_proto::tenant::Role;
    use holdfast_proto::time::Timestamp;

    use super::*;

    fn reader(token: u64) -> Caller {
        Caller {
            token: TokenId(token),
            role: Role::ReadOnly,
            tenant: None,
            project: None,
        }
    }

    fn raw(index: u64, event: Event) -> RawEvent {
        let cursor = Cursor { index, sub: 0 };
        let record = EventRecord {
            cursor,
            at: Timestamp(index),
            request: None,
            event,
        };
        RawEvent {
            cursor,
            frame: record.encode(),
        }
    }

    fn delivered(batch: &FilteredBatch) -> Vec<u64> {
        let Some(chunk) = &batch.chunk else { return Vec::new() };
        let (_, payload) = frame::open(chunk).unwrap();
        let mut rest = chunk.slice_ref(payload);
        std::iter::from_fn(|| deliver::take(&mut rest).unwrap())
            .map(|record| record.cursor.index)
            .collect()
    }

    #[tokio::test]
    async fn a_stored_frame_is_redacted_too() {
        let world = crate::testing::World::start().await;
        let mut request = LeaseOrder::new(1, 60_000, vec!["true".to_owned()]);
        request.environment.insert("PASSWORD".to_owned(), "hunter2".to_owned());
        let client = world.client(Some(&world.operator));
        let accepted = client
            .command::<LeaseAccepted>(reqwest::Method::POST, "/v1/leases", &request)
            .await;
        let lease = accepted.unwrap().body.lease;
        let requested = crate::backend::CommittedState::state(&*world)
            .leases
            .get(&lease)
            .unwrap()
            .requested
            .clone();
        let events = [raw(
            1,
            Event::LeaseRequested(Box::new(LeaseRequested::clone(&requested))),
        )];
        let chunk = filter_batch(&events, &BTreeSet::from([LEASE_REQUESTED]), &reader(9), |_| false)
            .unwrap()
            .chunk
            .unwrap();
        let text = String::from_utf8_lossy(&chunk);
        assert!(text.contains("[redacted]") && !text.contains("hunter2"), "{text}");
    }

    #[test]
    fn fields_that_are_newer_than_the_reader_are_left_out() {
        let set = serde_json::json!({ "entity": { "tenant": "blue" }, "fields": { "sandboxed": true } });
        let events = [raw(1, Event::FieldsSet(serde_json::from_value(set).unwrap()))];
        let wanted = BTreeSet::from([FIELDS_SET]);
        let at = |version| {
            delivered(&filter_batch(&events, &wanted, &reader(9), |event| event.reader_version() > version).unwrap())
        };
        assert_eq!((at(10), at(11)), (vec![], vec![1]));
    }

    #[test]
    fn forwards_matching_frames_until_the_token_is_revoked() {
        let level = || Event::MachineLevelRaised { level: 3 };
        let revoked = |token| Event::TokenRevoked { token: TokenId(token) };
        assert_eq!(revoked(1).tag(), TOKEN_REVOKED);
        let events = [
            raw(1, level()),
            raw(2, revoked(8)),
            raw(3, level()),
            raw(4, revoked(7)),
            raw(5, level()),
        ];
        let all = BTreeSet::from([TOKEN_REVOKED, level().tag()]);
        let batch = filter_batch(&events, &all, &reader(9), |_| false).unwrap();
        assert_eq!((delivered(&batch), batch.token_ended), (vec![1, 2, 3, 4, 5], false));
        let few = BTreeSet::from([level().tag()]);
        let batch = filter_batch(&events, &few, &reader(7), |_| false).unwrap();
        assert_eq!((delivered(&batch), batch.token_ended), (vec![1, 3], true));
        assert_eq!(batch.last, Some(Cursor { index: 3, sub: 0 }));
        let none = filter_batch(&events, &BTreeSet::new(), &reader(9), |_| false).unwrap();
        assert!(none.chunk.is_none() && none.last == Some(events[4].cursor));
    }
}
