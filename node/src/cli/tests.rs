//! Runs the CLI against an in-process HTTP API and checks its stdout, stderr and exit codes.

// Splitting the long case tables would obscure what they cover.
#![allow(clippy::unwrap_used, clippy::too_many_lines)]

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io::Cursor;
use std::sync::Arc;

use holdfast_api::backend::CommittedState;
use holdfast_api::testing::{World, auth_header};
use holdfast_base::bearer::BearerToken;
use holdfast_base::env::{OsClock, OsEntropy};
use holdfast_base::identity::pem as pem_of;
use holdfast_base::join::JoinToken;
use holdfast_client::View;
use holdfast_client::credentials::Credentials;
use holdfast_proto::command::Command;
use holdfast_proto::tenant::Role;
use holdfast_storage::backup::Backup;
use jiff::tz::TimeZone;
use serde_json::Value;

use super::daemon::{Daemon, DaemonError, Ready, Recovery};
use super::error::{CliError, code};
use super::run;
use super::terminal::Console;
use crate::config::Config;

mod accounts;
mod advice;
mod client_alone;
mod lists;
mod placement;
mod pricing;

/// A daemon that fails every attempt to start a node.
struct NoDaemon;

impl Daemon for NoDaemon {
    fn init(&self, _: Config, _: Ready<'_>) -> Result<(), DaemonError> {
        Err(in_use_error())
    }
    fn join(&self, _: Config, _: &str, _: JoinToken, _: Ready<'_>) -> Result<(), DaemonError> {
        Err(in_use_error())
    }
    fn serve(&self, _: Config, _: Ready<'_>) -> Result<(), DaemonError> {
        Err(in_use_error())
    }
    fn restore(&self, _: Config, _: Backup, _: bool, _: Ready<'_>) -> Result<(), DaemonError> {
        Err(in_use_error())
    }
    fn recover(&self, _: Config, _: bool) -> Result<Recovery, DaemonError> {
        Err(in_use_error())
    }
    fn demo(&self, arguments: &[OsString], json: bool) -> Result<u8, CliError> {
        // Use the real flag parser. The tests pass only invalid arguments, so nothing runs.
        crate::boot::RealDaemon.demo(arguments, json)
    }
    fn bench(&self, arguments: &[OsString], json: bool) -> Result<u8, CliError> {
        crate::boot::RealDaemon.bench(arguments, json)
    }
}

fn in_use_error() -> DaemonError {
    DaemonError {
        reason: "the data directory is in use".to_owned(),
        exit_code: code::REJECTED,
    }
}

/// A command's exit code, stdout and stderr.
#[derive(Debug)]
struct CliOutput {
    code: u8,
    out: String,
    err: String,
}

impl CliOutput {
    fn json(&self) -> Value {
        serde_json::from_str(self.out.lines().last().unwrap_or_default()).unwrap_or_else(|_| panic!("{self:?}"))
    }
}

/// A caller of the CLI, either interactive or a script.
#[derive(Clone)]
struct CliUser {
    env: BTreeMap<String, String>,
    stdin: String,
    is_terminal: bool,
    /// Whether the program is the client alone.
    lacks_node: bool,
}

impl CliUser {
    fn new(world: &World, bearer: &BearerToken) -> Self {
        let env = [
            ("HOLDFAST_CONFIG", "/nonexistent/holdfast".to_owned()),
            ("HOLDFAST_ADDRESS", world.address.clone()),
            ("HOLDFAST_CA", pem_of(&world.authority)),
            ("HOLDFAST_TOKEN", bearer.reveal().expose().clone()),
        ];
        let env = env.into_iter().map(|(name, value)| (name.to_owned(), value)).collect();
        Self {
            env,
            stdin: String::new(),
            is_terminal: false,
            lacks_node: false,
        }
    }

    fn with(mut self, name: &str, value: &str) -> Self {
        self.env.insert(name.to_owned(), value.to_owned());
        self
    }

    fn run_blocking(&self, line: &str) -> CliOutput {
        self.run_args(line.split_whitespace().map(str::to_owned).collect())
    }

