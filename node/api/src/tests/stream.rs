//! Event streams and workload log streams.

#![allow(clippy::unwrap_used)]

use std::collections::BTreeSet;
use std::io::Read;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::StreamExt;
use holdfast_client::event::Item;
use holdfast_client::wire::event::{CloudEvent, CloudEventRef, EventPage};
use holdfast_client::wire::lease::{LeaseAccepted, LeaseOrder};
use holdfast_proto::command::Command;
use holdfast_proto::event::{Event, EventRecord};
use holdfast_proto::id::Cursor;
use holdfast_proto::tenant::Role;
use holdfast_proto::time::Timestamp;
use reqwest::Method;

use crate::Limits;
use crate::testing::{World, auth_header, name};

fn note(world: &World, text: &str) {
    world.operate(Command::Annotate {
        subject: name("tests"),
        text: text.to_owned(),
    });
}

/// Reads a stream until it ends or contains `needle`.
async fn read_until(response: reqwest::Response, needle: &str) -> String {
    let mut text = String::new();
    let mut bytes = response.bytes_stream();
    while let Some(chunk) = bytes.next().await {
        text.push_str(&String::from_utf8_lossy(&chunk.unwrap()));
        if text.contains(needle) {
            break;
        }
    }
    text
}

#[tokio::test]
async fn stream_resumes_after_its_last_event_without_a_leader() {
    let world = World::start().await;
    for at in 0..5 {
        note(&world, &format!("note {at}"));
    }
    world.leaderless.store(true, Ordering::SeqCst);
    let http = world.http();
    let open = || {
        http.get(world.url("/v1/events?after=0"))
            .header("authorization", auth_header(&world.operator))
    };
    let whole = read_until(open().send().await.unwrap(), "note 4").await;
    let ids: Vec<&str> = whole.lines().filter_map(|line| line.strip_prefix("id: ")).collect();
    let position = ids.iter().position(|_| true).unwrap();
    assert_eq!(position, 0);
    // Resume from the ID of the event that carries `note 2`.
    let (before, _) = whole.split_once("note 2").unwrap();
    let last = before.lines().rev().find_map(|line| line.strip_prefix("id: ")).unwrap();
    let rest = read_until(open().header("last-event-id", last).send().await.unwrap(), "note 4").await;
    assert!(!rest.contains("note 2") && rest.contains("note 3"), "{rest}");
    assert!(whole.contains("event: bookmark") && rest.contains("\"specversion\":\"1.0\""));
}

#[tokio::test]
async fn pages_and_streams_deliver_each_event_once_in_order() {
    let world = World::start().await;
    let client = world.client(Some(&world.operator));
    let mut stream = client.events("", Some(Cursor::default()));
    let mut streamed = Vec::new();
    for round in 0..30 {
        note(&world, &format!("round {round}"));
    }
    while !streamed
        .last()
        .is_some_and(|(_, text): &(Cursor, String)| text.contains("round 29"))
    {
        if let Item::Event(event) = stream.next().await.unwrap() {
            streamed.push((event.id, serde_json::to_string(&event.data).unwrap()));
        }
    }
    let mut paged = Vec::new();
    let mut after = Cursor::default();
    loop {
        let page: EventPage = client
            .get(&format!("/v1/events?limit=7&after={after}"))
            .await
            .unwrap()
            .body;
        paged.extend(
            page.events
                .iter()
                .map(|event| (event.id, serde_json::to_string(&event.data).unwrap())),
        );
        after = page.next;
        if page.end {
            break;
        }
    }
    assert!(streamed.windows(2).all(|pair| pair[0].0 < pair[1].0));
    assert_eq!(streamed, paged);
}

/// Returns one event of every type from the golden file, at consecutive indexes starting at `from`.
fn one_of_each(from: u64) -> Vec<EventRecord> {
    let golden = include_str!("../../../../proto/tests/golden/events.txt");
    let bytes = golden.lines().filter_map(|line| line.rsplit(' ').next());
    let records = bytes.map(|bytes| EventRecord::decode(&hex::decode(bytes).unwrap()).unwrap());
    (from..)
        .zip(records)
        .map(|(index, record)| EventRecord {
            cursor: Cursor { index, sub: 0 },
            ..record
        })
        .collect()
}

