//! Golden scripts. Each file in `scripts/` has a description, then commands, each followed by its expected events or
//! rejection. `UPDATE_SCRIPTS=1` rewrites the expectations; review the diff afterwards.
//!
//! `machine/streams.txt` holds a digest of each script's encoded events, because every later version must derive the
//! same events from the same log.
//!
//! The invariants are checked after every command. At the end of a script, log replay, event folding and an encoding
//! round trip must all give the same state hash.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::path::{Path, PathBuf};

use holdfast_proto::command::Command;
use holdfast_proto::event::Event;
use holdfast_proto::rejection::Rejection;

use super::script::Coverage;

fn scripts() -> Vec<PathBuf> {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/scripts");
    let mut paths: Vec<PathBuf> = std::fs::read_dir(dir)
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .collect();
    paths.sort();
    paths
}

fn run_all() -> Coverage {
    let update = std::env::var_os("UPDATE_SCRIPTS").is_some();
    let mut coverage = Coverage::default();
    let mut differing = Vec::new();
    let mut streams = String::new();
    for path in scripts() {
        let text = std::fs::read_to_string(&path).unwrap();
        assert!(
            text.starts_with("# "),
            "{} must start with a description",
            path.display()
        );
        let actual = match super::script::play(&text, &mut coverage) {
            Ok((actual, stream)) => {
                writeln!(streams, "{stream} {}", path.file_name().unwrap().display()).unwrap();
                actual
            }
            Err(error) => {
                differing.push(format!("{}: {error}", path.display()));
                continue;
            }
        };
        if actual != text {
            if update {
                std::fs::write(&path, &actual).unwrap();
            } else {
                differing.push(format!("{}\n{}", path.display(), difference(&text, &actual)));
            }
        }
    }
    assert!(differing.is_empty(), "{}", differing.join("\n"));
    check_streams(&streams, update);
    coverage
}

/// Compares the digests of the encoded events, since scripts show only selected fields.
fn check_streams(streams: &str, update: bool) {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/storage/machine/streams.txt");
    if update {
        std::fs::write(&path, streams).unwrap();
    }
    let golden = std::fs::read_to_string(&path).unwrap();
    assert_eq!(golden, streams, "a script's encoded events have changed");
}

fn difference(expected: &str, actual: &str) -> String {
    let lines = expected.lines().zip(actual.lines()).enumerate();
    let differing = lines.filter(|(_, (a, b))| a != b).take(5);
    differing
        .map(|(at, (a, b))| format!("{:>4} expected {a}\n     actual   {b}\n", at + 1))
        .collect()
}

#[test]
fn scripts_match_and_cover_every_command_event_and_rejection() {
    let coverage = run_all();
    let missing = |all: BTreeSet<&'static str>, seen: &BTreeSet<String>| {
        all.into_iter().filter(|name| !seen.contains(*name)).collect::<Vec<_>>()
    };
    let commands = Command::TABLE.iter().map(|(_, name)| *name).collect();
    assert_eq!(
        missing(commands, &coverage.commands),
        [""; 0],
        "commands that no script applies"
    );
    let events = Event::TABLE.iter().map(|(_, name, _)| *name).collect();
    assert_eq!(
        missing(events, &coverage.events),
        [""; 0],
        "events that no script emits"
    );
    let codes: BTreeSet<&str> = Rejection::CODES.iter().copied().collect();
    assert_eq!(
        missing(codes.clone(), &coverage.rejections),
        [""; 0],
        "rejections that no script triggers"
    );
    assert_eq!(
        missing(codes, &coverage.twins),
        [""; 0],
        "rejections without an accepted twin"
    );
}
