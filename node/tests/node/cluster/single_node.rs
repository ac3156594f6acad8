//! Single-node edge cases with the real binary: data directories, ports, full disks, corrupt logs and leaked secrets.

use std::collections::BTreeSet;
use std::os::unix::fs::PermissionsExt;

use nix::mount::{MntFlags, MsFlags, mount, umount2};
use rustix::process::{Pid, Signal, kill_process};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, BufReader};
use tokio::process::{Child, Command};

use super::*;

/// A machine with its own home directory.
struct Machine {
    dir: tempfile::TempDir,
}

/// A running daemon and the JSON that it printed when ready.
struct Node {
    child: Child,
    ready: Value,
}

impl Machine {
    fn new() -> Self {
        let dir = tempfile::Builder::new().prefix("holdfast-edges-").tempdir().unwrap();
        Self { dir }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn command(&self, words: &[&str]) -> Command {
        let mut command = Command::new(program());
        command
            .args(words)
            .env("HOLDFAST_CONFIG", self.path("config"))
            .env("HOME", self.dir.path())
            .stdin(Stdio::null())
            .kill_on_drop(true);
        command
    }

    /// A command that starts a node on free ports.
    fn node(&self, words: &[&str], data: &Path) -> Command {
        self.node_on(["0"; 3], words, data)
    }

    fn node_on(&self, ports: [&str; 3], words: &[&str], data: &Path) -> Command {
        let mut command = self.command(words);
        command.arg("--json").arg("--data").arg(data);
        if words[0] != "serve" {
            for (flag, port) in ["--port", "--lease-port", "--bulk-port"].iter().zip(ports) {
                command.args([flag, port]);
            }
            command.args(["--bind", "127.0.0.1", "--simulate", "1xt4"]);
        }
        command.stdout(Stdio::piped()).stderr(Stdio::piped());
        command
    }

    /// Starts a node and waits until it is ready or exits.
    async fn start(&self, words: &[&str], data: &Path) -> Result<Node, StartFailure> {
        self.start_as(self.node(words, data)).await
    }

    async fn start_as(&self, mut command: Command) -> Result<Node, StartFailure> {
        let mut child = command.spawn().unwrap();
        let mut out = BufReader::new(child.stdout.take().unwrap());
        let mut line = String::new();
        tokio::time::timeout(TIMEOUT, out.read_line(&mut line))
            .await
            .unwrap()
            .unwrap();
        let output: Value = serde_json::from_str(&line).unwrap_or_default();
        if output["address"].is_string() {
            return Ok(Node { child, ready: output });
        }
        let status = tokio::time::timeout(TIMEOUT, child.wait()).await.unwrap().unwrap();
        let mut message = output["error"]["message"].as_str().unwrap_or_default().to_owned();
        if message.is_empty() {
            child.stderr.take().unwrap().read_to_string(&mut message).await.unwrap();
        }
        Err(StartFailure {
            code: status.code(),
            message,
        })
    }

    async fn run(&self, words: &[&str]) -> Output {
        self.command(words).output().await.unwrap()
    }

    async fn json(&self, words: &[&str]) -> Value {
        let mut all = vec!["--json"];
        all.extend(words);
        let output = self.run(&all).await;
        assert!(output.status.success(), "{words:?}: {}", text(&output.stdout));
        serde_json::from_slice(&output.stdout).unwrap()
    }

    /// Waits until a lease has the given status.
    async fn status(&self, lease: &str, wanted: &str) -> Value {
        let poll = async {
            loop {
                let shown = self.json(&["show", lease]).await;
                if shown["status"] == wanted {
                    return shown;
                }
            }
        };
        tokio::time::timeout(TIMEOUT, poll).await.unwrap()
    }
}

/// The exit code and error message of a node that failed to start.
#[derive(Debug)]
struct StartFailure {
    code: Option<i32>,
    message: String,
}

impl Node {
    async fn stop(mut self) {
        let pid = self.child.id().and_then(|pid| i32::try_from(pid).ok());
        kill_process(Pid::from_raw(pid.unwrap()).unwrap(), Signal::TERM).unwrap();
        tokio::time::timeout(TIMEOUT, self.child.wait()).await.unwrap().unwrap();
    }

    async fn kill(mut self) {
        self.child.kill().await.unwrap();
    }

