//! The `holdfast-chaos` binary, which `holdfast chaos …` runs: seeded simulations and fault injection.
//!
//! Exit codes: 0 pass, 1 violation, 2 undecided, 3 void (too little happened to prove anything), 64 usage error. The
//! last line of `run` starts with `trace` and a 16-digit hash, and a failure prints the command that replays it.

mod case_file;

use std::error::Error;
use std::fs::File;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::atomic::Ordering::SeqCst;

use clap::error::ErrorKind;
use clap::{Parser, Subcommand, ValueEnum as _};
use holdfast_base::duration;
use holdfast_base::env::{Clock as _, OsClock};
use holdfast_chaos::case::{Case, is_valid_replica_count};
use holdfast_chaos::fault::Plan;
use holdfast_chaos::hunt::{MutantSummary, hunt};
use holdfast_chaos::live::{self, LiveArgs};
use holdfast_chaos::mutant::Mutant;
use holdfast_chaos::real::command::{self, RealArgs};
use holdfast_chaos::real::heartbeat;
use holdfast_chaos::renewals::{self, Outcome};
use holdfast_chaos::report::{Report, Verdict};
use holdfast_chaos::sweep::{self, Sweep};
use holdfast_chaos::world::{self, Options};
use holdfast_chaos::{logging, streams};
use holdfast_proto::time::Span;
use rustix::time::{ClockId, clock_gettime};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// `EX_USAGE` from sysexits.
const USAGE: u8 = 64;
/// Exit code when stdout cannot be written, the same as in `holdfast`.
const IO_ERROR: i32 = 74;
/// Maximum coverage gaps to print, since a short sweep has many. The JSON output is complete.
const GAPS_PRINTED_MAX: usize = 10;