    fn run_args(&self, words: Vec<String>) -> CliOutput {
        let arguments = std::iter::once("holdfast".to_owned())
            .chain(words)
            .map(OsString::from)
            .collect();
        let (mut out, mut err) = (Vec::new(), Vec::new());
        let program = |arguments, console: &mut Console<'_>| match self.lacks_node {
            true => holdfast_cli::command::run(arguments, None, console),
            false => run(arguments, &NoDaemon, console),
        };
        let code = program(
            arguments,
            &mut Console {
                out: &mut out,
                err: &mut err,
                input: &mut Cursor::new(self.stdin.clone()),
                env: &|name| self.env.get(name).cloned(),
                is_terminal: self.is_terminal,
                width: 120,
                zone: TimeZone::UTC,
                clock: Arc::new(OsClock),
                entropy: Arc::new(OsEntropy),
                json: false,
                address: None,
                view: View::Fresh,
            },
        );
        CliOutput {
            code,
            out: String::from_utf8(out).unwrap(),
            err: String::from_utf8(err).unwrap(),
        }
    }

    /// Runs a command on a blocking thread, so that the test's runtime keeps serving the API.
    async fn run(&self, line: &str) -> CliOutput {
        let (user, line) = (self.clone(), line.to_owned());
        tokio::task::spawn_blocking(move || user.run_blocking(&line))
            .await
            .unwrap()
    }
}