    /// Waits for the daemon to exit, and returns its exit code and log.
    async fn wait_for_exit(mut self) -> (Option<i32>, String) {
        let status = tokio::time::timeout(TIMEOUT, self.child.wait()).await.unwrap().unwrap();
        let mut log = String::new();
        self.child
            .stderr
            .take()
            .unwrap()
            .read_to_string(&mut log)
            .await
            .unwrap();
        (status.code(), log)
    }
}

#[tokio::test]
async fn data_directories_and_ports_are_exclusive() {
    let _slot = cluster_slot().await;
    let machine = Machine::new();
    let data = machine.path("data");
    let node = machine.start(&["init"], &data).await.unwrap();
    let port = node.ready["address"]
        .as_str()
        .unwrap()
        .rsplit(':')
        .next()
        .unwrap()
        .to_owned();
    let cluster = node.ready["cluster"].clone();
    let assert_fails = |failure: Result<Node, StartFailure>, code: i32, words: &[&str]| {
        let Err(failure) = failure else {
            panic!("the node started")
        };
        assert_eq!(failure.code, Some(code), "{failure:?}");
        assert!(words.iter().all(|word| failure.message.contains(word)), "{failure:?}");
    };
    for words in [&["init"], &["serve"]] {
        assert_fails(machine.start(words, &data).await, 65, &["in use by process", "--data"]);
    }
    // A port conflict leaves no data directory behind, so the command can be retried with another port.
    let other = machine.path("other");
    let taken = machine.node_on([&port, "0", "0"], &["init"], &other);
    assert_fails(
        machine.start_as(taken).await,
        65,
        &["cannot listen on TCP", &port, "--lease-port"],
    );
    assert!(!other.exists());
    let twice = machine.node_on(["0", "7777", "7777"], &["init"], &other);
    assert_fails(machine.start_as(twice).await, 64, &["port 7777 is specified twice"]);
    node.stop().await;

    assert_fails(
        machine.start(&["init"], &data).await,
        65,
        &["already holds node", "holdfast serve"],
    );
    // An initialized node cannot join another cluster either.
    let elsewhere = machine.start(&["init"], &machine.path("elsewhere")).await.unwrap();
    let line = elsewhere.ready["join"].as_str().unwrap().to_owned();
    let join: Vec<&str> = line.split_whitespace().skip(1).collect();
    let own = cluster.as_str().unwrap();
    assert_fails(
        machine.start(&join, &data).await,
        65,
        &["already holds node", "of cluster", own, "--data"],
    );
    elsewhere.stop().await;
    assert_fails(
        machine.start(&["serve"], &other).await,
        65,
        &["is not initialized", "holdfast init"],
    );
    let file = machine.path("file");
    std::fs::write(&file, "").unwrap();
    assert_fails(machine.start(&["init"], &file).await, 65, &["file"]);
    // A node that has lost its Raft log must not vote again under the same ID.
    std::fs::rename(data.join("raft"), machine.path("raft-moved-away")).unwrap();
    assert_fails(
        machine.start(&["serve"], &data).await,
        65,
        &["no data", "holdfast node delete", "holdfast join"],
    );

    if !rustix::process::geteuid().is_root() {
        holdfast_base::testing::skip("only root can change a directory's owner");
        return;
    }
    std::os::unix::fs::chown(&data, Some(12_345), None).unwrap();
    for words in [&["init"], &["serve"]] {
        assert_fails(machine.start(words, &data).await, 65, &["12345"]);
    }
}

#[tokio::test]
async fn an_interrupted_bootstrap_resumes_and_saves_the_operator_token() {
    let _slot = cluster_slot().await;
    let mut seed = u64::from(std::process::id());
    for round in 0..8 {
        let machine = Machine::new();
        let data = machine.path("data");
        seed = seed
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        let mut child = machine.node(&["init"], &data).spawn().unwrap();
        // Kill at a random time, taken from the high bits of a linear congruential generator.
        tokio::time::sleep(Duration::from_millis((seed >> 33) % 600)).await;
        child.kill().await.unwrap();
        let subcommand = if round % 2 == 0 { "init" } else { "serve" };
        let again = match machine.start(&[subcommand], &data).await {
            Ok(node) => node,
            // Killed too early for `serve`, or too late for another `init`.
            Err(failure) => {
                assert!(
                    failure.message.contains("holdfast init") || failure.message.contains("holdfast serve"),
                    "{failure:?}"
                );
                let other = if subcommand == "init" { "serve" } else { "init" };
                machine.start(&[other], &data).await.unwrap()
            }
        };
        let nodes = machine.json(&["nodes"]).await;
        assert_eq!(nodes["nodes"].as_array().unwrap().len(), 1, "{nodes}");
        let tenants = machine.json(&["tenant", "list"]).await;
        assert_eq!(tenants["tenants"][0]["tenant"], "default", "{tenants}");
        assert!(!data.join("identity/operator.token").exists());
        again.stop().await;
    }
}

#[tokio::test]
async fn a_restarted_node_keeps_its_settings() {
    let _slot = cluster_slot().await;
    let machine = Machine::new();
    let data = machine.path("data");
    let init = ["init", "--label", "cooling=liquid", "--drills"];
    let mut node = machine.start(&init, &data).await.unwrap();
    // Restart twice, because each start rewrites the settings file.
    for _ in 0..2 {
        node.kill().await;
        node = machine.start(&["serve"], &data).await.unwrap();
        assert_eq!(machine.json(&["cluster", "status"]).await["drills"], true);
        let settings: Value = serde_json::from_slice(&std::fs::read(data.join("settings.json")).unwrap()).unwrap();
        assert_eq!(
            (&settings["labels"]["cooling"], &settings["simulate"]),
            (&"liquid".into(), &"1xt4".into())
        );
    }
    let labelled = async {
        while machine.json(&["nodes"]).await["nodes"][0]["labels"] != serde_json::json!(["cooling=liquid"]) {}
    };
    tokio::time::timeout(TIMEOUT, labelled).await.unwrap();
    node.stop().await;
}

#[tokio::test]
async fn a_torn_log_tail_is_repaired_but_earlier_corruption_is_fatal() {
    let _slot = cluster_slot().await;
    let machine = Machine::new();
    let data = machine.path("data");
    let node = machine.start(&["init"], &data).await.unwrap();
    for text in ["one", "two", "three", "four"] {
        machine.json(&["note", "damage", text]).await;
    }
    node.kill().await;
    let segment = segment_with(&data.join("raft"), "three");
    let bytes = std::fs::read(&segment).unwrap();
    let end = bytes.iter().rposition(|byte| *byte != 0).unwrap();

    // A torn last write, as after a power loss.
    let mut torn = bytes.clone();
    torn[end - 3..=end].fill(0);
    std::fs::write(&segment, &torn).unwrap();
    let node = machine.start(&["serve"], &data).await.unwrap();
    machine.json(&["note", "damage", "five"]).await;
    let notes = text(&machine.run(&["events", "--topic", "cluster"]).await.stdout);
    for kept in ["three", "five"] {
        assert!(notes.contains(&format!("note on damage: {kept}")), "{notes}");
    }
    node.kill().await;

    // Corruption of an acknowledged entry.
    let mut bytes = std::fs::read(&segment).unwrap();
    let middle = bytes.windows(5).position(|part| part == b"three").unwrap();
    bytes[middle] ^= 1;
    std::fs::write(&segment, &bytes).unwrap();
    let Err(failure) = machine.start(&["serve"], &data).await else {
        panic!("the node started with a corrupt log")
    };
    assert_eq!(failure.code, Some(70), "{failure:?}");
    let name = segment.file_name().unwrap().to_string_lossy().into_owned();
    assert!(
        failure.message.contains(&name) && failure.message.contains("keep the data directory"),
        "{failure:?}"
    );
    bytes[middle] ^= 1;
    std::fs::write(&segment, &bytes).unwrap();
    machine.start(&["serve"], &data).await.unwrap().stop().await;
}

/// A rollback is possible only while the data stays at the old cluster version (`machine_level`).
#[tokio::test]
async fn hold_upgrade_pins_the_cluster_version() {
    let _slot = cluster_slot().await;
    let machine = Machine::new();
    let (data, config) = (machine.path("data"), machine.path("hold.toml"));
    std::fs::write(&config, "[node]\nhold_upgrade = true\n").unwrap();
    let mut node = machine
        .start(&["init", "--config", config.to_str().unwrap()], &data)
        .await
        .unwrap();
    // The scheduler raises the cluster version before it places leases, so a finished lease shows that it had the
    // chance.
    for _ in 0..2 {
        let args = ["lease", "1xt4", "--for", "1h", "--yes", "--detach", "--", "true"];
        let lease = machine.json(&args).await["lease"].as_str().unwrap().to_owned();
        machine.status(&lease, "ended").await;
        assert_eq!(machine.json(&["cluster", "status"]).await["machine_level"], 1);
        node.stop().await;
        node = machine.start(&["serve", "--hold-upgrade"], &data).await.unwrap();
    }
    node.stop().await;

    let node = machine.start(&["serve"], &data).await.unwrap();
    let finished = async { while machine.json(&["cluster", "status"]).await["machine_level"] == 1 {} };
    tokio::time::timeout(TIMEOUT, finished).await.unwrap();
    node.stop().await;
}

/// A size-limited tmpfs, unmounted on drop.
struct SmallDisk(PathBuf);

impl SmallDisk {
    fn new(at: PathBuf, mib: u32) -> Option<Self> {
        std::fs::create_dir(&at).unwrap();
        let size = format!("size={mib}m");
        mount(Some("none"), &at, Some("tmpfs"), MsFlags::empty(), Some(size.as_str())).ok()?;
        Some(Self(at))
    }

