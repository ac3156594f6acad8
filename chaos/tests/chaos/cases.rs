//! CLI tests of saved cases: a case replays to the same trace and shrinks to a smaller one.

use std::fs::File;
use std::path::Path;
use std::process::{Command, Output, Stdio};

fn chaos(folder: &Path, arguments: &[&str]) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_holdfast-chaos"));
    command.current_dir(folder).args(arguments).output().unwrap()
}

fn last_line(output: &Output) -> String {
    let text = String::from_utf8_lossy(&output.stdout);
    text.lines().last().unwrap_or_default().to_owned()
}

fn faults(folder: &Path, file: &str) -> usize {
    let text = std::fs::read_to_string(folder.join(file)).unwrap();
    let case: serde_json::Value = serde_json::from_str(&text).unwrap();
    case["plan"]["steps"].as_array().unwrap().len()
}

#[test]
fn saved_failure_replays_identically_and_shrinks() {
    let folder = tempfile::tempdir().unwrap();
    let run = ["run", "--seed", "2", "--mutant", "gang-torn", "--keep", "two.json"];
    let ran = chaos(folder.path(), &run);
    assert_eq!(ran.status.code(), Some(1), "{}", last_line(&ran));
    let replayed = chaos(folder.path(), &["replay", "two.json"]);
    assert_eq!(replayed.status.code(), Some(1));
    assert_eq!(last_line(&replayed), last_line(&ran));
    assert_eq!(String::from_utf8_lossy(&replayed.stderr), "", "the trace differs");

    let page = chaos(folder.path(), &["report", "two.json", "--out", "two.html"]);
    assert_eq!(page.status.code(), Some(0));
    let page = std::fs::read_to_string(folder.path().join("two.html")).unwrap();
    assert!(page.contains("Seed 2: Violation") && page.contains("replica 3"));

    let shrunk = chaos(folder.path(), &["shrink", "two.json", "--runs", "4"]);
    assert_eq!(shrunk.status.code(), Some(0), "{shrunk:?}");
    assert!(faults(folder.path(), "two.min.json") < faults(folder.path(), "two.json"));
    let again = chaos(folder.path(), &["replay", "two.min.json", "--until", "500"]);
    assert_eq!(again.status.code(), Some(1));
    assert_eq!(String::from_utf8_lossy(&again.stderr), "");
}

#[test]
fn linearizability_violation_prints_the_trace_up_to_the_stale_read() {
    let folder = tempfile::tempdir().unwrap();
    let told = (1..=20).find_map(|seed| {
        let run = ["run", "--seed", &seed.to_string(), "--mutant", "stale-read"];
        let told = String::from_utf8(chaos(folder.path(), &run).stdout).unwrap();
        told.starts_with("violation: linearizable").then_some(told)
    });
    let told = told.expect("no seed produced a stale read");
    let shown = told.lines().take_while(|line| !line.starts_with("shrink: "));
    let last_ms = shown.last().unwrap().split_whitespace().next().unwrap();
    // Truncate to microseconds, the precision of the violation's timestamps.
    let answered = format!("to {}", &last_ms[..last_ms.len() - 3]);
    assert!(told.lines().next().unwrap().contains(&answered), "{answered} in {told}");
}

#[test]
fn full_disk_is_reported_but_broken_pipe_is_not() {
    let told = |out: Stdio| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_holdfast-chaos"));
        command.args(["renewals", "--nodes", "3", "--changes", "0"]).stdout(out);
        let output = command
            .stderr(Stdio::piped())
            .spawn()
            .unwrap()
            .wait_with_output()
            .unwrap();
        (output.status.code(), String::from_utf8(output.stderr).unwrap())
    };
    let full = File::options().write(true).open("/dev/full").unwrap();
    let (code, error) = told(full.into());
    assert_eq!(code, Some(74));
    assert!(
        error.starts_with("error: ") && error.contains("No space left"),
        "{error}"
    );
    let (reader, writer) = std::io::pipe().unwrap();
    drop(reader);
    assert_eq!(told(writer.into()), (Some(74), String::new()));
}

#[test]
fn invalid_input_is_a_usage_error() {
    let folder = tempfile::tempdir().unwrap();
    let said = |arguments: &[&str]| {
        let output = chaos(folder.path(), arguments);
        assert_eq!(output.status.code(), Some(64), "{arguments:?}");
        String::from_utf8_lossy(&output.stderr).into_owned()
    };
    assert!(said(&["replay", "absent.json"]).contains("read the case absent.json"));
    std::fs::write(folder.path().join("other.json"), r#"{"format":2,"program":"9.0.0"}"#).unwrap();
    assert!(said(&["shrink", "other.json"]).contains("written by version 9.0.0"));
    assert!(said(&["report", "other.json", "--out", "page.txt"]).contains("must end with .html"));
    assert!(said(&["sweep", "--from", "1", "--count", "1", "--budget", "8"]).contains("no unit"));
}