async fn operator() -> (Arc<World>, CliUser) {
    let world = World::start().await;
    let user = CliUser::new(&world, &world.operator);
    (world, user)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn errors_have_their_exit_code_in_text_and_json() {
    let (world, user) = operator().await;
    let unused_address = std::net::TcpListener::bind("127.0.0.1:0")
        .unwrap()
        .local_addr()
        .unwrap()
        .to_string();
    let reader = world.token(Role::ReadOnly, None, None);
    let long = format!("lease 1xh100 --for 1h --name {} --yes -- true", "漢".repeat(3_400));
    // (command line, caller, exit code, JSON error code)
    let cases = [
        ("leases --colour", user.clone(), code::USAGE, "usage"),
        (
            "lease 1xh100 --for 1h --name a\u{1b}[2J\0b --yes -- true",
            user.clone(),
            code::USAGE,
            "usage",
        ),
        (long.as_str(), user.clone(), code::USAGE, "usage"),
        ("demo --colour", user.clone(), code::USAGE, "usage"),
        ("bench nothing", user.clone(), code::USAGE, "usage"),
        ("events --node nope", user.clone(), code::REJECTED, "node-unknown"),
        (
            "lease 8xh100 --for 5µ --yes -- true",
            user.clone(),
            code::USAGE,
            "usage",
        ),
        (
            "lease 2147483648xh100 --for 2h --yes -- true",
            user.clone(),
            code::USAGE,
            "usage",
        ),
        ("lease 1xh100 --for 2h -- true", user.clone(), code::USAGE, "usage"),
        ("show lease-99999999999999999999", user.clone(), code::USAGE, "usage"),
        ("join host --token hf1.nonsense", user.clone(), code::USAGE, "usage"),
        (
            "nodes",
            user.clone().with("HOLDFAST_ADDRESS", &unused_address),
            code::UNAVAILABLE,
            "unreachable",
        ),
        (
            "nodes",
            user.clone().with("HOLDFAST_TOKEN", ""),
            code::NO_PERMISSION,
            "token-missing",
        ),
        (
            "nodes",
            user.clone()
                .with("HOLDFAST_TOKEN", &auth_header(&BearerToken::generate(&OsEntropy))[7..]),
            code::NO_PERMISSION,
            "token-unknown",
        ),
        (
            "nodes",
            user.clone().with("HOLDFAST_TOKEN", "nonsense"),
            code::CONFIG,
            "credentials",
        ),
        (
            "nodes",
            user.clone().with("HOLDFAST_CA", "/nonexistent"),
            code::CONFIG,
            "credentials",
        ),
        (
            "cordon n1",
            CliUser::new(&world, &reader),
            code::NO_PERMISSION,
            "not-allowed",
        ),
        ("show lease-4711", user.clone(), code::REJECTED, "lease-unknown"),
        ("cordon n9", user.clone(), code::REJECTED, "node-unknown"),
        (
            "lease 9xh100 --for 2h --yes -- true",
            user.clone(),
            code::REJECTED,
            "cannot-fit",
        ),
        (
            "lease 1xh900 --for 2h --yes -- true",
            user.clone(),
            code::REJECTED,
            "model-unknown",
        ),
        (
            "serve",
            user.clone().with("HOME", "/nonexistent"),
            code::REJECTED,
            "node-failed",
        ),
        (
            "serve --config /nonexistent",
            user.clone(),
            code::CONFIG,
            "configuration",
        ),
    ];
    for (line, user, exit, error_code) in cases {
        let output = user.run(line).await;
        assert_eq!((output.code, output.out.as_str()), (exit, ""), "{line}: {output:?}");
        assert!(!output.err.trim().is_empty(), "{line}");
        assert!(!output.err.contains(['\u{1b}', '\0']), "{line}: {output:?}");
        let json_line = format!("--json {line}");
        let output = user.run(&json_line).await;
        assert_eq!(
            (output.code, output.err.as_str()),
            (exit, ""),
            "{json_line}: {output:?}"
        );
        let error = &output.json()["error"];
        assert_eq!(
            (error["code"].as_str(), error["exit_code"].as_u64()),
            (Some(error_code), Some(exit.into())),
            "{json_line}: {output:?}"
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_attached_lease_confirms_its_price_and_exits_with_the_workloads_code() {
    for exit_code in [0, 1, 3] {
        let (world, mut user) = operator().await;
        user.is_terminal = true;
        user.stdin = "y\n".to_owned();
        let command = user.run("lease 2xh100 --for 2h --cap 60 --name training -- python3 train.py");
        let cluster = async {
            let lease = loop {
                let state = world.state();
                if let Some((lease, _)) = state.leases.first() {
                    break *lease;
                }
                world.advanced(state.applied.index).await;
            };
            let epoch = world.run(lease);
            world.write(lease, epoch, "step 1\nstep 2\n", false);
            world.finish(lease, exit_code);
        };
        let (output, ()) = tokio::join!(command, cluster);
        assert_eq!(i32::from(output.code), exit_code, "{output:?}");
        assert_eq!(output.out, "step 1\nstep 2\n");
        for expected in [
            "5.00 USD per hour",
            "10.00 USD for 2h",
            "lease? [y/N]",
            "Submitted lease-",
            "Running on n1 (2 × H100, $5.00/h)",
            &format!("(exit code {exit_code}, $"),
        ] {
            assert!(output.err.contains(expected), "{expected}: {}", output.err);
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn declining_the_price_creates_no_lease() {
    let (world, mut user) = operator().await;
    user.is_terminal = true;
    for answer in ["n\n", "\n", "", "yess\n", "maybe\nno\n"] {
        user.stdin = answer.to_owned();
        let output = user.run("lease 1xh100 --for 2h -- true").await;
        assert_eq!(output.code, code::REJECTED, "{output:?}");
        let prompted_again = output.err.contains("please answer y or n");
        assert_eq!(
            prompted_again,
            ["yess\n", "maybe\nno\n"].contains(&answer),
            "{output:?}"
        );
    }
    assert!(world.state().leases.is_empty());
    user.stdin = "maybe\ny\n".to_owned();
    let output = user.run("lease 1xh100 --for 2h --detach -- true").await;
    assert_eq!(output.code, code::DONE, "{output:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn commands_print_text_and_json() {
    let (world, user) = operator().await;
    let accepted = user.run("lease 1xh100 --for 1h --yes --detach -- sh -c true").await;
    assert_eq!(accepted.code, code::DONE, "{accepted:?}");
    let lease = accepted.out.trim().to_owned();
    world.run(lease.parse().unwrap());
    for (line, expected, json_pointer) in [
        ("nodes".to_owned(), "n1", "/nodes/0/label"),
        ("gpus".to_owned(), lease.as_str(), "/gpus/0/model"),
        ("leases".to_owned(), "active", "/leases/0/status"),
        (format!("show {lease}"), "GPU-01010101", "/status"),
        (format!("why {lease}"), "started on n1", "/lines/0/text"),
        (format!("bill {lease} --explain"), "opened at", "/open/opened_at"),
        (format!("logs {lease}"), "", ""),
        (
            "events --after 0 --topic cluster".to_owned(),
            "initialized, era",
            "/type",
        ),
        ("cluster status".to_owned(), "1 of 1 ready", "/applied"),
        ("token list".to_owned(), "operator", "/tokens/0/kind"),
        (
            "token create --role worker --for 30m".to_owned(),
            "holdfast join",
            "/join_line",
        ),
        ("tenant set blue --devices 4".to_owned(), "4 GPUs", "/index"),
        ("tenant list".to_owned(), "default", "/tenants/0/tenant"),
        ("cordon n1 -m fan".to_owned(), "n1 cordoned", "/index"),
        ("uncordon n1".to_owned(), "n1 uncordoned", "/index"),
        ("note tests hello".to_owned(), "written", "/index"),
        (format!("renew {lease} --for 1h"), "extended by", "/index"),
        (format!("release {lease}"), "released", ""),
    ] {
        let output = user.run(&line).await;
        assert_eq!(output.code, code::DONE, "{line}: {output:?}");
        assert!(output.out.contains(expected), "{line}: {output:?}");
        if !json_pointer.is_empty() {
            let output = user.run(&format!("{line} --json")).await;
            assert_eq!(output.code, code::DONE, "{line}: {output:?}");
            assert!(
                !output.json().pointer(json_pointer).unwrap_or(&Value::Null).is_null(),
                "{line}: {output:?}"
            );
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn at_shows_the_state_at_a_past_log_index() {
    let (world, user) = operator().await;
    let created = user.run("lease 1xh100 --for 1m --yes --detach -- true").await;
    assert_eq!(created.code, code::DONE, "{created:?}");
    let lease = world.state().leases.keys().next().copied().unwrap();
    let index = world.state().applied.index;
    world.run(lease);
    world.finish(lease, 0);
    let then = user.run(&format!("--json show {lease} --at {index}")).await.json();
    let now = user.run(&format!("--json show {lease}")).await.json();
    assert_eq!((&then["status"], &now["status"]), (&"pending".into(), &"ended".into()));
    let state = user.run(&format!("cluster state --at {index}")).await;
    assert!(
        state.out.contains("1 live, 1 pending") && state.out.contains("8 of 8 free"),
        "{state:?}"
    );
    assert_eq!(user.run("nodes --at 3 --stale").await.code, code::USAGE);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_a_leader_only_stale_reads_succeed() {
    let (world, user) = operator().await;
    world.leaderless.store(true, std::sync::atomic::Ordering::SeqCst);
    let output = user.run("nodes").await;
    assert_eq!(
        (output.code, output.out.as_str()),
        (code::UNAVAILABLE, ""),
        "{output:?}"
    );
    assert!(
        output.err.contains("no leader") && output.err.contains("--stale"),
        "{output:?}"
    );
    for line in ["nodes --stale", "--stale leases", "gpus --stale", "tenant list --stale"] {
        assert_eq!(user.run(line).await.code, code::DONE, "{line}");
    }
    let nodes = user.run("node list --stale").await;
    assert!(nodes.err.contains("as of the last leader contact, 7s ago"), "{nodes:?}");
    let status = user.run("cluster status --stale").await;
    for expected in [
        "none reachable: n1 led term 1 and was last seen 7s ago",
        "1 of 1 ready at last leader contact, 7s ago",
        "n1 reachable",
    ] {
        assert!(status.out.contains(expected), "{expected}: {status:?}");
    }
    let status = user.run("--json cluster status --stale").await.json();
    assert_eq!(status["leader_heard_ms_ago"], 7_000);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lease_is_found_by_id_or_name() {
    let (world, user) = operator().await;
    let prefix = "lease 1xh100 --for 1h --yes --detach --name training -- sh -c";
    let words = prefix
        .split_whitespace()
        .map(str::to_owned)
        .chain(["echo hi; sleep 5".to_owned()]);
    let (caller, words) = (user.clone(), words.collect());
    let first = tokio::task::spawn_blocking(move || caller.run_args(words))
        .await
        .unwrap();
    let lease = first.out.trim().to_owned();
    world.run(lease.parse().unwrap());
    let shown = user.run("show training").await;
    assert!(shown.out.contains("sh -c 'echo hi; sleep 5'"), "{shown:?}");
    assert!(shown.out.contains("USD so far, as of 20"), "{shown:?}");
    let listed = user.run("leases").await;
    assert!(
        listed.out.contains("so far") && listed.out.contains("'echo hi; sleep 5'"),
        "{listed:?}"
    );
    for line in [
        "why training",
        "bill training",
        "logs training",
        "renew training --for 1h",
    ] {
        assert_eq!(user.run(line).await.code, code::DONE, "{line}");
    }
    let why = user.run("why training").await;
    assert!(why.out.contains("2.50 USD per hour"), "{why:?}");
    let unknown = user.run("show nothing").await;
    assert_eq!(unknown.code, code::REJECTED, "{unknown:?}");
    // A name shared by two live leases is ambiguous.
    user.run("lease 1xh100 --for 1h --yes --detach --name training -- true")
        .await;
    let both = user.run("release training").await;
    assert_eq!(both.code, code::REJECTED, "{both:?}");
    assert!(both.err.contains(&lease) && both.err.contains("by ID"), "{both:?}");
    world.finish(lease.parse().unwrap(), 0);
    let ended = user.run(&format!("show {lease}")).await;
    assert!(!ended.out.contains("so far"), "{ended:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_reservation_is_quoted_claimed_and_cancelled() {
    let (world, mut user) = operator().await;
    let early = user.run("reserve 2xh100 --for 4h --yes").await;
    assert!(early.err.contains("requires cluster version 4"), "{early:?}");
    for level in 2..=4 {
        world.apply_as_node(Command::RaiseMachineLevel { level });
    }
    user.is_terminal = true;
    user.stdin = "y\n".to_owned();
    let created = user.run("reserve 2xh100 --from 2h --for 4h --name launch").await;
    assert_eq!(created.code, code::DONE, "{created:?}");
    for expected in [
        "2xh100 on n1",
        "5.00 USD per hour",
        "20.00 USD in total",
        "at least 2.00 USD if cancelled",
        "reserve? [y/N]",
    ] {
        assert!(created.err.contains(expected), "{expected}: {created:?}");
    }
    let id = created.out.trim().to_owned();
    let rejected = user.run("reserve 8xh100 --from 3h --for 1h --yes").await;
    assert_eq!(rejected.code, code::REJECTED, "{rejected:?}");
    assert!(
        rejected.err.contains("6 available; all are available from"),
        "the error should report what would fit: {rejected:?}"
    );
    let claim = format!("lease 2xh100 --reservation {id} --for 1h --yes --detach -- true");
    let lease = user.run(&claim).await.out.trim().to_owned();
    let why = user.run(&format!("why {lease}")).await;
    assert!(why.out.contains(&format!("{id} starts at")), "{why:?}");
    let listed = user.run("--json reservations").await.json();
    let one = &listed["reservations"][0];
    assert_eq!(
        (&one["label"], &one["leases"][0]),
        (&"launch".into(), &lease.as_str().into())
    );
    assert!(user.run("reservations").await.out.contains("2xh100"));
    let in_use = user.run(&format!("unreserve {id}")).await;
    assert!(in_use.err.contains(&format!("{lease} uses {id}")), "{in_use:?}");
    user.run(&format!("release {lease}")).await;
    let cancelled = user.run(&format!("unreserve {id}")).await;
    assert!(cancelled.out.contains("charged 2.00"), "{cancelled:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tokens_and_tenants_keep_their_settings() {
    let (_world, user) = operator().await;
    let noted = user.run("token create -m rack7").await;
    assert_eq!(noted.code, code::USAGE, "{noted:?}");
    let created = user
        .run("--json token create --role read-only -m dashboard")
        .await
        .json();
    assert!(user.run("token list").await.out.contains("dashboard"));
    let revoke = format!("token revoke {}", created["id"].as_str().unwrap());
    assert!(user.run(&revoke).await.out.trim_end().ends_with(" revoked"));
    let again = user.run(&revoke).await;
    assert_eq!(again.code, code::DONE, "{again:?}");
    assert!(again.out.contains("was already revoked; nothing changed"), "{again:?}");

    assert!(
        user.run("tenant set blue --devices 4")
            .await
            .out
            .contains("configured; quota set to 4 GPUs")
    );
    assert!(user.run("tenant set blue").await.out.contains("quota unchanged"));
    assert!(user.run("tenant list").await.out.contains("4 devices"));
    assert!(
        user.run("tenant set blue --devices any")
            .await
            .out
            .contains("any number")
    );
    let listed = user.run("--json tenant list").await.json();
    assert!(listed["tenants"][0]["devices_max"].is_null(), "{listed}");
    assert_eq!(user.run("tenant set blue --devices many").await.code, code::USAGE);
}

/// A pipe whose reader has exited, as after `| head`.
struct ClosedPipe;

impl std::io::Write for ClosedPipe {
    fn write(&mut self, _: &[u8]) -> std::io::Result<usize> {
        Err(std::io::ErrorKind::BrokenPipe.into())
    }
    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

#[test]
fn a_broken_pipe_exits_silently() {
    let mut err = Vec::new();
    let code = run(
        ["holdfast", "completions", "bash"].map(OsString::from).to_vec(),
        &NoDaemon,
        &mut Console {
            out: &mut ClosedPipe,
            err: &mut err,
            input: &mut Cursor::new(""),
            env: &|_| None,
            is_terminal: false,
            width: 120,
            zone: TimeZone::UTC,
            clock: Arc::new(OsClock),
            entropy: Arc::new(OsEntropy),
            json: false,
            address: None,
            view: View::Fresh,
        },
    );
    assert_eq!((code, String::from_utf8(err).unwrap().as_str()), (code::IO, ""));
}

#[test]
fn help_lists_every_exit_code_and_completions_are_generated() {
    let user = CliUser {
        env: BTreeMap::new(),
        stdin: String::new(),
        is_terminal: false,
        lacks_node: false,
    };
    let help = user.run_blocking("help --all");
    assert_eq!((help.code, help.err.as_str()), (code::DONE, ""));
    for code in [
        code::REJECTED,
        code::LEASE_ENDED,
        code::USAGE,
        code::UNAVAILABLE,
        code::FAILED,
        code::IO,
        code::UNKNOWN,
        code::PROTOCOL,
        code::NO_PERMISSION,
        code::CONFIG,
        code::INTERRUPTED,
    ] {
        assert!(
            help.out
                .lines()
                .any(|line| line.trim_start().starts_with(&format!("{code}  "))),
            "{code}"
        );
    }
    assert!(!help.out.contains("supervise"));
    assert!(user.run_blocking("completions bash").out.contains("holdfast"));
    assert_eq!(user.run_blocking("nodes").code, code::CONFIG);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_command_prints_the_callers_token() {
    let (world, user) = operator().await;
    let text = auth_header(&world.operator);
    let secret = text.rsplit('.').next().unwrap();
    let broken = user.clone().with("HOLDFAST_TOKEN", &format!("hfa.{secret}"));
    for line in [
        "nodes",
        "token list",
        "events --after 0",
        "cluster status",
        "show lease-9",
        "leases --colour",
        "cordon n9",
        "--json nodes",
    ] {
        for user in [&user, &broken] {
            let output = user.run(line).await;
            assert!(!format!("{output:?}").contains(secret), "{line}");
        }
    }
}

#[test]
fn credentials_are_owner_only_and_overridden_by_the_environment() {
    use std::os::unix::fs::PermissionsExt;

    use holdfast_base::identity::ca::ClusterCa;
    use holdfast_client::credentials::{CredentialsError, Overrides};

    let cluster = holdfast_proto::id::ClusterId([7; 16]);
    let ca = ClusterCa::generate(cluster, holdfast_base::env::Clock::wall_ms(&OsClock)).unwrap();
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("deep").join("credentials.toml");
    let bearer = BearerToken::generate(&OsEntropy);
    let credentials = Credentials {
        addresses: vec!["10.0.0.1:7400".to_owned(), "[::1]:7400".to_owned()],
        bearer: Some(bearer.clone()),
        authority: ca.certificate().clone(),
        cluster,
    };
    assert!(Credentials::read(&path).unwrap().is_none());
    assert!(matches!(
        Credentials::find(&path, &Overrides::default()),
        Err(CredentialsError::Absent)
    ));
    credentials.write(&path).unwrap();
    assert_eq!(std::fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
    assert_eq!(std::fs::read_dir(path.parent().unwrap()).unwrap().count(), 1);

    let read = Credentials::read(&path).unwrap().unwrap();
    assert_eq!(
        (&read.addresses, read.cluster, &read.authority),
        (&credentials.addresses, cluster, &credentials.authority)
    );
    assert!(read.bearer.unwrap().matches_digest(&bearer.digest()));
    assert!(!format!("{credentials:?}").contains(bearer.reveal().expose().rsplit('.').next().unwrap()));

    let given = Overrides {
        address: Some("a:1, b:2".to_owned()),
        authority: Some(pem_of(ca.certificate())),
        token: None,
    };
    let found = Credentials::find(&path, &given).unwrap();
    assert_eq!(
        (found.addresses, found.cluster),
        (vec!["a:1".to_owned(), "b:2".to_owned()], cluster)
    );

    std::fs::set_permissions(&path, PermissionsExt::from_mode(0o640)).unwrap();
    assert!(matches!(
        Credentials::read(&path),
        Err(CredentialsError::Exposed { mode: 0o640, .. })
    ));
    std::fs::set_permissions(&path, PermissionsExt::from_mode(0o600)).unwrap();
    std::fs::write(&path, "token = \"hfa.marker\"").unwrap();
    let error = holdfast_base::error::chain(&Credentials::read(&path).unwrap_err());
    assert!(!error.contains("marker"), "{error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_subscription_redelivers_only_unacknowledged_events() {
    let (world, user) = operator().await;
    for level in [2, 3] {
        world.apply_as_node(Command::RaiseMachineLevel { level });
    }
    let first = user.run("note tests before").await;
    assert_eq!(first.code, code::DONE, "{first:?}");
    let created = user.run("subscribe notes --type annotated --once").await;
    assert_eq!((created.code, created.out.as_str()), (code::DONE, ""), "{created:?}");
    user.run("note tests one").await;
    user.run("note tests two").await;
    let output = user.run("subscribe notes --once").await;
    assert!(
        output.out.contains("one") && output.out.contains("two") && !output.out.contains("before"),
        "{output:?}"
    );
    assert_eq!(output.out.lines().count(), 2);
    user.run("note tests three").await;
    let unacknowledged = user.run("--json subscribe notes --once --no-acknowledge").await;
    assert_eq!(unacknowledged.json()["data"]["text"], "three");
    let again = user
        .run("subscribe notes --type annotated --once --no-acknowledge")
        .await;
    assert!(again.out.contains("three"), "{again:?}");
    let id = unacknowledged.json()["id"].as_str().unwrap().to_owned();
    let done = user.run(&format!("acknowledge notes {id}")).await;
    assert_eq!(done.code, code::DONE, "{done:?}");
    assert_eq!(user.run("subscribe notes --once").await.out, "");

    let other = user.run("subscribe notes --topic lease --once").await;
    assert_eq!(other.code, code::USAGE, "{other:?}");
    let listed = user.run("subscriptions").await;
    assert!(
        listed.out.contains("notes") && listed.out.contains("types annotated"),
        "{listed:?}"
    );
    let shown = user.run("events").await;
    assert!(!shown.out.contains("acknowledged through"), "{shown:?}");
    let filtered = user.run("events --type events-acknowledged").await;
    assert!(
        filtered.out.contains("subscription notes acknowledged through"),
        "{filtered:?}"
    );
    assert_eq!(user.run("unsubscribe notes").await.code, code::DONE);
    assert_eq!(user.run("unsubscribe notes").await.code, code::REJECTED);
}
