//! A drill on a running cluster: its leader is killed on purpose, while clients write and follow the events.
//!
//! It has an operator's token and no more: the daemon kills itself, where whoever started it allowed that (`--drills`),
//! and whatever runs it starts it again. The one rule: before every kill the cluster is asked whether it survives it.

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
use crate::real::clients::{Back, Clients, Load};
use crate::real::command::{sum_up, until_stopped};
use crate::real::door::{Door, DoorError, Seat, look};
use crate::real::health::{Leader, Voter, expendable_leader};
use crate::real::judge::judge;
use crate::real::outcome::{ACKNOWLEDGED_MIN, Outcome};
use crate::real::profile::Profile;
use crate::report::Verdict;

/// What an operator wants to know before, for `--help`.
const HELP: &str = "\
Every voter must allow drills: start it with --drills, or set `drills = true` under [node] in its configuration. Check with
`holdfast cluster status --address NODE`. The daemon dies as with `kill -9`, and systemd or another service manager must
restart it; workloads keep running. During the drill, two clients each write ten notes per second, and a note announces
each kill. These notes stay in the event log.

Uses the same operator credentials as `holdfast`. Exit codes: 0 pass, 1 violation, 3 skipped because the cluster would
not survive the fault, 64 usage error.";

/// Longest wait for writes to be back.
const BACK_WITHIN: Duration = Duration::from_secs(60);
/// Longest wait for a cluster that is well: one look may meet a late heartbeat.
const SAFE_WITHIN: Duration = Duration::from_secs(3);
/// Longest wait for a killed daemon to be started again and up to date.
const WHOLE_WITHIN: Duration = Duration::from_secs(180);
/// How often the voters are asked meanwhile.
const LOOK_EVERY: Duration = Duration::from_millis(500);
/// What clients ask of a cluster that others use.
const LOAD: Load = Load {
    writers: 2,
    pause: Duration::from_millis(100),
    quotas: false,
};

/// What `live` is given.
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

/// What can befall a live cluster.
#[derive(Debug, Clone, Copy, ValueEnum)]
enum LiveProfile {
    /// Kill the leader's daemon.
    LeaderKill,
}

/// How a drill ended.
enum Ended {
    /// Nothing was to be done, or nothing could be: why.
    Spared(Verdict),
    Struck(Box<Outcome>),
}

/// Runs it, and says how it ended.
///
/// # Errors
/// When the cluster cannot be asked, or refuses.
pub fn live(args: LiveArgs) -> Result<Verdict, Box<dyn Error>> {
    let LiveProfile::LeaderKill = args.profile;
    let env = |name: &str| std::env::var(name).ok();
    let door = Door::new(Credentials::find(
        &Credentials::path(&env)?,
        &Overrides::from_env(&env),
    )?);
    Ok(match until_stopped(|stop| drill(&door, &args, stop))? {
        Some(Ended::Struck(outcome)) => sum_up(&outcome),
        Some(Ended::Spared(verdict)) => verdict,
        None => Verdict::Void,
    })
}

