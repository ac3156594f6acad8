//! Log and event streams through nodes that proxy them, hang or restart.

use std::process::Stdio;

use rustix::process::{Pid, Signal, kill_process};
use tokio::io::{AsyncBufReadExt, AsyncRead, BufReader};
use tokio::process::Child;
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};

use super::*;

/// A running CLI command and its output lines.
struct CliProcess {
    child: Child,
    out: UnboundedReceiver<String>,
    err: UnboundedReceiver<String>,
}

fn lines(from: impl AsyncRead + Unpin + Send + 'static) -> UnboundedReceiver<String> {
    let (sender, receiver) = unbounded_channel();
    tokio::spawn(async move {
        let mut lines = BufReader::new(from).lines();
        while let Ok(Some(line)) = lines.next_line().await {
            if sender.send(line).is_err() {
                return;
            }
        }
    });
    receiver
}

impl CliProcess {
    fn start(cluster: &LocalCluster, through: &[usize], arguments: &[&str]) -> Self {
        let addresses: Vec<&str> = through
            .iter()
            .map(|node| cluster.nodes()[*node].address.as_str())
            .collect();
        let mut child = cluster
            .command(arguments)
            .env("HOLDFAST_ADDRESS", addresses.join(","))
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        let (out, err) = (lines(child.stdout.take().unwrap()), lines(child.stderr.take().unwrap()));
        Self { child, out, err }
    }

    /// The next line of standard output; `None` at its end.
    async fn line(&mut self) -> Option<String> {
        tokio::time::timeout(TIMEOUT, self.out.recv())
            .await
            .expect("timed out waiting for output")
    }

    /// Returns the lines up to and including the first that contains `wanted`.
    async fn until(&mut self, wanted: &str) -> Vec<String> {
        let mut read = Vec::new();
        while let Some(line) = self.line().await {
            read.push(line);
            if read.last().is_some_and(|line| line.contains(wanted)) {
                return read;
            }
        }
        panic!("output ended without {wanted}: {read:?}");
    }

    async fn rest(&mut self) -> Vec<String> {
        let mut read = Vec::new();
        while let Some(line) = self.line().await {
            read.push(line);
        }
        read
    }

    async fn read_stderr(&mut self) -> String {
        let mut stderr = String::new();
        while let Some(line) = tokio::time::timeout(TIMEOUT, self.err.recv()).await.unwrap() {
            stderr.push_str(&line);
            stderr.push('\n');
        }
        stderr
    }

    async fn code(&mut self) -> Option<i32> {
        let ended = tokio::time::timeout(TIMEOUT, self.child.wait()).await;
        ended
            .expect("timed out waiting for the command to exit")
            .unwrap()
            .code()
    }

    fn signal(&self, signal: Signal) {
        send(self.child.id().and_then(|pid| i32::try_from(pid).ok()), signal);
    }
}

fn send(pid: Option<i32>, signal: Signal) {
    kill_process(Pid::from_raw(pid.unwrap()).unwrap(), signal).unwrap();
}

/// Returns a script that counts until the file exists, then exits with 5.
fn counting(until: &Path) -> String {
    format!(
        "i=0; while [ ! -e {} ]; do echo count $i; i=$((i+1)); sleep 0.1; done; exit 5",
        until.display()
    )
}

fn counts(lines: &[String]) -> Vec<u32> {
    let counts = lines.iter().filter_map(|line| line.strip_prefix("count "));
    counts.map(|count| count.parse().unwrap()).collect()
}