    fn remount(&self, option: &str) {
        mount(None::<&str>, &self.0, None::<&str>, MsFlags::MS_REMOUNT, Some(option)).unwrap();
    }

    fn fill(&self) -> PathBuf {
        let path = self.0.join("fill");
        let mut file = std::fs::File::create(&path).unwrap();
        let block = vec![0_u8; 1 << 16];
        while std::io::Write::write_all(&mut file, &block).is_ok() {}
        path
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        umount2(&self.0, MntFlags::MNT_DETACH).unwrap();
    }
}

#[tokio::test]
async fn a_node_starts_without_a_free_block_or_inode_by_releasing_its_reserve() {
    let _slot = cluster_slot().await;
    let machine = Machine::new();
    let Some(disk) = SmallDisk::new(machine.path("disk"), 1_200) else {
        return holdfast_base::testing::skip("a small disk needs root");
    };
    disk.remount("nr_inodes=2000");
    let data = disk.0.join("data");
    machine.start(&["init"], &data).await.unwrap().kill().await;
    // Something else has taken the block that held the old pid, and the daemon's log is on this disk too.
    std::fs::write(data.join("lock"), "").unwrap();
    let mut serve = machine.node(&["serve"], &data);
    serve.stderr(std::fs::File::create(disk.0.join("log")).unwrap());
    disk.fill();
    (0..)
        .map_while(|number| std::fs::write(disk.0.join(format!("{number}")), "").ok())
        .for_each(drop);
    let node = machine.start_as(serve).await.unwrap();
    let args: Vec<&str> = "lease 1xt4 --for 1h --yes --detach -- true".split(' ').collect();
    let lease = machine.json(&args).await["lease"].as_str().unwrap().to_owned();
    assert_eq!(machine.status(&lease, "ended").await["end_reason"], "completed");
    node.stop().await;
}

#[tokio::test]
async fn a_full_disk_stops_the_node_until_space_is_freed() {
    let _slot = cluster_slot().await;
    let machine = Machine::new();
    let Some(disk) = SmallDisk::new(machine.path("disk"), 100) else {
        holdfast_base::testing::skip("a small disk needs root");
        return;
    };
    let data = disk.0.join("data");
    let assert_disk_full = |failure: Result<Node, StartFailure>| {
        let Err(failure) = failure else {
            panic!("the node started on a full disk")
        };
        assert_eq!(failure.code, Some(70), "{failure:?}");
        assert!(
            failure.message.contains("No space left") && failure.message.contains("free space"),
            "{failure:?}"
        );
    };
    assert_disk_full(machine.start(&["init"], &data).await);
    assert_disk_full(machine.start(&["init"], &data).await);
    disk.remount("size=600m");
    // The same command resumes the bootstrap.
    let node = machine.start(&["init"], &data).await.unwrap();
    machine.json(&["note", "before", "full"]).await;

    // Wait for the trial container, whose cleanup would otherwise free space later.
    let tried = async { while !machine.json(&["nodes"]).await.to_string().contains("\"containers\"") {} };
    tokio::time::timeout(TIMEOUT, tried).await.unwrap();
    // Without its reserved blocks, as on a file system that has no `fallocate`, the journal's next append fails.
    let journal = std::fs::File::options().write(true).open(data.join("executor/journal"));
    let journal = journal.unwrap();
    journal.set_len(journal.metadata().unwrap().len()).unwrap();
    let fill = disk.fill();
    let args = [
        "lease", "1xt4", "--for", "1h", "--yes", "--detach", "--", "sleep", "600",
    ];
    let lease = machine.json(&args).await["lease"].as_str().unwrap().to_owned();
    let (code, log) = node.wait_for_exit().await;
    assert_eq!(code, Some(70), "{log}");
    assert!(
        log.contains("cannot write executor journal") || log.contains("No space left"),
        "{log}"
    );
    assert_disk_full(machine.start(&["serve"], &data).await);
    std::fs::remove_file(fill).unwrap();
    let node = machine.start(&["serve"], &data).await.unwrap();
    let shown = machine.status(&lease, "active").await;
    assert_eq!(shown["command"][0], "sleep");
    machine.json(&["release", &lease]).await;
    machine.status(&lease, "ended").await;
    node.stop().await;
}

#[tokio::test]
async fn token_secrets_are_stored_only_in_the_credentials_file() {
    let _slot = cluster_slot().await;
    let machine = Machine::new();
    let data = machine.path("data");
    let log = machine.path("log");
    let mut command = machine.node(&["init"], &data);
    command
        .env("RUST_LOG", "trace")
        .stderr(std::fs::File::create(&log).unwrap());
    let node = machine.start_as(command).await.unwrap();
    let credentials = std::fs::read_to_string(machine.path("config/credentials.toml")).unwrap();
    let join = machine.json(&["token", "create"]).await["token"]
        .as_str()
        .unwrap()
        .to_owned();
    let access = machine.json(&["token", "create", "--role", "read-only"]).await["token"]
        .as_str()
        .unwrap()
        .to_owned();
    let operator = credentials
        .lines()
        .find_map(|line| line.strip_prefix("token = "))
        .unwrap();
    // The last component is the secret, followed in a join token by a checksum.
    let secret = |token: &str| token.trim_matches('"').rsplit('.').next().unwrap()[..32].to_owned();
    let secrets = [
        secret(operator),
        secret(&access),
        secret(&join),
        secret(node.ready["join"].as_str().unwrap()),
    ];
    assert_eq!(secrets.iter().collect::<BTreeSet<_>>().len(), 4);
    // Exercise the paths that could leak a secret: successful commands, failed commands and a join.
    let mut printed = String::new();
    let bad = format!("hfa.0000000000000000.{}{}", secrets[0], "0".repeat(32));
    for (words, token) in [
        (vec!["nodes"], None),
        (vec!["token", "list"], None),
        (vec!["events"], None),
        (vec!["show", "lease-99"], None),
        (vec!["nodes"], Some(bad.as_str())),
        (vec!["lease", "1xt4", "--for", "1h", "--yes", "--", "env"], None),
    ] {
        let mut command = machine.command(&words);
        if let Some(token) = token {
            command.env("HOLDFAST_TOKEN", token);
        }
        let output = command.output().await.unwrap();
        printed.push_str(&text(&output.stdout));
        printed.push_str(&text(&output.stderr));
    }
    let address = node.ready["address"].as_str().unwrap();
    let joined = machine.path("joined");
    let mut command = machine.node(&["join", address, "--name", "second"], &joined);
    let second_log = machine.path("second-log");
    command.env("HOLDFAST_JOIN_TOKEN", &join).env("RUST_LOG", "trace");
    command.stderr(std::fs::File::create(&second_log).unwrap());
    let second = machine.start_as(command).await.unwrap();
    second.stop().await;
    node.stop().await;

    assert!(!secrets.iter().any(|secret| printed.contains(secret.as_str())));
    let credentials_file = machine.path("config/credentials.toml");
    let found = files_containing(machine.dir.path(), &secrets);
    assert_eq!(found, [credentials_file], "a secret leaked to disk");
    for file in ["identity/node.key", "identity/ca.key"] {
        let mode = std::fs::metadata(data.join(file)).unwrap().permissions().mode();
        assert_eq!(mode & 0o077, 0, "{file}");
    }
}

/// Returns the files in a directory tree that contain any of these hex strings, as text or decoded. Uses `grep`,
/// because a debug build would take minutes to search logs of this size.
fn files_containing(dir: &Path, secrets: &[String]) -> Vec<PathBuf> {
    let search = |kind: &str, patterns: &[String]| {
        let patterns = patterns.iter().flat_map(|pattern| ["-e", pattern]);
        let mut grep = std::process::Command::new("grep");
        grep.args(["-r", "-l", "-a", kind])
            .args(patterns)
            .arg("--")
            .arg(dir)
            .env("LC_ALL", "C");
        let output = grep.output().unwrap();
        assert!(output.stderr.is_empty(), "{}", text(&output.stderr));
        text(&output.stdout).lines().map(PathBuf::from).collect::<Vec<_>>()
    };
    let raw = |secret: &String| {
        secret
            .as_bytes()
            .chunks(2)
            .map(|pair| format!("\\x{}", text(pair)))
            .collect::<String>()
    };
    // -P accepts only one pattern.
    let raw = secrets.iter().map(raw).collect::<Vec<_>>().join("|");
    [search("-F", secrets), search("-P", &[raw])].concat()
}

/// Returns the log segment that contains the text.
fn segment_with(dir: &Path, wanted: &str) -> PathBuf {
    let mut found = files_containing(dir, &[hex::encode(wanted)]);
    assert_eq!(found.len(), 1, "{found:?}");
    found.remove(0)
}