async fn drill(door: &Door, args: &LiveArgs, stop: watch::Receiver<bool>) -> Result<Ended, DoorError> {
    let seats = door.seats().await?;
    if let Some(seat) = seats.first() {
        // Only an operator may see them, and only an operator may have a daemon killed.
        seat.client.get::<TokenList>("/v1/tokens").await?;
    }
    let leader = match safe_within(SAFE_WITHIN, &seats, args.blast_radius, &stop).await {
        Ok(leader) => leader,
        Err(why) => return Ok(spared(&why, args.json)),
    };
    if args.dry_run {
        announce(&seats, leader, args.json);
        return Ok(Ended::Spared(Verdict::Pass));
    }
    let after = seats[leader.place]
        .client
        .get::<ClusterView>("/v1/cluster")
        .await?
        .body
        .cursor;
    let clients = Clients::start(door, &seats, after, LOAD)?;
    let mut checkers = Checkers::of(vec![
        Box::new(acknowledged::Acknowledged::default()),
        Box::new(stream::Streams::default()),
        Box::new(attempts::Attempts::default()),
    ]);
    let (mut backs, mut next) = (Vec::new(), Some(leader));
    while let Some(leader) = next.take() {
        let label = &seats[leader.place].label;
        // Too few make the run void, which is told at its end.
        let notes = usize::try_from(ACKNOWLEDGED_MIN).unwrap_or(usize::MAX) * (backs.len() + 1);
        clients.acknowledged(notes, BACK_WITHIN).await;
        match strike(&seats[leader.place], leader.term, &clients).await? {
            Some(back) => {
                if !args.json {
                    let seconds = back.first_ns as f64 / 1e9;
                    println!(
                        "{label} was killed in term {}; writes back after {seconds:.2} s",
                        leader.term
                    );
                }
                backs.push(back);
            }
            None => checkers.violate(
                "heals",
                format!("writes are not back {BACK_WITHIN:?} after {label} was killed"),
            ),
        }
        if !args.json {
            println!("waiting until {label} is started again and up to date, {WHOLE_WITHIN:?} at most");
        }
        match safe_within(WHOLE_WITHIN, &seats, args.blast_radius, &stop).await {
            Ok(leader) => {
                let goes_on = backs.len() as u64 != args.runs && checkers.violations().is_empty() && !*stop.borrow();
                next = goes_on.then_some(leader);
            }
            Err(why) => checkers.violate(
                "heals",
                format!("{label} was not started again, or does not catch up: {why}"),
            ),
        }
    }
    let counts = judge(&seats, clients, after, &mut checkers).await;
    checkers.finish();
    let outcome = Outcome::new(Profile::LeaderKill, backs.len() as u64, &backs, counts, &checkers);
    Ok(Ended::Struck(Box::new(outcome)))
}

fn spared(why: &str, json: bool) -> Ended {
    eprintln!("nothing was done: {why}");
    if json {
        println!("{}", json!({ "spared": why }));
    }
    Ended::Spared(Verdict::Void)
}

/// The leader, when every voter allows drills and the cluster survives one.
async fn safe(seats: &[Seat], radius: u8) -> Result<Leader, String> {
    let voters = look(seats).await;
    let leader = expendable_leader(&voters, radius.into())?;
    // Leadership moves: whoever has it next must allow it too.
    let refuses = |voter: &&Voter| voter.view.as_ref().is_some_and(|view| !view.drills);
    match voters.iter().find(refuses) {
        None => Ok(leader),
        Some(voter) => Err(format!(
            "{} allows no drills: start it with --drills, or set `drills = true` under [node] in its configuration",
            voter.label
        )),
    }
}

/// Waits until a kill would be safe; after one, that shows that it is over. Whoever is told to stop looks once more.
async fn safe_within(
    within: Duration,
    seats: &[Seat],
    radius: u8,
    stop: &watch::Receiver<bool>,
) -> Result<Leader, String> {
    let until_ns = OsClock.boot_ns() + u64::try_from(within.as_nanos()).unwrap_or(u64::MAX);
    loop {
        match safe(seats, radius).await {
            Err(_) if OsClock.boot_ns() < until_ns && !*stop.borrow() => tokio::time::sleep(LOOK_EVERY).await,
            ended => return ended,
        }
    }
}

/// Announces the kill in the log, has it done, and waits for writes.
async fn strike(seat: &Seat, term: u64, clients: &Clients) -> Result<Option<Back>, ClientError> {
    let note = NoteOrder {
        subject: "drill".parse().expect("it is a name"),
        text: format!(
            "the daemon of {}, which leads in term {term}, is killed on purpose",
            seat.label
        ),
    };
    seat.client.command::<Applied>(Method::POST, "/v1/notes", &note).await?;
    let drill = seat
        .client
        .ask::<Drill>("/v1/drills/leader-kill", &DrillOrder { term })
        .await?
        .body;
    let struck_ns = OsClock.boot_ns() + drill.in_ms * 1_000_000;
    Ok(clients.back(struck_ns, BACK_WITHIN).await)
}

/// Says what would be done.
fn announce(seats: &[Seat], leader: Leader, json: bool) {
    let label = &seats[leader.place].label;
    let others = seats
        .iter()
        .map(|seat| seat.label.as_str())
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
        "would kill the daemon of {label}, which leads in term {}; {} would go on, and whatever runs the daemon must start it again",
        leader.term,
        others.join(" and ")
    );
}