#[tokio::test]
async fn every_event_type_is_streamed_intact_under_its_topic() {
    let world = World::start().await;
    let first = world.state_cursor().index + 1;
    let written = one_of_each(first);
    let kinds: BTreeSet<&str> = written.iter().map(|record| record.event.name()).collect();
    let all: BTreeSet<&str> = Event::TABLE.iter().map(|(_, name, _)| *name).collect();
    assert_eq!(kinds, all, "the golden file must cover every event type");
    world.append_events(written.clone());

    let client = world.client(Some(&world.operator));
    let before = Cursor {
        index: first - 1,
        sub: u32::MAX,
    };
    let mut stream = client.events("", Some(before));
    for record in &written {
        let event = loop {
            match stream.next().await.unwrap() {
                Item::Event(event) => break event,
                Item::Bookmark(_) => {}
                other @ Item::Compacted(_) => panic!("{other:?}"),
            }
        };
        assert_eq!(event.id, record.cursor, "{} is missing", record.event.name());
        let event = CloudEvent::from(*event);
        // Pages and streams serialize different types, which must produce the same JSON.
        let source = event.source.clone();
        let line = serde_json::to_string(&CloudEventRef::of(&source, record)).unwrap();
        assert_eq!(
            line,
            serde_json::to_string(&CloudEvent::of(event.cluster(), record)).unwrap()
        );
        assert_eq!(event.kind, format!("holdfast.{}", record.event.name()));
        assert_eq!(event.data, record.event);
        assert_eq!(event.request, record.request.map(|key| key.id));
        let sentence = holdfast_client::history::sentence(&record.event, &|_| None, "USD");
        assert!(
            !sentence.trim().is_empty(),
            "{} has no description",
            record.event.name()
        );
    }
    for record in &written {
        let (topic, version) = (record.event.topic().name(), record.event.reader_version());
        let path = format!("/v1/events?limit=1000&after={before}&topic={topic}&version={version}");
        let page: EventPage = client.get(&path).await.unwrap().body;
        assert!(page.events.iter().any(|event| event.id == record.cursor), "{topic}");
    }
}

#[tokio::test]
async fn compacted_cursor_is_reported_and_the_client_resumes() {
    let world = World::start().await;
    for at in 0..5 {
        note(&world, &format!("note {at}"));
    }
    let through = Cursor { index: 5, sub: 0 };
    world.compact(through);
    let client = world.client(Some(&world.operator));
    let error = client.get::<EventPage>("/v1/events?limit=5&after=0").await.unwrap_err();
    assert_eq!(error.problem().unwrap().code, "compacted");
    let mut stream = client.events("", Some(Cursor::default()));
    let mut compacted = None;
    loop {
        match stream.next().await.unwrap() {
            Item::Compacted(next) => compacted = Some(next),
            Item::Event(event) => {
                assert!(event.id > through);
                break;
            }
            Item::Bookmark(_) => {}
        }
    }
    assert_eq!(compacted, Some(through));
}

/// Guards against an off-by-one error at the compaction boundary.
#[tokio::test]
async fn cursor_at_the_compaction_boundary_misses_nothing() {
    let world = World::start().await;
    for at in 0..6 {
        note(&world, &format!("note {at}"));
    }
    let last = world.state_cursor();
    let boundary = Cursor {
        index: last.index - 2,
        sub: 0,
    };
    world.compact(boundary);
    let client = world.client(Some(&world.operator));
    let at_boundary = format!("/v1/events?limit=9&after={boundary}");
    let page = client.get::<EventPage>(&at_boundary);
    let indexes: Vec<u64> = page
        .await
        .unwrap()
        .body
        .events
        .iter()
        .map(|event| event.id.index)
        .collect();
    assert_eq!(indexes, [last.index - 1, last.index]);
    let before = format!("/v1/events?limit=9&after={}.0", boundary.index - 1);
    let error = client.get::<EventPage>(&before).await.unwrap_err();
    assert_eq!(error.problem().unwrap().code, "compacted");
}

