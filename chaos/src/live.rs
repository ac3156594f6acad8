//! Failover drill: kills the leader of a running cluster while clients write and subscribe to events.
//!
//! The drill needs only an operator token. The daemon kills itself if it was started with `--drills`, and its service
//! manager restarts it. Before every kill, the drill checks that the cluster would keep its quorum.

use std::error::Error;
use std::time::Duration;

use clap::{Args, ValueEnum};
use holdfast_base::env::OsClock;
use holdfast_client::ClientError;
use holdfast_client::credentials::{Credentials, Overrides};
use holdfast_client::wire::cluster::{Applied, ClusterView, Drill, DrillOrder, NoteOrder};
use holdfast_client::wire::token::TokenList;
use reqwest::Method;
use serde_json::json;
use tokio::sync::watch;

use crate::check::{Checkers, acknowledged, attempts, stream};
use crate::real::clients::{Clients, Load, RecoveryTime};
use crate::real::command::{print_summary, until_stopped};
use crate::real::connector::{ConnectError, Connector, Endpoint, poll_voters};
use crate::real::health::{Leader, Voter, expendable_leader};
use crate::real::outcome::{ACKNOWLEDGED_MIN, Outcome};
use crate::real::profile::Profile;
use crate::real::verify::verify_history;
use crate::report::Verdict;

const HELP: &str = "\
Every voter must allow drills: start it with --drills, or set `drills = true` under [node] in its configuration. Check with
`holdfast cluster status --address NODE`. The daemon dies as with `kill -9`, and systemd or another service manager must
restart it; workloads keep running. During the drill, two clients each write ten notes per second, and a note announces
each kill. These notes stay in the event log.

Uses the same operator credentials as `holdfast`. Exit codes: 0 pass, 1 violation, 3 skipped because the cluster would
not survive the fault, 64 usage error.";

/// Timeout for writes to recover after a kill.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout for the initial health check, which retries because one late heartbeat can fail it.
const PREFLIGHT_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout for a killed daemon to restart and catch up.
const REJOIN_TIMEOUT: Duration = Duration::from_secs(180);
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// A light load, because the cluster has other users.
const LOAD: Load = Load {
    writers: 2,
    pause: Duration::from_millis(100),
    quotas: false,
};

/// Arguments of `live`.
#[derive(Debug, Args)]
#[command(after_help = HELP)]
pub struct LiveArgs {
    /// Fault to inject.
    #[arg(long, value_enum)]
    profile: LiveProfile,
    /// Maximum voters down at once, including the target and any already down.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..=3))]
    blast_radius: u8,
    /// Number of faults to inject.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..))]
    runs: u64,
    /// Print the planned actions without running them.
    #[arg(long)]
    dry_run: bool,
    /// Print only the final JSON line.
    #[arg(long)]
    json: bool,
}

/// The faults that can be injected into a live cluster.
#[derive(Debug, Clone, Copy, ValueEnum)]
enum LiveProfile {
    /// Kill the leader's daemon.
    LeaderKill,
}

enum DrillResult {
    /// Nothing was killed, because this was a dry run or the drill was unsafe.
    Skipped(Verdict),
    Completed(Box<Outcome>),
}

/// Runs the drill and prints its outcome.
///
/// # Errors
/// When credentials are missing, or the cluster is unreachable or rejects a request.
pub fn live(args: LiveArgs) -> Result<Verdict, Box<dyn Error>> {
    let LiveProfile::LeaderKill = args.profile;
    let env = |name: &str| std::env::var(name).ok();
    let connector = Connector::new(Credentials::find(
        &Credentials::path(&env)?,
        &Overrides::from_env(&env),
    )?);
    Ok(match until_stopped(|stop| drill(&connector, &args, stop))? {
        Some(DrillResult::Completed(outcome)) => print_summary(&outcome),
        Some(DrillResult::Skipped(verdict)) => verdict,
        None => Verdict::Void,
    })
}

