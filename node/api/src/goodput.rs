//! One lease's goodput, from its events. `/v1/utilization` sums the same timelines, so that the two agree.

pub(crate) mod timeline;

use std::collections::VecDeque;
use std::time::Duration;

use holdfast_client::wire::goodput::Goodput;
use holdfast_proto::id::{Cursor, LeaseId};

use self::timeline::Timeline;
use crate::Api;
use crate::read::Reading;

/// Time that one request may spend reading a long history. The next request resumes where it stopped.
const READ_TIMEOUT: Duration = Duration::from_secs(2);
const PAGE_EVENTS: usize = 500;
const CACHED_MAX: usize = 1_024;

/// The most recently requested timelines, and how far each has been read.
#[derive(Default)]
pub(crate) struct Cache(tokio::sync::Mutex<VecDeque<(LeaseId, Cursor, Timeline)>>);

pub(crate) async fn of_lease(api: &Api, reading: &Reading, lease: LeaseId) -> Option<Goodput> {
    let (log, until) = (&api.parts().committed, reading.state.cluster.cursor);
    if lease.index <= log.floor().index {
        return None;
    }
    let cached = api
        .goodput
        .0
        .lock()
        .await
        .iter()
        .find(|(id, position, _)| *id == lease && *position <= until)
        .cloned();
    let (_, mut position, mut timeline) = cached.unwrap_or((lease, Cursor::default(), Timeline::default()));
    let catch_up = async {
        while position < until {
            let page = log.lease_events(lease, position, PAGE_EVENTS).await.ok()?;
            let before = position;
            for record in page.iter().filter(|record| record.cursor <= until) {
                timeline.add(record.at.0, &record.event);
                position = record.cursor;
            }
            if page.len() < PAGE_EVENTS || position == before {
                break;
            }
        }
        Some(())
    };
    let is_complete = tokio::time::timeout(READ_TIMEOUT, catch_up).await == Ok(Some(()));
    let goodput = timeline.goodput(reading.now.0).filter(|_| is_complete);
    let mut cache = api.goodput.0.lock().await;
    cache.retain(|(id, ..)| *id != lease);
    cache.push_front((lease, position, timeline));
    cache.truncate(CACHED_MAX);
    goodput
}
