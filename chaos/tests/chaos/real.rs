//! CLI tests of `real` and `live`. They are skipped if they need root or a tool that is missing.

use std::path::Path;
use std::process::{Command, Output, Stdio};
use std::time::Duration;

use holdfast_tools::local::{LocalCluster, LocalSpec};
use serde_json::Value;

const TIMEOUT: Duration = Duration::from_secs(240);
const PROGRAM: &str = env!("CARGO_BIN_EXE_holdfast-chaos");

fn holdfast() -> Option<std::path::PathBuf> {
    let beside = Path::new(PROGRAM).with_file_name("holdfast");
    if !beside.exists() {
        holdfast_base::testing::skip("no `holdfast` beside holdfast-chaos; `cargo test --workspace` builds both");
    }
    beside.exists().then_some(beside)
}

/// Parses the final JSON line of stdout.
fn last_line(output: &Output) -> Value {
    let text = String::from_utf8_lossy(&output.stdout);
    let line = text.lines().last().unwrap_or_default();
    serde_json::from_str(line).unwrap_or_else(|_| panic!("{text}{}", String::from_utf8_lossy(&output.stderr)))
}

#[test]
fn leader_kill_recovers_and_cleans_up() {
    let missing = |tool: &&&str| Command::new(tool).arg("--version").output().is_err();
    if !rustix::process::geteuid().is_root() {
        return holdfast_base::testing::skip("network namespaces need root");
    }
    if let Some(tool) = ["ip", "nft", "nsenter"].iter().find(missing) {
        return holdfast_base::testing::skip(format!("`{tool}` is missing"));
    }
    if holdfast().is_none() {
        return;
    }
    let child = Command::new(PROGRAM)
        .args(["real", "--profile", "leader-kill", "--runs", "1", "--json"])
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let tag = format!("hf{}n", child.id());
    let output = child.wait_with_output().unwrap();
    let summary = last_line(&output);
    assert_eq!(
        (output.status.code(), &summary["violations"]),
        (Some(0), &0.into()),
        "{output:?}"
    );
    assert_eq!((&summary["double_runs"], &summary["leaders"]), (&0.into(), &1.into()));
    assert!(summary["failover_s"]["p50"].as_f64() > Some(0.0), "{summary}");
    let namespaces = std::fs::read_dir("/run/netns").unwrap().flatten();
    let left: Vec<_> = namespaces
        .map(|entry| entry.file_name().to_string_lossy().into_owned())
        .filter(|name| name.starts_with(&tag))
        .collect();
    assert_eq!(left, Vec::<String>::new());
}

fn live(cluster: &LocalCluster, more: &[&str]) -> tokio::process::Command {
    let mut command = tokio::process::Command::new(PROGRAM);
    command
        .args(["live", "--profile", "leader-kill", "--json"])
        .args(more)
        .env("HOLDFAST_CONFIG", cluster.credentials().parent().unwrap())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    command
}

/// Retries a dry run until it succeeds, since nodes take a while to become voters. Returns the leader's index.
async fn leader_of_dry_run(cluster: &LocalCluster) -> usize {
    loop {
        let output = live(cluster, &["--dry-run"]).output().await.unwrap();
        if output.status.success() {
            let leader = last_line(&output)["would_kill"].clone();
            let labels = cluster.nodes().iter().map(|node| &node.spec.label);
            return labels.into_iter().position(|label| leader == **label).unwrap();
        }
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn drill_kills_the_leader_only_when_the_quorum_survives() {
    let Some(program) = holdfast() else { return };
    tokio::time::timeout(TIMEOUT, drill(&program)).await.unwrap();
}

async fn drill(program: &Path) {
    let dir = tempfile::tempdir().unwrap();
    let config = dir.path().join("holdfast.toml");
    std::fs::write(&config, "[node]\ndrills = true\n").unwrap();
    let specs = ["a", "b", "c"].map(|zone| LocalSpec {
        config: Some(config.clone()),
        ..LocalSpec::new(&format!("{zone}1"), zone, "1xa100")
    });
    let mut cluster = LocalCluster::start(program, &specs).await.unwrap();
    let leader = leader_of_dry_run(&cluster).await;
    cluster.kill_daemon((leader + 1) % 3).await;
    loop {
        let skipped = live(&cluster, &["--dry-run"]).output().await.unwrap();
        assert_eq!(skipped.status.code(), Some(3), "{skipped:?}");
        // A late heartbeat can produce a different reason, so retry.
        if String::from_utf8_lossy(&skipped.stderr).contains("the quorum is 2") {
            let summary = last_line(&skipped)["spared"].clone();
            assert!(summary.as_str().unwrap().contains("the quorum is 2"), "{summary}");
            break;
        }
    }
    cluster.restart((leader + 1) % 3).await.unwrap();

    leader_of_dry_run(&cluster).await;
    let ended = |cluster: &mut LocalCluster| (0..3).find(|index| cluster.ended(*index).is_some());
    assert_eq!(ended(&mut cluster), None, "a dry run must not kill a daemon");
    let drill = live(&cluster, &[]).spawn().unwrap();
    let killed = loop {
        if let Some(index) = ended(&mut cluster) {
            break index;
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    };
    // As systemd would.
    cluster.restart(killed).await.unwrap();
    let output = drill.wait_with_output().await.unwrap();
    let summary = last_line(&output);
    assert_eq!(
        (output.status.code(), &summary["violations"]),
        (Some(0), &0.into()),
        "{output:?}"
    );
    assert_eq!(summary["runs"], 1);
}