async fn drill(
    connector: &Connector,
    args: &LiveArgs,
    stop: watch::Receiver<bool>,
) -> Result<DrillResult, ConnectError> {
    let endpoints = connector.endpoints().await?;
    if let Some(endpoint) = endpoints.first() {
        // Fail early without an operator token: listing tokens needs the same role as killing a daemon.
        endpoint.client.get::<TokenList>("/v1/tokens").await?;
    }
    let leader = match wait_until_safe(PREFLIGHT_TIMEOUT, &endpoints, args.blast_radius, &stop).await {
        Ok(leader) => leader,
        Err(reason) => return Ok(skip(&reason, args.json)),
    };
    if args.dry_run {
        print_dry_run(&endpoints, leader, args.json);
        return Ok(DrillResult::Skipped(Verdict::Pass));
    }
    let after = endpoints[leader.place]
        .client
        .get::<ClusterView>("/v1/cluster")
        .await?
        .body
        .cursor;
    let clients = Clients::start(connector, &endpoints, after, LOAD)?;
    let mut checkers = Checkers::of(vec![
        Box::new(acknowledged::Acknowledgements::default()),
        Box::new(stream::Streams::default()),
        Box::new(attempts::Attempts::default()),
    ]);
    let (mut recoveries, mut next) = (Vec::new(), Some(leader));
    while let Some(leader) = next.take() {
        let label = &endpoints[leader.place].label;
        // A timeout is ignored here: too few acknowledged writes make the final verdict void.
        let notes = usize::try_from(ACKNOWLEDGED_MIN).unwrap_or(usize::MAX) * (recoveries.len() + 1);
        clients.acknowledged(notes, RECOVERY_TIMEOUT).await;
        match kill_leader(&endpoints[leader.place], leader.term, &clients).await? {
            Some(recovery) => {
                if !args.json {
                    let seconds = recovery.first_ns as f64 / 1e9;
                    println!(
                        "{label} was killed in term {}; writes recovered after {seconds:.2} s",
                        leader.term
                    );
                }
                recoveries.push(recovery);
            }
            None => checkers.violate(
                "heals",
                format!("writes did not recover within {RECOVERY_TIMEOUT:?} of killing {label}"),
            ),
        }
        if !args.json {
            println!("waiting up to {REJOIN_TIMEOUT:?} for {label} to restart and catch up");
        }
        match wait_until_safe(REJOIN_TIMEOUT, &endpoints, args.blast_radius, &stop).await {
            Ok(leader) => {
                let should_continue =
                    recoveries.len() as u64 != args.runs && checkers.violations().is_empty() && !*stop.borrow();
                next = should_continue.then_some(leader);
            }
            Err(reason) => checkers.violate("heals", format!("{label} did not restart or catch up: {reason}")),
        }
    }
    let counts = verify_history(&endpoints, clients, after, &mut checkers).await;
    checkers.finish();
    let outcome = Outcome::new(
        Profile::LeaderKill,
        recoveries.len() as u64,
        &recoveries,
        counts,
        &checkers,
    );
    Ok(DrillResult::Completed(Box::new(outcome)))
}

fn skip(reason: &str, json: bool) -> DrillResult {
    eprintln!("drill skipped: {reason}");
    if json {
        println!("{}", json!({ "spared": reason }));
    }
    DrillResult::Skipped(Verdict::Void)
}

/// Returns the leader if every voter allows drills and the cluster would survive its loss.
async fn check_safe(endpoints: &[Endpoint], radius: u8) -> Result<Leader, String> {
    let voters = poll_voters(endpoints).await;
    let leader = expendable_leader(&voters, radius.into())?;
    // Any voter may become the next leader, so all of them must allow drills.
    let forbids_drills = |voter: &&Voter| voter.view.as_ref().is_some_and(|view| !view.drills);
    match voters.iter().find(forbids_drills) {
        None => Ok(leader),
        Some(voter) => Err(format!(
            "{} does not allow drills: start it with --drills, or set `drills = true` under [node] in its configuration",
            voter.label
        )),
    }
}

/// Polls until a kill would be safe, which also shows that the cluster has recovered from the previous one. After a
/// stop request, it checks only once more.
async fn wait_until_safe(
    timeout: Duration,
    endpoints: &[Endpoint],
    radius: u8,
    stop: &watch::Receiver<bool>,
) -> Result<Leader, String> {
    let until_ns = OsClock.boot_ns() + u64::try_from(timeout.as_nanos()).unwrap_or(u64::MAX);
    loop {
        match check_safe(endpoints, radius).await {
            Err(_) if OsClock.boot_ns() < until_ns && !*stop.borrow() => tokio::time::sleep(POLL_INTERVAL).await,
            result => return result,
        }
    }
}

/// Announces the kill in the event log, requests it, and waits for writes to recover.
async fn kill_leader(endpoint: &Endpoint, term: u64, clients: &Clients) -> Result<Option<RecoveryTime>, ClientError> {
    let note = NoteOrder {
        subject: "drill".parse().expect("valid name"),
        text: format!(
            "killing the daemon of {}, the leader in term {term}, for a drill",
            endpoint.label
        ),
    };
    endpoint
        .client
        .command::<Applied>(Method::POST, "/v1/notes", &note)
        .await?;
    let drill = endpoint
        .client
        .query::<Drill>("/v1/drills/leader-kill", &DrillOrder { term })
        .await?
        .body;
    let killed_ns = OsClock.boot_ns() + drill.in_ms * 1_000_000;
    Ok(clients.wait_for_recovery(killed_ns, RECOVERY_TIMEOUT).await)
}

fn print_dry_run(endpoints: &[Endpoint], leader: Leader, json: bool) {
    let label = &endpoints[leader.place].label;
    let others = endpoints
        .iter()
        .map(|endpoint| endpoint.label.as_str())
        .filter(|other| other != label);
    let others: Vec<&str> = others.collect();
    if json {
        println!(
            "{}",
            json!({ "would_kill": label, "term": leader.term, "left": others })
        );
        return;
    }
    println!(
        "would kill the daemon of {label}, the leader in term {}; {} would keep serving, and a service manager must restart the daemon",
        leader.term,
        others.join(" and ")
    );
}
