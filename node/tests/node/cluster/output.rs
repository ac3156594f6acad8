//! Workload output is live and intact, and can be read from a line or a time on.

use holdfast_base::env::{Clock, OsClock};
use tokio::io::AsyncReadExt;
use tokio::process::Child;

use super::*;

fn spawn(cluster: &LocalCluster, arguments: &[&str]) -> Child {
    cluster
        .command(arguments)
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap()
}

async fn expect(child: &mut Child, expected: &str) {
    let mut read = vec![0; expected.len()];
    let reading = child.stdout.as_mut().unwrap().read_exact(&mut read);
    tokio::time::timeout(TIMEOUT, reading).await.unwrap().unwrap();
    assert_eq!(text(&read), expected);
}

/// A shell command that waits until `open` is called.
pub(super) fn gate(cluster: &LocalCluster) -> String {
    format!("until [ -e {}/gate ]; do sleep 0.05; done", cluster.path().display())
}

pub(super) fn open(cluster: &LocalCluster) {
    std::fs::write(cluster.path().join("gate"), "").unwrap();
}

async fn logs(cluster: &LocalCluster, lease: &str, flags: &[&str]) -> String {
    let output = run(cluster, &[&["logs", lease], flags].concat()).await;
    assert!(output.status.success(), "{output:?}");
    text(&output.stdout)
}

#[tokio::test]
async fn an_attached_job_prints_partial_lines_at_once_exact_bytes_and_three_status_lines() {
    let _slot = cluster_slot().await;
    let cluster = cluster(2).await;
    let mut data = "é█🚀".repeat(30_000).into_bytes();
    data.extend((0..=255).chain([0xe2, 0x96]));
    let file = cluster.path().join("data");
    std::fs::write(&file, &data).unwrap();
    let script = format!(r"printf '\r1/2 █'; {}; cat {}; exit 3", gate(&cluster), file.display());
    // One runs on the node that serves the stream, the other does not.
    let mut jobs = ["1xa100", "1xh100"].map(|gpus| {
        spawn(
            &cluster,
            &["lease", gpus, "--for", "10m", "--yes", "--", "sh", "-c", &script],
        )
    });
    for job in &mut jobs {
        expect(job, "\r1/2 █").await;
    }
    open(&cluster);
    for (job, running) in jobs
        .into_iter()
        .zip(["Running on a1 (1 × A100, $1.80/h)", "Running on b1 (1 × H100, $2.90/h)"])
    {
        let output = job.wait_with_output().await.unwrap();
        assert!(output.stdout == data, "the output was changed");
        let status = text(&output.stderr);
        let lines: Vec<&str> = status.lines().filter(|line| !line.is_empty()).collect();
        assert_eq!((lines.len(), lines[1]), (3, running), "{status}");
        assert!(
            lines[2].contains("failed after") && lines[2].contains("exit code 3"),
            "{status}"
        );
    }
}

#[tokio::test]
async fn tail_and_since_apply_to_each_rank_of_a_gang() {
    let _slot = cluster_slot().await;
    let cluster = cluster(2).await;
    let script = format!("seq 50000; {}; printf 'new\nlast'", gate(&cluster));
    let lease = lease(&cluster, "4xany", &["sh", "-c", &script]).await;
    for rank in ["0", "1"] {
        until(&cluster, &["logs", &lease, "--rank", rank, "--tail", "1"], |line| {
            (line["text"] == "50000\n").then_some(())
        })
        .await;
    }
    let mut following = spawn(&cluster, &["logs", &lease, "-f", "--rank", "1", "--tail", "2"]);
    expect(&mut following, "49999\n50000\n").await;
    // Step over the resolution of the time index.
    tokio::time::sleep(Duration::from_millis(20)).await;
    let since = jiff::Timestamp::from_millisecond(OsClock.wall_ms().cast_signed())
        .unwrap()
        .to_string();
    open(&cluster);
    assert_eq!(following.wait_with_output().await.unwrap().stdout, b"new\nlast");
    for flags in [
        &["--tail", "2"][..],
        &["--since", &since],
        &["--since", &since, "--tail", "9", "-f"],
    ] {
        let printed = logs(&cluster, &lease, flags).await;
        let mut lines: Vec<&str> = printed.lines().collect();
        lines.sort_unstable();
        assert_eq!(lines, ["[0] last", "[0] new", "[1] last", "[1] new"], "{flags:?}");
    }
    for (flags, lines) in [
        (["--tail", "0"], 0),
        (["--tail", "30000"], 60_000),
        (["--since", "1h"], 100_004),
    ] {
        assert_eq!(logs(&cluster, &lease, &flags).await.lines().count(), lines, "{flags:?}");
    }
}

#[tokio::test]
async fn a_slow_reader_misses_nothing_when_the_lease_moves_and_a_tail_spans_epochs() {
    let _slot = cluster_slot().await;
    let cluster = cluster(2).await;
    // More than pipes and sockets buffer, and more than one segment.
    let script = "[ $HOLDFAST_EPOCH = 2 ] && exec echo moved; yes $(printf %0999d 0) | head -n 20000; echo first; exec sleep 600";
    let lease = lease(&cluster, "1xany", &["sh", "-c", script]).await;
    let mut slow = spawn(&cluster, &["logs", &lease, "-f"]);
    expect(&mut slow, "0").await;
    until(&cluster, &["logs", &lease, "--tail", "1"], |line| {
        (line["text"] == "first\n").then_some(())
    })
    .await;
    cluster
        .json(&["node", "drain", "a1", "--deadline", "1s", "--detach"])
        .await
        .unwrap();
    status(&cluster, &lease, "ended").await;
    let rest = slow.wait_with_output().await.unwrap().stdout;
    assert_eq!(rest.len() + 1, 20_000_000 + "first\nmoved\n".len());
    assert_eq!(logs(&cluster, &lease, &["--tail", "1"]).await, "moved\n");
    assert_eq!(logs(&cluster, &lease, &["--tail", "2"]).await, "first\nmoved\n");
}