/// Run deterministic cluster simulations with fault injection.
#[derive(Debug, Parser)]
#[command(name = "holdfast-chaos", version)]
struct Arguments {
    /// Log filter for simulated components, in `RUST_LOG` syntax: `openraft=debug,holdfast=info`.
    #[arg(long, global = true, value_name = "FILTER")]
    log: Option<String>,
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Debug, Subcommand)]
enum Verb {
    /// Run one seed.
    Run {
        /// Random seed.
        #[arg(long)]
        seed: u64,
        /// JSON fault plan to use instead of the seed's, as printed by `replay` after `plan:`.
        #[arg(long, value_name = "FILE")]
        plan: Option<PathBuf>,
        /// Write all trace and log events to this file.
        #[arg(long, value_name = "FILE")]
        dump: Option<PathBuf>,
        /// Save the run to this file as a case for `replay` and `shrink`.
        #[arg(long, value_name = "FILE")]
        keep: Option<PathBuf>,
        #[command(flatten)]
        world: World,
    },
    /// Replay a saved case.
    Replay {
        /// Case file from `run --keep`, `sweep --keep` or `shrink`.
        file: PathBuf,
        /// Print the 200 events up to this one (numbered from 1).
        #[arg(long, value_name = "EVENT", value_parser = clap::value_parser!(u64).range(1..))]
        until: Option<u64>,
        /// Write all trace and log events to this file.
        #[arg(long, value_name = "FILE")]
        dump: Option<PathBuf>,
    },
    /// Minimize a failing case: fewer faults, clients, seconds and replicas.
    Shrink {
        /// Case file from `run --keep` or `sweep --keep`.
        file: PathBuf,
        /// Output file [default: FILE with `.min` before its extension].
        #[arg(long, value_name = "FILE")]
        out: Option<PathBuf>,
        /// Maximum number of runs.
        #[arg(long, default_value_t = 300, value_parser = clap::value_parser!(u64).range(1..))]
        runs: u64,
    },
    /// Replay a case and write a timeline report in HTML, Markdown or JSON.
    Report {
        /// Case file from `run --keep`, `sweep --keep` or `shrink`.
        file: PathBuf,
        /// Output file; the extension selects the format: html, md or json.
        #[arg(long, value_name = "FILE")]
        out: PathBuf,
    },
    /// Run many seeds.
    Sweep {
        /// First seed.
        #[arg(long)]
        from: u64,
        /// Number of seeds.
        #[arg(long, value_parser = clap::value_parser!(u64).range(1..))]
        count: u64,
        /// Seeds to run in parallel.
        #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=1_024))]
        jobs: u16,
        /// Stop starting new seeds after this duration, such as 8h.
        #[arg(long, value_parser = duration::parse)]
        budget: Option<Span>,
        /// Save runs that do not pass to this directory as cases for `replay` and `shrink`.
        #[arg(long, value_name = "DIRECTORY")]
        keep: Option<PathBuf>,
        /// Write each seed and its trace to this file, one per line, to check determinism across processes.
        #[arg(long, value_name = "FILE")]
        traces: Option<PathBuf>,
        /// Print a final JSON summary line.
        #[arg(long)]
        json: bool,
        #[command(flatten)]
        world: World,
    },
    /// Inject bugs one at a time and report which seeds detect them.
    Mutants {
        /// Maximum seeds per bug.
        #[arg(long, default_value_t = 50, value_parser = clap::value_parser!(u64).range(1..))]
        seeds: u64,
        /// Inject only these bugs (comma-separated).
        #[arg(long, value_enum, value_delimiter = ',')]
        only: Vec<Mutant>,
        /// Print a final JSON summary line.
        #[arg(long)]
        json: bool,
    },
    /// Check that subscribers see no gaps or duplicates across leader failures and log compactions.
    Streams {
        /// Number of subscribers.
        #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u64).range(1..=10_000))]
        subscribers: u64,
        /// Number of events.
        #[arg(long, default_value_t = 1_000_000, value_parser = clap::value_parser!(u64).range(1..=1_000_000_000))]
        events: u64,
        /// Number of leader kills.
        #[arg(long, default_value_t = 100)]
        changes: u64,
        /// Number of log compactions.
        #[arg(long, default_value_t = 20)]
        compactions: u64,
        /// Print one line of JSON.
        #[arg(long)]
        json: bool,
    },
    /// Check that leader changes do not disrupt healthy nodes' lease renewals.
    Renewals {
        /// Random seed.
        #[arg(long, default_value_t = 1)]
        seed: u64,
        /// Number of healthy nodes.
        #[arg(long, default_value_t = 1_000, value_parser = clap::value_parser!(u64).range(1..=100_000))]
        nodes: u64,
        /// Number of leader kills.
        #[arg(long, default_value_t = 5)]
        changes: u64,
        /// Print one line of JSON.
        #[arg(long)]
        json: bool,
    },
    /// Inject faults into real local nodes under client load. Requires root, `ip`, `nft` and `nsenter`.
    Real(RealArgs),
    /// Kill the leader of a running cluster that allows drills, and measure the client impact.
    Live(LiveArgs),
    /// Heartbeat workload used by `real`.
    #[command(hide = true)]
    Beat {
        /// Directory for heartbeat records.
        folder: PathBuf,
    },
}

#[derive(Debug, clap::Args)]
struct World {
    /// Number of voting replicas: 3, 5, 7 or 9.
    #[arg(long, default_value_t = 3, value_parser = replicas)]
    nodes: u8,
    /// Seconds of fault injection before healing.
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..=86_400))]
    secs: u64,
    /// Inject a bug to check that it is detected.
    #[arg(long, value_enum)]
    mutant: Option<Mutant>,
}

/// Parses `--nodes`.
fn replicas(text: &str) -> Result<u8, String> {
    let number = text.parse().ok();
    number
        .filter(|number| is_valid_replica_count(*number))
        .ok_or_else(|| "expected 3, 5, 7 or 9 voters".to_owned())
}