/// The switch from replay to live events must not drop or reorder any.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backlog_and_concurrent_writes_stream_without_a_gap() {
    const BACKLOG: usize = 3_000;
    const CONCURRENT: usize = 600;
    let world = World::start().await;
    for at in 0..BACKLOG {
        note(&world, &format!("old {at}"));
    }
    let writes = world.clone();
    let writer = tokio::task::spawn_blocking(move || {
        for at in 0..CONCURRENT {
            note(&writes, &format!("new {at}"));
        }
    });
    let client = world.client(Some(&world.operator));
    let mut stream = client.events("type=annotated", Some(Cursor::default()));
    let mut received = Vec::new();
    while received.len() < BACKLOG + CONCURRENT {
        match stream.next().await.unwrap() {
            Item::Event(event) => received.push(event),
            Item::Bookmark(_) => {}
            other @ Item::Compacted(_) => panic!("{other:?}"),
        }
    }
    writer.await.unwrap();
    assert!(received.windows(2).all(|pair| pair[1].id.index == pair[0].id.index + 1));
    let Event::Annotated { text, .. } = &received[BACKLOG + CONCURRENT - 1].data else {
        panic!("{received:?}")
    };
    assert_eq!(*text, format!("new {}", CONCURRENT - 1));
}

/// A lagging node must catch up before it serves a page, or else report the page's age.
#[tokio::test]
async fn page_includes_acknowledged_writes_or_reports_staleness() {
    let world = World::start().await;
    let client = world.client(Some(&world.operator));
    let unapplied = Command::Annotate {
        subject: name("tests"),
        text: "acknowledged elsewhere".to_owned(),
    };
    // Committed, but not applied on this node until its next linearizable read.
    world.lacks.lock().unwrap().push(unapplied);
    let page = async |query: &str| {
        let path = format!("/v1/events?limit=9&after=0&type=annotated{query}");
        let response = client.get::<EventPage>(&path).await;
        response.map(|response| (response.body.events.len(), response.age_ms))
    };
    assert_eq!(page("&consistency=stale").await.unwrap(), (0, Some(0)));
    assert_eq!(page("").await.unwrap(), (1, None));
    world.leaderless.store(true, Ordering::SeqCst);
    assert_eq!(page("").await.unwrap(), (1, Some(7_000)));
    let error = page("&consistency=linearizable").await.unwrap_err();
    assert_eq!(error.problem().unwrap().code, "not-fresh");
}

/// Monitoring must not depend on the quorum that it monitors.
#[tokio::test]
async fn monitoring_works_without_a_leader() {
    let world = World::start().await;
    world.leaderless.store(true, Ordering::SeqCst);
    let client = world.client(Some(&world.operator));
    assert!(
        client
            .text("/metrics")
            .await
            .unwrap()
            .contains("holdfast_applied_index")
    );
    client.text("/healthz").await.unwrap();
    client.text("/v1/cluster?consistency=stale").await.unwrap();
    client.text("/v1/events?limit=9&after=0").await.unwrap();
}

#[tokio::test]
async fn filtered_stream_sends_bookmarks() {
    let world = World::start_with(Limits {
        bookmark_every: Duration::from_millis(20),
        ..Limits::default()
    })
    .await;
    let client = world.client(Some(&world.operator));
    let mut stream = client.events(
        "topic=billing",
        Some(Cursor {
            index: 3,
            sub: u32::MAX,
        }),
    );
    for at in 0..10 {
        note(&world, &format!("note {at}"));
    }
    let last = world.state_cursor();
    loop {
        match stream.next().await.unwrap() {
            Item::Bookmark(at) if at == last => break,
            Item::Bookmark(_) => {}
            other => panic!("expected only bookmarks, got {other:?}"),
        }
    }
}