#[tokio::test]
async fn streams_fail_over_when_the_serving_node_hangs() {
    let _slot = cluster_slot().await;
    let cluster = cluster(3).await;
    let done = cluster.path().join("done");
    let script = counting(&done);
    // The workload runs on the second node and is read through the first.
    let args = ["lease", "1xh100", "--for", "10m", "--yes", "--", "sh", "-c", &script];
    let mut attached = CliProcess::start(&cluster, &[0, 1, 2], &args);
    let mut attached_lines = attached.until("count 3").await;
    let listed = cluster.json(&["leases"]).await.unwrap();
    let lease = listed["leases"][0]["id"].as_str().unwrap().to_owned();
    assert_eq!(listed["leases"][0]["members"][0]["label"], "b1", "{listed}");
    let mut logs = CliProcess::start(&cluster, &[0, 2, 1], &["logs", "-f", &lease]);
    let mut logged = logs.until("count 3").await;
    let follow = ["--json", "events", "-f", "--after", "0", "--lease", &lease];
    let mut events = CliProcess::start(&cluster, &[0, 2, 1], &follow);
    let mut event_lines = events.until("lease-activated").await;

    let paused = cluster.nodes()[0].pid();
    send(paused, Signal::STOP);
    // Lines written after the pause must have come through another node.
    let beyond = format!("count {}", counts(&logged).last().unwrap() + 100);
    attached_lines.extend(attached.until(&beyond).await);
    logged.extend(logs.until(&beyond).await);
    // A new stream that tries the paused node first also fails over.
    let mut late = CliProcess::start(&cluster, &[0, 1, 2], &["logs", "-f", &lease]);
    let mut late_lines = late.until(&beyond).await;
    std::fs::write(&done, "").unwrap();
    assert_eq!(attached.code().await, Some(5), "{}", attached.read_stderr().await);
    attached_lines.extend(attached.rest().await);
    for (name, running, lines) in [("logs", &mut logs, &mut logged), ("late", &mut late, &mut late_lines)] {
        assert_eq!(running.code().await, Some(0), "{name}: {}", running.read_stderr().await);
        lines.extend(running.rest().await);
    }
    event_lines.extend(events.until("lease-ended").await);
    events.signal(Signal::INT);
    assert_eq!(events.code().await, Some(130));
    send(paused, Signal::CONT);

    let all = text(&run(&cluster, &["logs", &lease]).await.stdout);
    let all: Vec<u32> = counts(&all.lines().map(str::to_owned).collect::<Vec<_>>());
    assert_eq!(all, (0..u32::try_from(all.len()).unwrap()).collect::<Vec<_>>());
    for (name, lines) in [("attached", attached_lines), ("logs", logged), ("late", late_lines)] {
        assert_eq!(counts(&lines), all, "{name} has a gap or a repeat");
    }
    let position = |line: &String| {
        let event: Value = serde_json::from_str(line).unwrap();
        let id = event["id"]
            .as_str()
            .unwrap()
            .split_once('.')
            .map(|(index, sub)| (index.parse(), sub.parse()));
        id.map(|(index, sub): (Result<u64, _>, Result<u32, _>)| (index.unwrap(), sub.unwrap()))
            .unwrap()
    };
    let positions: Vec<(u64, u32)> = event_lines.iter().map(position).collect();
    assert!(positions.is_sorted_by(|left, right| left < right), "{positions:?}");
    let ids: Vec<String> = until(&cluster, &["events", "--after", "0", "--lease", &lease], |page| {
        let events = page.as_array()?;
        let ended = events.iter().any(|event| event["type"] == "holdfast.lease-ended");
        ended.then(|| events.iter().map(|event| event["id"].to_string()).collect())
    })
    .await;
    assert_eq!(event_lines.len(), ids.len(), "{event_lines:#?}");
}

#[tokio::test]
async fn any_node_serves_gang_logs_with_rank_prefixes() {
    let _slot = cluster_slot().await;
    let cluster = cluster(3).await;
    let script = "echo rank $HOLDFAST_RANK of $HOLDFAST_WORLD_SIZE under $HOLDFAST_LEADER_HOST; exit 0";
    let shape = ["4xany", "--zone", "a", "--zone", "b"];
    let mut arguments = vec!["lease"];
    arguments.extend(shape);
    arguments.extend(["--for", "10m", "--yes", "--", "sh", "-c", script]);
    let expected = ["[0] rank 0 of 2 under 127.0.0.1", "[1] rank 1 of 2 under 127.0.0.1"];
    // The third node runs no rank.
    let mut attached = CliProcess::start(&cluster, &[2], &arguments);
    let mut lines = attached.rest().await;
    lines.sort();
    assert_eq!(attached.code().await, Some(0), "{}", attached.read_stderr().await);
    assert_eq!(lines, expected);
    let ended = cluster.json(&["leases", "--ended"]).await.unwrap();
    let lease = ended["leases"][0]["id"].as_str().unwrap().to_owned();
    for node in 0..3 {
        let mut logs = CliProcess::start(&cluster, &[node], &["logs", &lease]);
        let mut lines = logs.rest().await;
        lines.sort();
        assert_eq!(lines, expected, "through node {node}");
        let mut one = CliProcess::start(&cluster, &[node], &["logs", "--rank", "1", &lease]);
        assert_eq!(one.rest().await, ["rank 1 of 2 under 127.0.0.1"], "through node {node}");
    }
}

