//! Pins the encoding of every command and event, so that future releases can read existing logs.
//!
//! A changed golden line is a wire format change: it needs a new frame version and a reader for the old one.
//! `UPDATE_GOLDEN=1` rewrites the files. Released tags and layouts are append-only.

#![allow(clippy::unwrap_used)]

#[path = "samples/billing.rs"]
mod billing;
#[path = "samples/commands.rs"]
mod commands;
#[path = "samples/events.rs"]
mod events;
#[path = "samples/probe.rs"]
mod probe;
#[path = "samples/service.rs"]
mod service;
#[path = "samples/stored_json.rs"]
mod stored_json;
#[path = "samples/values.rs"]
mod values;

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::path::Path;

use holdfast_proto::command::{Command, Envelope};
use holdfast_proto::event::{Event, EventRecord};
use holdfast_proto::frame::{self, FrameError, HEADER_BYTES};
use holdfast_proto::rejection::Rejection;
use holdfast_proto::version::{RELEASE_0_4, WORKSPACES};
use holdfast_proto::volume::{VolumeAction, VolumeKind, VolumeName};

fn envelopes() -> Vec<Envelope> {
    commands::all().into_iter().map(values::envelope).collect()
}

fn records() -> Vec<EventRecord> {
    events::all().into_iter().map(values::record).collect()
}