impl World {
    fn options(&self, plan: Option<Plan>, complete_trace: bool) -> Options {
        let Self { nodes, secs, mutant } = *self;
        let (replicas, span_ms) = (nodes, secs * 1_000);
        Options {
            replicas,
            span_ms,
            // Unless a plan is given, add any lossy crash or leader change without which the run would be void.
            make_up: plan.is_none(),
            plan,
            mutant,
            complete_trace,
            ..Options::default()
        }
    }
}

/// Turns `println!` panics into an exit code. A broken pipe, as under `head`, prints nothing. Other errors, such as a
/// full disk, are reported.
fn exit_on_stdout_error() {
    let default_hook = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        let text = panic.payload_as_str().unwrap_or_default();
        if text.starts_with("failed printing to stdout") {
            if !text.contains("Broken pipe") {
                eprintln!("error: {text}");
            }
            std::process::exit(IO_ERROR);
        }
        default_hook(panic);
    }));
}

fn main() -> ExitCode {
    exit_on_stdout_error();
    let arguments = match Arguments::try_parse() {
        Ok(arguments) => arguments,
        Err(error) => {
            // clap returns `--help` and `--version` as errors.
            let is_help = matches!(error.kind(), ErrorKind::DisplayHelp | ErrorKind::DisplayVersion);
            let _ = error.print();
            return ExitCode::from(if is_help { 0 } else { USAGE });
        }
    };
    let logging_result = arguments.log.as_deref().map_or(Ok(()), logging::init);
    match logging_result
        .map_err(Into::into)
        .and_then(|()| dispatch(arguments.verb))
    {
        Ok(verdict) => ExitCode::from(verdict.exit_code()),
        Err(error) => {
            eprint!("error: {error}");
            let mut cause = error.source();
            while let Some(error) = cause {
                eprint!(": {error}");
                cause = error.source();
            }
            eprintln!();
            ExitCode::from(USAGE)
        }
    }
}

fn dispatch(verb: Verb) -> Result<Verdict, Box<dyn Error>> {
    match verb {
        Verb::Run {
            seed,
            plan,
            dump,
            keep,
            world,
        } => run_once(seed, &world, plan, dump.as_deref(), keep.as_deref()),
        Verb::Replay { file, until, dump } => case_file::replay(&file, until, dump.as_deref()),
        Verb::Report { file, out } => case_file::write_report(&file, &out),
        Verb::Shrink { file, out, runs } => {
            let out = out.unwrap_or_else(|| file.with_extension("min.json"));
            case_file::shrink(&file, &out, runs)
        }
        Verb::Sweep {
            from,
            count,
            jobs,
            budget,
            keep,
            traces,
            json,
            world,
        } => {
            prepare(from, count, keep.as_deref())?;
            let until_ms = budget.map(|Span(ms)| OsClock.boot_ms().saturating_add(ms));
            let stopped = command::interrupt_flag()?;
            let should_stop = || stopped.load(SeqCst) || until_ms.is_some_and(|until_ms| OsClock.boot_ms() >= until_ms);
            let options = world.options(None, false);
            let traces = traces.as_deref().map(create).transpose()?;
            let record = |report: &Report| {
                report_failure(report, &options, keep.as_deref(), json);
                if let Some(mut file) = traces.as_ref() {
                    // A write error shows up as missing lines.
                    let _ = writeln!(file, "{} {:016x}", report.seed, report.trace);
                }
            };
            let run_seed = |seed| world::run(seed, &options);
            let sweep = timed(|| sweep::run(from, count, jobs.into(), should_stop, run_seed, record));
            print_summary(&sweep, json);
            Ok(sweep.verdict())
        }
        Verb::Mutants { seeds, only, json } => mutants(seeds, only, json),
        Verb::Streams {
            subscribers,
            events,
            changes: leader_changes,
            compactions,
            json,
        } => {
            let options = streams::Options {
                subscribers,
                events,
                leader_changes,
                compactions,
            };
            Ok(read_streams(options, json)?)
        }
        Verb::Renewals {
            seed,
            nodes,
            changes,
            json,
        } => Ok(renewals(seed, nodes, changes, json)),
        Verb::Real(args) => command::real(args),
        Verb::Live(args) => live::live(args),
        Verb::Beat { folder } => match heartbeat::beat(&folder)? {},
    }
}