#[tokio::test]
async fn stalled_subscriber_gets_a_resume_cursor() {
    let limits = Limits {
        queue_batches: 1,
        slow_after: Duration::from_millis(50),
        ..Limits::default()
    };
    let world = World::start_with(limits).await;
    let text = "x".repeat(4_000);
    for _ in 0..3_000 {
        note(&world, &text);
    }
    let http = world.http();
    let open = http
        .get(world.url("/v1/events?after=0"))
        .header("authorization", auth_header(&world.operator));
    let response = open.send().await.unwrap();
    // Do not read until the server ends the stream: its queue and the socket buffers have then been full for
    // `slow_after`.
    let mut streams = world.open_streams();
    while streams > 0 {
        tokio::time::sleep(Duration::from_millis(10)).await;
        streams = world.open_streams();
    }
    let whole = read_until(response, "event: too-slow").await;
    let ids: Vec<Cursor> = whole
        .lines()
        .filter_map(|line| line.strip_prefix("id: ")?.parse().ok())
        .collect();
    let (resume_after, received) = ids.split_last().unwrap();
    assert_eq!(
        Some(resume_after),
        received.last(),
        "the resume cursor must be that of the last delivered event"
    );
}

/// A full buffer must end the stream, not drop events silently.
#[tokio::test]
async fn slow_subscriber_is_disconnected_and_resumes_without_loss() {
    const NOTES: usize = 4_000;
    let limits = Limits {
        queue_batches: 1,
        slow_after: Duration::from_millis(30),
        ..Limits::default()
    };
    let world = World::start_with(limits).await;
    let first = world.state_cursor().index + 1;
    let text = "x".repeat(4_000);
    for _ in 0..NOTES {
        note(&world, &text);
    }
    let open = world
        .http()
        .get(world.url("/v1/events?after=0&type=annotated"))
        .header("accept", "application/x-ndjson")
        .header("authorization", auth_header(&world.operator));
    let mut chunks = open.send().await.unwrap().bytes_stream();
    let mut received = Vec::new();
    // Read slowly until the server ends the stream.
    while world.open_streams() > 0 {
        received.extend_from_slice(&chunks.next().await.unwrap().unwrap());
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    while let Some(chunk) = chunks.next().await {
        received.extend_from_slice(&chunk.unwrap());
    }
    let lines = String::from_utf8(received).unwrap();
    let lines: Vec<serde_json::Value> = lines.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    let cursor = |text: &serde_json::Value| text.as_str().unwrap().parse::<Cursor>().unwrap();
    let events = lines.iter().filter(|line| line["note"].is_null());
    let mut indexes: Vec<u64> = events.map(|event| cursor(&event["id"]).index).collect();
    let last = lines.last().unwrap();
    assert_eq!((last["note"].as_str(), indexes.len() < NOTES), (Some("too-slow"), true));
    let next = cursor(&last["next"]);
    assert_eq!(
        Some(&next.index),
        indexes.last(),
        "the resume cursor must be that of the last delivered event"
    );

    let client = world.client(Some(&world.operator));
    let mut stream = client.events("type=annotated", Some(next));
    while indexes.len() < NOTES {
        if let Item::Event(event) = stream.next().await.unwrap() {
            indexes.push(event.id.index);
        }
    }
    assert_eq!(indexes, (first..).take(NOTES).collect::<Vec<_>>());
}

#[tokio::test]
async fn invalid_queries_are_rejected_with_a_hint() {
    let world = World::start().await;
    note(&world, "one");
    let client = world.client(Some(&world.operator));
    let cases = [
        ("after=4000.0", "cursor-from-future", "the latest is"),
        (
            "after=1.0&cluster=00000000-0000-0000-0000-000000000001",
            "other-cluster",
            "from=start",
        ),
        ("after=x", "bad-request", "12.0"),
        ("after=1.0&from=now", "bad-request", "not both"),
        ("type=lease-begun", "bad-request", "lease-requested"),
        ("topic=leases", "bad-request", "lease, placement"),
        ("consistency=new", "bad-request", "linearizable"),
    ];
    for (query, code, hint) in cases {
        let error = client
            .get::<EventPage>(&format!("/v1/events?limit=5&{query}"))
            .await
            .unwrap_err();
        let problem = error.problem().unwrap();
        assert!(
            problem.code == code && problem.detail.contains(hint),
            "{query}: {problem:?}"
        );
    }
}

#[tokio::test]
async fn filtered_stream_starts_at_the_oldest_retained_event() {
    let world = World::start().await;
    for at in 0..4 {
        note(&world, &format!("note {at}"));
    }
    world.compact(Cursor { index: 5, sub: 0 });
    let client = world.client(Some(&world.operator));
    let path = "/v1/events?limit=9&from=start&type=annotated,holdfast.token-revoked";
    let page: EventPage = client.get(path).await.unwrap().body;
    let texts: Vec<String> = page.events.iter().map(|event| format!("{:?}", event.data)).collect();
    assert!(
        texts.len() == 2 && texts[0].contains("note 2") && texts[1].contains("note 3"),
        "{texts:?}"
    );
}

#[tokio::test]
async fn a_stream_ends_as_soon_as_its_token_is_revoked() {
    let world = World::start().await;
    let reader = world.token(Role::Subscriber, None, None);
    let open = world
        .http()
        .get(world.url("/v1/events?from=now"))
        .header("authorization", auth_header(&reader));
    let response = open.send().await.unwrap();
    note(&world, "seen");
    world.operate(Command::RevokeToken { token: reader.id });
    note(&world, "secret");
    let whole = read_until(response, "nothing that is written").await;
    assert!(
        whole.contains("event: token-ended") && !whole.contains("secret"),
        "{whole}"
    );
}

#[tokio::test]
async fn stream_ends_at_the_revocation_event_even_if_the_state_lags() {
    let world = World::start().await;
    let reader = world.token(Role::Subscriber, None, None);
    let before = world.state_cursor();
    let record = |ahead: u64, event: Event| EventRecord {
        cursor: Cursor {
            index: before.index + ahead,
            sub: 0,
        },
        at: Timestamp(0),
        request: None,
        event,
    };
    let annotation = |text: &str| Event::Annotated {
        subject: name("tests"),
        text: text.to_owned(),
    };
    world.append_events([
        record(1, annotation("seen")),
        record(2, Event::TokenRevoked { token: reader.id }),
        record(3, annotation("secret")),
    ]);
    let open = world
        .http()
        .get(world.url(&format!("/v1/events?after={before}")))
        .header("authorization", auth_header(&reader));
    let whole = read_until(open.send().await.unwrap(), "event: token-ended").await;
    assert!(whole.contains("seen") && !whole.contains("secret"), "{whole}");
    let next = format!("event: token-ended\nid: {}.0\n", before.index + 1);
    assert!(whole.contains(&next), "{whole}");
}

#[tokio::test]
async fn gap_from_a_snapshot_install_is_reported_once() {
    let world = World::start().await;
    for at in 0..5 {
        note(&world, &format!("note {at}"));
    }
    let through = Cursor { index: 5, sub: 0 };
    world.install_snapshot(through);
    let client = world.client(Some(&world.operator));
    let error = client.get::<EventPage>("/v1/events?limit=5&after=0").await.unwrap_err();
    assert_eq!(error.problem().unwrap().code, "reset");
    let mut stream = client.events("", Some(Cursor::default()));
    let mut gaps = Vec::new();
    loop {
        match stream.next().await.unwrap() {
            Item::Compacted(next) => gaps.push(next),
            Item::Event(event) => break assert!(event.id > through),
            Item::Bookmark(_) => {}
        }
    }
    assert_eq!(gaps, [through]);
}

#[tokio::test]
async fn workload_log_is_followed_to_its_end() {
    let world = World::start().await;
    let client = world.client(Some(&world.operator));
    let request = LeaseOrder::new(1, 60_000, vec!["true".to_owned()]);
    let lease = client
        .command::<LeaseAccepted>(Method::POST, "/v1/leases", &request)
        .await
        .unwrap()
        .body
        .lease;
    let mut log = client.log(lease, true);
    let reader = async {
        let mut lines = Vec::new();
        while let Some(line) = log.next().await.unwrap() {
            lines.push((line.position, line.text));
        }
        lines
    };
    let writer = async {
        let epoch = world.run(lease);
        world.write(lease, epoch, "one\ntw", false);
        world.write(lease, epoch, "o\nthree", false);
        world.finish(lease, 0);
    };
    let (lines, ()) = tokio::join!(reader, writer);
    let expected = [(4, "one\n"), (8, "two\n"), (13, "three")];
    assert_eq!(lines, expected.map(|(position, text)| (position, text.to_owned())));

    let raw = world
        .http()
        .get(world.url(&format!("/v1/leases/{lease}/logs?after=0:1:4")))
        .header("authorization", auth_header(&world.operator));
    assert_eq!(raw.send().await.unwrap().text().await.unwrap(), "two\nthree");
}

/// Reads a gzip stream until its decompressed text contains `needle`.
async fn unzip_until(response: reqwest::Response, needle: &str) -> (Vec<u8>, String) {
    assert_eq!(response.headers()["content-encoding"], "gzip");
    assert_eq!(response.headers()["vary"], "accept-encoding");
    let (mut zipped, mut text) = (Vec::new(), String::new());
    let mut bytes = response.bytes_stream();
    while !text.contains(needle) {
        zipped.extend_from_slice(&bytes.next().await.unwrap().unwrap());
        text = unzipped(&zipped);
    }
    (zipped, text)
}

/// Decompresses as much as possible of an unfinished gzip stream.
fn unzipped(zipped: &[u8]) -> String {
    let mut read = Vec::new();
    // Truncated input is an error, but the bytes decoded so far are kept.
    let _ = flate2::read::GzDecoder::new(zipped).read_to_end(&mut read);
    String::from_utf8(read).unwrap()
}

#[tokio::test]
async fn gzip_flushes_each_event_and_shrinks_pages() {
    let world = World::start().await;
    let open = |path: &str| {
        let request = world.http().get(world.url(path));
        request.header("authorization", auth_header(&world.operator))
    };
    let zip = |path: &str| open(path).header("accept-encoding", "gzip, br");
    for accept in ["text/event-stream", "application/x-ndjson"] {
        let stream = zip("/v1/events?from=now")
            .header("accept", accept)
            .send()
            .await
            .unwrap();
        let first = format!("first for {accept}");
        note(&world, &first);
        // The event must arrive without a later write to flush it.
        let (_, text) = unzip_until(stream, &first).await;
        assert!(text.contains("bookmark"), "{text}");
    }
    for at in 0..300 {
        note(&world, &format!("note {at}"));
    }
    let path = "/v1/events?limit=1000&after=0";
    let plain = open(path).send().await.unwrap();
    assert_eq!(plain.headers()["vary"], "accept-encoding");
    let plain = plain.bytes().await.unwrap();
    let zipped = zip(path).send().await.unwrap().bytes().await.unwrap();
    let page: EventPage = serde_json::from_str(&unzipped(&zipped)).unwrap();
    assert_eq!(serde_json::from_slice::<EventPage>(&plain).unwrap(), page);
    println!("page compressed from {} to {} bytes", plain.len(), zipped.len());
    assert!(zipped.len() * 5 < plain.len(), "{} of {}", zipped.len(), plain.len());
    let small = zip("/v1/cluster").send().await.unwrap();
    assert!(!small.headers().contains_key("content-encoding"));
}

#[tokio::test]
async fn telemetry_expiry_is_reported_only_to_its_subscribers() {
    let world = World::start().await;
    note(&world, "before");
    let floor = world.expire_telemetry();
    note(&world, "after");
    let client = world.client(Some(&world.operator));
    for (query, expected) in [
        ("", None),
        ("topic=cluster", None),
        ("topic=cluster,telemetry", Some(floor)),
        ("type=annotated,rollup-reported", Some(floor)),
    ] {
        let (mut stream, mut received) = (client.events(query, Some(Cursor::default())), Vec::new());
        while received.last().is_none_or(|text| text != "after") {
            match stream.next().await.unwrap() {
                Item::Compacted(next) => received.push(next.to_string()),
                Item::Event(event) => {
                    if let Event::Annotated { text, .. } = event.data {
                        received.push(text);
                    }
                }
                Item::Bookmark(_) => {}
            }
        }
        assert_eq!(
            received.concat(),
            format!("before{}after", expected.map(|at| at.to_string()).unwrap_or_default())
        );
        let page: EventPage = client.get(&format!("/v1/events?limit=99&{query}")).await.unwrap().body;
        assert_eq!(page.telemetry_expired, expected);
    }
    let error = client.get::<serde_json::Value>("/v1/state?at=2").await.unwrap_err();
    assert_eq!(error.problem().unwrap().code, "compacted");
}
