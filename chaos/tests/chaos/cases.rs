//! CLI tests of saved cases: a case replays to the same trace and shrinks to a smaller one.

use std::fs::File;
use std::path::Path;
use std::process::{Command, Output, Stdio};

fn chaos(dir: &Path, arguments: &[&str]) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_holdfast-chaos"));
    command.current_dir(dir).args(arguments).output().unwrap()
}

fn last_line(output: &Output) -> String {
    let text = String::from_utf8_lossy(&output.stdout);
    text.lines().last().unwrap_or_default().to_owned()
}

fn faults(dir: &Path, file: &str) -> usize {
    let text = std::fs::read_to_string(dir.join(file)).unwrap();
    let case: serde_json::Value = serde_json::from_str(&text).unwrap();
    case["plan"]["steps"].as_array().unwrap().len()
}

#[test]
fn saved_failure_replays_identically_and_shrinks() {
    let dir = tempfile::tempdir().unwrap();
    let run = ["run", "--seed", "2", "--mutant", "gang-torn", "--keep", "two.json"];
    let ran = chaos(dir.path(), &run);
    assert_eq!(ran.status.code(), Some(1), "{}", last_line(&ran));
    let replayed = chaos(dir.path(), &["replay", "two.json"]);
    assert_eq!(replayed.status.code(), Some(1));
    assert_eq!(last_line(&replayed), last_line(&ran));
    assert_eq!(String::from_utf8_lossy(&replayed.stderr), "", "the trace differs");

    let page = chaos(dir.path(), &["report", "two.json", "--out", "two.html"]);
    assert_eq!(page.status.code(), Some(0));
    let page = std::fs::read_to_string(dir.path().join("two.html")).unwrap();
    assert!(page.contains("Seed 2: Violation") && page.contains("replica 3"));

    let shrunk = chaos(dir.path(), &["shrink", "two.json", "--runs", "4"]);
    assert_eq!(shrunk.status.code(), Some(0), "{shrunk:?}");
    assert!(faults(dir.path(), "two.min.json") < faults(dir.path(), "two.json"));
    let again = chaos(dir.path(), &["replay", "two.min.json", "--until", "500"]);
    assert_eq!(again.status.code(), Some(1));
    assert_eq!(String::from_utf8_lossy(&again.stderr), "");
}

#[test]
fn linearizability_violation_prints_the_trace_up_to_the_stale_read() {
    let dir = tempfile::tempdir().unwrap();
    let stdout = (1..=20).find_map(|seed| {
        let run = ["run", "--seed", &seed.to_string(), "--mutant", "stale-read"];
        let stdout = String::from_utf8(chaos(dir.path(), &run).stdout).unwrap();
        stdout.starts_with("violation: linearizable").then_some(stdout)
    });
    let stdout = stdout.expect("no seed produced a stale read");
    let shown = stdout.lines().take_while(|line| !line.starts_with("shrink: "));
    let last_ms = shown.last().unwrap().split_whitespace().next().unwrap();
    // Truncate to microseconds, the precision of the violation's timestamps.
    let returned_at = format!("to {}", &last_ms[..last_ms.len() - 3]);
    assert!(
        stdout.lines().next().unwrap().contains(&returned_at),
        "{returned_at} in {stdout}"
    );
}

#[test]
fn full_disk_is_reported_but_broken_pipe_is_not() {
    let run_with_stdout = |out: Stdio| {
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
    let (code, error) = run_with_stdout(full.into());
    assert_eq!(code, Some(74));
    assert!(
        error.starts_with("error: ") && error.contains("No space left"),
        "{error}"
    );
    let (reader, writer) = std::io::pipe().unwrap();
    drop(reader);
    assert_eq!(run_with_stdout(writer.into()), (Some(74), String::new()));
}

#[test]
fn invalid_input_is_a_usage_error() {
    let dir = tempfile::tempdir().unwrap();
    let stderr = |arguments: &[&str]| {
        let output = chaos(dir.path(), arguments);
        assert_eq!(output.status.code(), Some(64), "{arguments:?}");
        String::from_utf8_lossy(&output.stderr).into_owned()
    };
    assert!(stderr(&["replay", "absent.json"]).contains("read the case absent.json"));
    std::fs::write(dir.path().join("other.json"), r#"{"format":2,"program":"9.0.0"}"#).unwrap();
    assert!(stderr(&["shrink", "other.json"]).contains("written by version 9.0.0"));
    assert!(stderr(&["report", "other.json", "--out", "page.txt"]).contains("must end with .html"));
    assert!(stderr(&["sweep", "--from", "1", "--count", "1", "--budget", "8"]).contains("no unit"));
}