/// Runs a sweep and records the CPU time that it used.
fn timed(run: impl FnOnce() -> Sweep) -> Sweep {
    let began_ms = cpu_ms();
    let mut sweep = run();
    sweep.spent(cpu_ms() - began_ms);
    sweep
}

/// Validates the seed range and creates the directory for `--keep`.
fn prepare(from: u64, count: u64, keep: Option<&Path>) -> Result<(), String> {
    from.checked_add(count)
        .ok_or("--from plus --count overflows the seed range")?;
    let Some(dir) = keep else { return Ok(()) };
    std::fs::create_dir_all(dir).map_err(|error| format!("create {}: {error}", dir.display()))
}

/// Runs one simulation, with the seed's fault plan or one from a file.
fn run_once(
    seed: u64,
    world: &World,
    plan: Option<PathBuf>,
    dump: Option<&Path>,
    keep: Option<&Path>,
) -> Result<Verdict, Box<dyn Error>> {
    let plan = plan.map(|file| read_plan(&file, world.nodes)).transpose()?;
    let options = world.options(plan, dump.is_some());
    let mut report = world::run_with_diagnostics(seed, &options);
    if let Some(file) = keep {
        Case::of(&report, &options).write(file)?;
        report.replay = format!("holdfast-chaos replay {}", file.display());
    }
    case_file::finish(&report, dump)
}

fn read_plan(file: &Path, replicas: u8) -> Result<Plan, String> {
    let name = file.display();
    let text = std::fs::read_to_string(file).map_err(|error| format!("read the plan {name}: {error}"))?;
    let plan: Plan = serde_json::from_str(&text).map_err(|error| format!("cannot parse the plan {name}: {error}"))?;
    plan.check()
        .map_err(|error| format!("the plan {name} is invalid for any cluster: {error}"))?;
    if plan.replicas > replicas {
        return Err(format!(
            "the plan {name} is for {} replicas; run it with --nodes {0}",
            plan.replicas
        ));
    }
    Ok(plan)
}

/// Prints and saves a sweep's run unless it passed.
fn report_failure(report: &Report, options: &Options, keep: Option<&Path>, json: bool) {
    if report.verdict() == Verdict::Pass {
        return;
    }
    let mut replay = report.replay.clone();
    if let Some(dir) = keep {
        let file = dir.join(format!("seed-{}.json", report.seed));
        match Case::of(report, options).write(&file) {
            Ok(()) => replay = format!("holdfast-chaos replay {}", file.display()),
            Err(error) => eprintln!("error: {error}"),
        }
    }
    if !json {
        println!("{report}");
        let first = report.violations.first().map(ToString::to_string);
        let why = first.or_else(|| report.counts.void_reason()).unwrap_or_default();
        println!("  {why}\n  replay: {replay}");
    }
}

fn create(path: &Path) -> Result<File, String> {
    File::create(path).map_err(|error| format!("create {}: {error}", path.display()))
}

fn print_summary(sweep: &Sweep, json: bool) {
    if json {
        println!("{}", serde_json::to_string(sweep).expect("plain data serialises"));
        return;
    }
    let Sweep {
        asked: requested,
        seeds,
        violations,
        void,
        undecided,
        commands,
        simulated_per_cpu,
        pairs,
        pairs_met,
        ..
    } = sweep;
    if seeds < requested {
        println!("ran {seeds} of {requested} seeds: out of time or interrupted");
    }
    println!("{seeds} seeds: {violations} violations, {void} void, {undecided} undecided, {commands} commands");
    println!("{simulated_per_cpu:.1} simulated seconds per CPU second");
    println!("covered {pairs_met} of {pairs} pairs of fault kind and situation; missing:");
    let missing = sweep.coverage.missing();
    for (fault, situation) in missing.iter().take(GAPS_PRINTED_MAX) {
        println!("  {fault:?} while {situation:?}");
    }
    if missing.len() > GAPS_PRINTED_MAX {
        println!("  and {} more", missing.len() - GAPS_PRINTED_MAX);
    }
}