/// Compares lines of `tag name hex` with a golden file.
fn check(file: &str, lines: impl Iterator<Item = (u16, &'static str, Vec<u8>)>) {
    let mut text = String::new();
    for (tag, name, bytes) in lines {
        writeln!(text, "{tag} {name} {}", hex::encode(bytes)).unwrap();
    }
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden").join(file);
    if std::env::var_os("UPDATE_GOLDEN").is_some() {
        std::fs::write(&path, &text).unwrap();
    }
    let golden = std::fs::read_to_string(&path).unwrap();
    for (golden, actual) in golden.lines().zip(text.lines()) {
        assert_eq!(golden, actual, "the bytes of a released layout have changed");
    }
    assert_eq!(
        golden.lines().count(),
        text.lines().count(),
        "{file} has a different number of lines"
    );
}

#[test]
fn commands_match_golden_bytes() {
    let envelopes = envelopes();
    let tags: BTreeSet<u16> = envelopes.iter().map(|envelope| envelope.command.tag()).collect();
    let all: BTreeSet<u16> = Command::TABLE.iter().map(|(tag, _)| *tag).collect();
    assert_eq!(tags, all, "every command has a sample");
    check(
        "commands.txt",
        envelopes
            .iter()
            .map(|sample| (sample.command.tag(), sample.command.name(), sample.encode().to_vec())),
    );
}

#[test]
fn events_match_golden_bytes() {
    let records = records();
    let tags: BTreeSet<u16> = records.iter().map(|record| record.event.tag()).collect();
    let all: BTreeSet<u16> = Event::TABLE.iter().map(|(tag, _, _)| *tag).collect();
    assert_eq!(tags, all, "every event has a sample");
    check(
        "events.txt",
        records
            .iter()
            .map(|sample| (sample.event.tag(), sample.event.name(), sample.encode().to_vec())),
    );
}

/// Raw telemetry would fill the Raft log, so only one rollup per minute is replicated.
#[test]
fn an_hour_of_rollups_for_1000_gpus_fits_in_64_mib() {
    let gpus = 1_000;
    let command = Command::ReportRollup {
        node: values::NODE,
        rollups: vec![values::rollup(); 8],
    };
    let bytes_per_minute = values::envelope(command).encode().len() * gpus / 8;
    assert!(bytes_per_minute * 60 < 64 << 20, "{bytes_per_minute} bytes a minute");
}

#[test]
fn tags_and_rejection_codes_are_unique() {
    let commands: BTreeSet<_> = Command::TABLE.iter().map(|(tag, _)| tag).collect();
    let events: BTreeSet<_> = Event::TABLE.iter().map(|(tag, _, _)| tag).collect();
    let codes: BTreeSet<_> = Rejection::CODES.iter().collect();
    assert_eq!(commands.len(), Command::TABLE.len());
    assert_eq!(events.len(), Event::TABLE.len());
    assert_eq!(codes.len(), Rejection::CODES.len());
}

#[test]
fn a_volume_action_needs_the_version_that_can_decode_it() {
    let name = "dev".parse().unwrap();
    let volume = VolumeName::new(&"blue".parse().unwrap(), VolumeKind::Workspace, &name);
    let (image, request) = Default::default();
    for (action, version) in [
        (VolumeAction::Delete, WORKSPACES),
        (VolumeAction::Rename(name), RELEASE_0_4),
        (VolumeAction::SetImage { image, request }, RELEASE_0_4),
    ] {
        let command = action.on(volume.clone());
        assert_eq!(command.level(), version, "{command:?}");
    }
}

#[test]
fn frames_round_trip() {
    for envelope in envelopes() {
        assert_eq!(Envelope::decode(&envelope.encode()).unwrap(), envelope);
    }
    for record in records() {
        assert_eq!(EventRecord::decode(&record.encode()).unwrap(), record);
    }
}

#[test]
fn trimmed_frames_are_restored_exactly() {
    let frames = envelopes().into_iter().map(|envelope| envelope.encode());
    let mut saved = 0;
    for frame in frames.chain(records().into_iter().map(|record| record.encode())) {
        let trimmed = frame::trimmed(&frame);
        saved += frame.len() - trimmed.len();
        frame::restored(trimmed, |restored| assert_eq!(restored, frame));
        frame::restored(&frame, |restored| assert_eq!(restored, frame));
        // Truncating further removes nonzero bytes, which the checksum detects.
        let truncated = frame::restored(&trimmed[..trimmed.len() - 16], |restored| {
            frame::open(restored).map(drop)
        });
        assert!(matches!(truncated, Err(FrameError::Checksum { .. })), "{truncated:?}");
    }
    assert!(saved > 0);
}

/// A forged length in the header must not cause an allocation.
#[test]
fn restoring_ignores_oversized_lengths_and_short_headers() {
    let mut frame = envelopes()[0].encode().to_vec();
    frame[8..12].copy_from_slice(&(1_u32 << 30).to_le_bytes());
    frame::restored(&frame, |restored| assert_eq!(restored.len(), frame.len()));
    frame::restored(&frame[..3], |restored| assert_eq!(restored.len(), 3));
}

#[test]
fn json_round_trips_with_its_type_tag() {
    for envelope in envelopes() {
        let json = serde_json::to_value(&envelope).unwrap();
        assert_eq!(json["command"]["command"], envelope.command.name());
        assert_eq!(serde_json::from_value::<Envelope>(json).unwrap(), envelope);
    }
    for record in records() {
        let json = serde_json::to_value(&record).unwrap();
        assert_eq!(json["event"]["type"], record.event.name());
        assert_eq!(serde_json::from_value::<EventRecord>(json).unwrap(), record);
    }
}

/// A linear congruential generator, which keeps the tests deterministic.
fn next_random(seed: &mut u64) -> usize {
    *seed = seed
        .wrapping_mul(6_364_136_223_846_793_005)
        .wrapping_add(1_442_695_040_888_963_407);
    (*seed >> 33) as usize
}

/// Applies one random corruption: a truncation, extension, splice, overwrite, deletion or bit flip.
fn mutate(bytes: &mut Vec<u8>, other: &[u8], seed: &mut u64) {
    let at = next_random(seed) % bytes.len().max(1);
    match next_random(seed) % 6 {
        0 => bytes.truncate(at),
        1 => bytes.extend_from_slice(&other[..next_random(seed) % other.len()]),
        2 => {
            let from = next_random(seed) % other.len();
            let length = (next_random(seed) % 16).min(other.len() - from).min(bytes.len() - at);
            bytes[at..at + length].copy_from_slice(&other[from..from + length]);
        }
        3 if !bytes.is_empty() => bytes[at] = [0, 1, 0x7f, 0x80, 0xff][next_random(seed) % 5],
        4 => drop(bytes.drain(at..(at + next_random(seed) % 9).min(bytes.len()))),
        _ if !bytes.is_empty() => bytes[at] ^= 1 << (next_random(seed) % 8),
        _ => {}
    }
}

/// Corrupted variants tried per frame.
const MUTANTS: usize = 400;

#[test]
fn corrupt_frames_are_rejected_without_panic() {
    let frames: Vec<Vec<u8>> = envelopes().iter().map(|envelope| envelope.encode().to_vec()).collect();
    let mut seed = 1;
    for frame in &frames {
        for _ in 0..MUTANTS {
            let mut corrupted = frame.clone();
            let other = &frames[next_random(&mut seed) % frames.len()];
            mutate(&mut corrupted, other, &mut seed);
            if corrupted != *frame {
                // The checksum covers the header and the payload, so any change is detected.
                assert!(Envelope::decode(&corrupted).is_err());
                let _ = EventRecord::decode(&corrupted);
            }
        }
    }
}

#[test]
fn corrupt_payloads_with_valid_checksums_never_panic() {
    let commands: Vec<Vec<u8>> = envelopes().iter().map(|envelope| envelope.encode().to_vec()).collect();
    let events: Vec<Vec<u8>> = records().iter().map(|record| record.encode().to_vec()).collect();
    let (mut seed, mut accepted) = (2, 0);
    for frames in [&commands, &events] {
        for frame in frames {
            let (kind, payload) = frame::open(frame).unwrap();
            for _ in 0..MUTANTS {
                let mut corrupted = payload.to_vec();
                let other = &frames[next_random(&mut seed) % frames.len()][HEADER_BYTES..];
                mutate(&mut corrupted, other, &mut seed);
                let forged = frame::encode_payload(kind, &corrupted);
                // Any value that decodes must also format and round-trip.
                if let Ok(envelope) = Envelope::decode(&forged) {
                    accepted += 1;
                    let _ = format!("{envelope:?}");
                    assert_eq!(Envelope::decode(&envelope.encode()).unwrap(), envelope);
                }
                if let Ok(record) = EventRecord::decode(&forged) {
                    accepted += 1;
                    let _ = serde_json::to_string(&record);
                    assert_eq!(EventRecord::decode(&record.encode()).unwrap(), record);
                }
            }
        }
    }
    assert!(
        accepted > 1000,
        "only {accepted} forged frames passed validation, too few for a meaningful test"
    );
}

#[test]
fn mismatched_frame_kind_is_rejected() {
    for envelope in envelopes() {
        let frame = envelope.encode();
        let (kind, payload) = frame::open(&frame).unwrap();
        let forged = frame::encode_payload(kind + 1, payload);
        assert!(matches!(Envelope::decode(&forged), Err(FrameError::Kind { .. })));
    }
}

#[test]
fn oversized_command_is_rejected_before_decoding() {
    let payload = vec![0; holdfast_proto::limits::COMMAND_BYTES_MAX];
    let frame = frame::encode_payload(34, &payload);
    assert!(matches!(Envelope::decode(&frame), Err(FrameError::TooLarge { .. })));
}