#[tokio::test]
async fn interrupting_an_attached_cli_leaves_the_lease_running() {
    let _slot = cluster_slot().await;
    let cluster = cluster(1).await;
    let done = cluster.path().join("done");
    let script = counting(&done);
    let args = ["lease", "1xa100", "--for", "10m", "--yes", "--", "sh", "-c", &script];
    for (signal, code) in [(Signal::INT, 130), (Signal::TERM, 143)] {
        let mut attached = CliProcess::start(&cluster, &[0], &args);
        attached.until("count 1").await;
        // Output can arrive before the start is committed.
        until(&cluster, &["leases"], |live| {
            (live["leases"][0]["status"] == "active").then_some(())
        })
        .await;
        attached.signal(signal);
        assert_eq!(attached.code().await, Some(code));
        let stderr = attached.read_stderr().await;
        let live = cluster.json(&["leases"]).await.unwrap();
        let lease = live["leases"][0]["id"].as_str().unwrap().to_owned();
        assert_eq!(live["leases"][0]["status"], "active", "{live}");
        let next = format!(
            "{lease} has not ended: `holdfast logs -f {lease}` follows its logs, `holdfast release {lease}` ends it"
        );
        assert!(stderr.contains(&next), "{stderr}");
        run(&cluster, &["release", &lease]).await;
        status(&cluster, &lease, "ended").await;
    }
    // A closed pipe, as after `| head`, and then a terminal hangup.
    let mut unread = CliProcess::start(&cluster, &[0], &args);
    unread.until("count 1").await;
    let closed = unread.out;
    drop(closed);
    assert_eq!(unread.child.wait().await.unwrap().code(), Some(74));
    let mut hung_up = CliProcess::start(&cluster, &[0], &args);
    hung_up.until("count 1").await;
    hung_up.signal(Signal::HUP);
    assert_eq!(hung_up.code().await, Some(129));
    let live = cluster.json(&["leases"]).await.unwrap();
    assert_eq!(live["leases"].as_array().unwrap().len(), 2, "{live}");
    std::fs::write(&done, "").unwrap();
    for lease in live["leases"].as_array().unwrap() {
        let ended = status(&cluster, lease["id"].as_str().unwrap(), "ended").await;
        assert_eq!(ended["exit_code"], 5);
    }
}