/// CPU time of this process, summed over its threads.
fn cpu_ms() -> u64 {
    let cpu_time = clock_gettime(ClockId::ProcessCPUTime);
    u64::try_from(cpu_time.tv_sec * 1_000 + cpu_time.tv_nsec / 1_000_000).unwrap_or(0)
}

fn mutants(seeds: u64, only: Vec<Mutant>, json: bool) -> Result<Verdict, Box<dyn Error>> {
    let all = if only.is_empty() {
        Mutant::value_variants().to_vec()
    } else {
        only
    };
    let requested = all.len();
    let stopped = command::interrupt_flag()?;
    // Injected bugs make replicas panic. The checkers report that, so suppress the panic messages.
    std::panic::set_hook(Box::new(|_| ()));
    let hunt = |mutant| {
        let result = hunt(mutant, seeds, &|| stopped.load(SeqCst))?;
        if !json {
            let name = mutant
                .to_possible_value()
                .map_or_else(String::new, |value| value.get_name().to_owned());
            match (&result.seeds, &result.checker) {
                (Some(seed), Some(checker)) => println!("{name:<24} caught by {checker} in seed {seed}"),
                _ => println!("{name:<24} not caught in {seeds} seeds"),
            }
        }
        Some(result)
    };
    let summary = MutantSummary::of(all.into_iter().map_while(hunt).collect());
    if summary.mutants.len() < requested {
        eprintln!(
            "interrupted after testing {} of {requested} bugs",
            summary.mutants.len()
        );
    }
    if json {
        println!("{}", serde_json::to_string(&summary).expect("plain data serialises"));
    } else {
        let MutantSummary { caught, missed, .. } = summary;
        println!("{caught} caught, {missed} missed");
    }
    Ok(match summary {
        MutantSummary { missed: 1.., .. } => Verdict::Violation,
        MutantSummary { caught: 0, .. } => Verdict::Void,
        _ => Verdict::Pass,
    })
}

fn read_streams(options: streams::Options, json: bool) -> Result<Verdict, streams::StressError> {
    let outcome = streams::run(options)?;
    if json {
        println!("{}", serde_json::to_string(&outcome).expect("plain data serialises"));
    } else {
        for violation in &outcome.violations {
            println!("violation: {violation}");
        }
        println!(
            "{} subscribers, {} events each, {} leaders killed, {} compactions, {} streams: {} violations in {:.0} s",
            options.subscribers,
            outcome.events,
            outcome.leader_changes,
            outcome.compactions,
            outcome.connections,
            outcome.violations.len(),
            outcome.seconds
        );
    }
    let enough = outcome.leader_changes >= options.leader_changes && outcome.compactions >= options.compactions;
    Ok(match (outcome.violations.is_empty(), enough) {
        (false, _) => Verdict::Violation,
        (true, false) => Verdict::Void,
        (true, true) => Verdict::Pass,
    })
}

fn renewals(seed: u64, nodes: u64, changes: u64, json: bool) -> Verdict {
    let outcome = renewals::run(seed, nodes, changes);
    if json {
        println!("{}", serde_json::to_string(&outcome).expect("plain data serialises"));
    } else {
        let Outcome {
            leader_changes,
            frozen,
            moved,
            unreachable,
            renewals,
            margin_ms_min,
            trace,
            ..
        } = &outcome;
        println!(
            "{nodes} healthy nodes through {leader_changes} leader changes: {moved} leases moved, {frozen} frozen, \
             {unreachable} unreachable; {renewals} renewals, at least {margin_ms_min} ms left on any of them"
        );
        println!("trace {trace} seed {seed}");
    }
    if outcome.moved + outcome.frozen + outcome.unreachable > 0 {
        Verdict::Violation
    } else if outcome.leader_changes < changes {
        Verdict::Void
    } else {
        Verdict::Pass
    }
}