#[tokio::test]
async fn an_interrupt_creates_no_lease_at_the_prompt_and_reports_an_unknown_outcome_in_flight() {
    let _slot = cluster_slot().await;
    let cluster = cluster(1).await;
    // The confirmation prompt needs a terminal.
    let pty = nix::pty::openpty(None, None).unwrap();
    let args = ["lease", "1xa100", "--for", "10m", "--", "sleep", "600"];
    let mut prompting = cluster
        .command(&args)
        .stdin(Stdio::from(pty.slave.try_clone().unwrap()))
        .stderr(Stdio::from(pty.slave))
        .stdout(Stdio::null())
        .spawn()
        .unwrap();
    let mut terminal = std::fs::File::from(pty.master);
    let reading = tokio::task::spawn_blocking(move || {
        let (mut seen, mut part) = (Vec::new(), [0; 256]);
        while !text(&seen).contains("[y/N]") {
            let read = std::io::Read::read(&mut terminal, &mut part).unwrap();
            seen.extend_from_slice(&part[..read]);
        }
        // Keep the terminal open, so that only the signal can end the command.
        terminal
    });
    let _terminal = tokio::time::timeout(TIMEOUT, reading).await.unwrap().unwrap();
    let pid = |child: &Child| child.id().and_then(|pid| i32::try_from(pid).ok());
    // Not SIGINT, which is ignored if a script started these tests in the background.
    send(pid(&prompting), Signal::TERM);
    let ended = tokio::time::timeout(TIMEOUT, prompting.wait()).await.unwrap().unwrap();
    assert!(!ended.success(), "{ended}");
    let listed = cluster.json(&["leases"]).await.unwrap();
    assert!(listed["leases"].as_array().unwrap().is_empty(), "{listed}");

    // Interrupt while the request is in flight to a paused node.
    let node = cluster.nodes()[0].pid();
    send(node, Signal::STOP);
    let args = ["lease", "1xa100", "--for", "10m", "--yes", "--detach", "--", "true"];
    let mut sent = CliProcess::start(&cluster, &[0], &args);
    let status = format!("/proc/{}/status", pid(&sent.child).unwrap());
    let handles_sigint = async {
        loop {
            let status = std::fs::read_to_string(&status).unwrap();
            let caught = status.lines().find_map(|line| line.strip_prefix("SigCgt:")).unwrap();
            // Signal N is bit N - 1 of the mask, and SIGINT is 2.
            if u64::from_str_radix(caught.trim(), 16).unwrap() & (1 << 1) != 0 {
                return;
            }
            tokio::time::sleep(std::time::Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(TIMEOUT, handles_sigint).await.unwrap();
    sent.signal(Signal::INT);
    assert_eq!(sent.code().await, Some(130));
    let stderr = sent.read_stderr().await;
    send(node, Signal::CONT);
    assert!(
        stderr.contains("the lease may have been created") && stderr.contains("holdfast lease list"),
        "{stderr}"
    );
}

#[tokio::test]
async fn logs_label_each_epoch_and_report_a_lost_nodes_output_as_missing() {
    let _slot = cluster_slot().await;
    let mut cluster = cluster(3).await;
    let script = "echo written on $HOLDFAST_NODE; sleep 600";
    let lease = lease(&cluster, "1xany", &["sh", "-c", script]).await;
    let first = status(&cluster, &lease, "active").await["members"][0]["label"]
        .as_str()
        .unwrap()
        .to_owned();
    let index = cluster
        .nodes()
        .iter()
        .position(|node| node.spec.label == first)
        .unwrap();
    let mut before = CliProcess::start(&cluster, &[(index + 1) % 3], &["logs", "-f", &lease]);
    before.until("written on").await;
    before.signal(Signal::INT);
    cluster.kill_all(index).await;
    let second = until(&cluster, &["show", &lease], |shown| {
        let moved = shown["status"] == "active" && shown["epoch"].as_u64() > Some(1);
        moved.then(|| shown["members"][0]["label"].as_str().unwrap().to_owned())
    })
    .await;
    let poll = async {
        loop {
            let output = run(&cluster, &["logs", &lease]).await;
            if text(&output.stdout).contains("written on") {
                return (text(&output.stdout), text(&output.stderr));
            }
        }
    };
    let (out, err) = tokio::time::timeout(TIMEOUT, poll).await.unwrap();
    assert_eq!(out.lines().count(), 1, "{out}");
    for expected in [
        format!("— epoch 1 on {first} —"),
        format!("the output of epoch 1 is on {first}, which has been unreachable since 20"),
        "that part is unavailable until the node returns".to_owned(),
        format!("— epoch 2 on {second} —"),
    ] {
        assert!(err.contains(&expected), "{expected}: {err}");
    }
}

#[tokio::test]
async fn logs_of_a_gang_name_the_rank_whose_node_is_down() {
    let _slot = cluster_slot().await;
    let mut cluster = cluster(2).await;
    let words = "lease 2xany --nodes 2 --for 10m --yes --detach -- sleep 600";
    let accepted = cluster.json(&words.split(' ').collect::<Vec<_>>()).await.unwrap();
    let lease = accepted["lease"].as_str().unwrap();
    let shown = status(&cluster, lease, "active").await;
    let rank = usize::from(shown["members"][1]["label"] == "b1");
    cluster.kill_all(1).await;
    let err = text(&run(&cluster, &["logs", lease]).await.stderr);
    let expected = format!("the output of rank {rank} in epoch 1 is on b1");
    assert!(err.contains(&expected), "{expected}: {err}");
}

/// Extracts the number from each note event, in delivery order.
fn numbers(lines: &[String]) -> Vec<u64> {
    let events = lines
        .iter()
        .map(|line| serde_json::from_str::<Value>(line).unwrap_or_else(|error| panic!("{error}: {line}")));
    events
        .map(|event| event["data"]["text"].as_str().unwrap().parse().unwrap())
        .collect()
}

#[tokio::test]
async fn a_subscription_delivers_each_event_once_during_a_rolling_restart() {
    let _slot = cluster_slot().await;
    let mut cluster = cluster(3).await;
    // The reader is given only the first node, and discovers the others from it.
    let args = [
        "--json",
        "subscribe",
        "counts",
        "--from",
        "start",
        "--type",
        "annotated",
    ];
    let mut reader = CliProcess::start(&cluster, &[0], &args);
    cluster.json(&["note", "count", "1"]).await.unwrap();
    let (mut delivered, mut written) = (reader.until("\"text\":\"1\"").await, 1);
    for restarted in 0..3 {
        for step in 0..3 {
            match step {
                0 => cluster.kill_daemon(restarted).await,
                1 => cluster.restart(restarted).await.unwrap(),
                _ => {}
            }
            for _ in 0..3 {
                written += 1;
                let number = written.to_string();
                cluster.json(&["note", "count", &number]).await.unwrap();
            }
            let last = format!("\"text\":\"{written}\"");
            delivered.extend(reader.until(&last).await);
        }
    }
    let all: Vec<u64> = (1..=written).collect();
    assert_eq!(numbers(&delivered), all);
    // The reader acknowledges what it printed, so the next one resumes after that.
    reader.signal(Signal::INT);
    assert_eq!(reader.code().await, Some(130));
    written += 1;
    cluster.json(&["note", "count", &written.to_string()]).await.unwrap();
    let mut next = CliProcess::start(&cluster, &[1], &["--json", "subscribe", "counts", "--once"]);
    assert_eq!(numbers(&next.rest().await), [written]);
    assert_eq!(next.code().await, Some(0));
}

/// Starts a webhook receiver. Returns its URL and a channel of each delivery's `webhook-id` and note text.
async fn receiver() -> (String, UnboundedReceiver<(String, String)>) {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}/notes", listener.local_addr().unwrap());
    let (sender, posts) = unbounded_channel();
    let handler = move |headers: axum::http::HeaderMap, body: axum::Json<Value>| {
        let text = body["data"]["text"].as_str().unwrap_or("test").to_owned();
        let id = headers["webhook-id"].to_str().unwrap().to_owned();
        let _ = sender.send((id, text));
        std::future::ready(())
    };
    let router = axum::Router::new().route("/notes", axum::routing::post(handler));
    tokio::spawn(async move { axum::serve(listener, router).await });
    (url, posts)
}

#[tokio::test]
async fn webhook_delivery_resumes_after_the_leader_is_killed() {
    let _slot = cluster_slot().await;
    let (url, mut posts) = receiver().await;
    let dir = tempfile::tempdir().unwrap();
    let config = dir.path().join("holdfast.toml");
    std::fs::write(&config, "[webhooks]\nnetworks = [\"127.0.0.0/8\"]\n").unwrap();
    let mut cluster = configured(3, Some(&config)).await;
    let args = ["webhook", "add", &url, "--name", "notes", "--type", "annotated"];
    // Retry until the cluster version supports webhooks.
    until(&cluster, &args, |created| created["secret"].as_str().map(str::to_owned)).await;
    // The signing secret is derived from the CA key, which a voter receives shortly after its promotion. Killing the
    // key's only holder before then would stall delivery until it returned.
    let keys = || cluster.nodes().iter().map(|node| node.data.join("identity/ca.key"));
    while !keys().all(|key| key.exists()) {
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    let mut delivered: Vec<(String, String)> = Vec::new();
    for number in 1..=12 {
        if number == 5 {
            let leader = leader(&cluster).await;
            cluster.kill_daemon(leader).await;
        }
        cluster.json(&["note", "count", &number.to_string()]).await.unwrap();
    }
    while delivered.last().is_none_or(|(_, text)| text != "12") {
        let posted = tokio::time::timeout(TIMEOUT, posts.recv()).await;
        let posted = posted.expect("timed out waiting for a delivery").unwrap();
        // A redelivery has the same ID.
        if !delivered.contains(&posted) {
            delivered.push(posted);
        }
    }
    let texts: Vec<&str> = delivered.iter().map(|(_, text)| text.as_str()).collect();
    assert_eq!(texts, ["1", "2", "3", "4", "5", "6", "7", "8", "9", "10", "11", "12"]);
    let tested = run(&cluster, &["webhook", "test", "notes"]).await;
    assert!(tested.status.success(), "{}", text(&tested.stderr));
    assert!(text(&tested.stdout).contains("test event delivered"));
}
