//! The `holdfast-chaos real` subcommand: arguments, interrupt handling and output.

use std::error::Error;
use std::future::Future;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;

use holdfast_base::interrupt::Interrupts;
use tokio::sync::watch;

use super::outcome::Outcome;
use super::profile::Profile;
use super::{Options, run};
use crate::report::Verdict;

const HELP: &str = "\
Runs three nodes in separate network namespaces; power-loss and disk-error also give each a loop-mounted disk (requires
mkfs.ext4). Clients write, read and subscribe while workloads record when they run. Their histories are then checked
against every node's event log. Everything is cleaned up, even after Ctrl-C, which still checks the partial history.

The nodes share one kernel, so per-node clock jumps and delayed, duplicated or reordered packets are not covered.
Use `run` to simulate those.

The last line is JSON: {\"double_runs\":0,\"failover_s\":{\"p50\":…,\"p99\":…,\"max\":…},\"violations\":0,…}.";

/// Arguments of `real`.
#[derive(Debug, clap::Args)]
#[command(after_help = HELP)]
pub struct RealArgs {
    /// Fault to inject.
    #[arg(long, value_enum)]
    profile: Profile,
    /// Number of faults to inject.
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..))]
    runs: u64,
    /// Nodes of the zone-loss profile [default: 30].
    #[arg(long, value_parser = clap::value_parser!(u16).range(3..=1_000))]
    nodes: Option<u16>,
    /// Random seed for fault targets and durations.
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Save node logs to this directory on failure.
    #[arg(long, value_name = "DIRECTORY")]
    keep: Option<PathBuf>,
    /// Print only the final JSON line.
    #[arg(long)]
    json: bool,
}

/// Runs the selected profile and prints its outcome.
///
/// # Errors
/// When the arguments conflict, a prerequisite is missing, or the test cluster cannot be set up.
pub fn real(args: RealArgs) -> Result<Verdict, Box<dyn Error>> {
    let work = std::env::current_exe()?;
    let program = work.with_file_name("holdfast");
    if !program.exists() {
        let profile = if cfg!(debug_assertions) { "" } else { " --release" };
        let hint = format!("build it first (`cargo build{profile} --bin holdfast`)");
        return Err(format!(
            "`holdfast` not found next to this binary, at {}: {hint}",
            program.display()
        )
        .into());
    }
    let options = Options {
        program,
        work,
        profile: args.profile,
        runs: args.runs,
        seed: args.seed,
        keep: args.keep,
    };
    let json = args.json;
    let progress = move |line: String| {
        if !json {
            println!("{line}");
        }
    };
    let outcome = match (options.profile, args.nodes) {
        (Profile::ZoneLoss, nodes) => {
            until_stopped(|stop| super::zone::run(&options, nodes.unwrap_or(30), stop, progress))?
        }
        (_, None) => until_stopped(|stop| run(&options, stop, progress))?,
        (_, Some(_)) => return Err("--nodes applies only to --profile zone-loss".into()),
    };
    Ok(outcome.map_or(Verdict::Void, |outcome| print_summary(&outcome)))
}

/// Runs `work` on a new runtime. The first Ctrl-C requests a graceful stop. The second drops the future, which still
/// cleans up, and returns `None`.
///
/// # Errors
/// Those of `work`.
pub(crate) fn until_stopped<T, E, F>(work: impl FnOnce(watch::Receiver<bool>) -> F) -> Result<Option<T>, Box<dyn Error>>
where
    F: Future<Output = Result<T, E>>,
    E: Error + 'static,
{
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build()?;
    runtime.block_on(async {
        let mut interrupts = Interrupts::listen();
        let (stop, stopping) = watch::channel(false);
        let mut work = Box::pin(work(stopping));
        loop {
            tokio::select! {
                done = &mut work => return Ok(done.map(Some)?),
                _ = interrupts.next() => {}
            }
            if stop.send_replace(true) {
                eprintln!("interrupted; cleaning up");
                return Ok(None);
            }
            eprintln!("stopping: healing faults and checking the history; interrupt again to exit immediately");
        }
    })
}

/// Returns a flag that the first interrupt sets, so that the caller can finish its current run and report. A second
/// interrupt exits the process.
pub fn interrupt_flag() -> Result<Arc<AtomicBool>, std::io::Error> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let interrupted = Arc::new(AtomicBool::new(false));
    let flag = interrupted.clone();
    std::thread::spawn(move || {
        runtime.block_on(async {
            let mut interrupts = Interrupts::listen();
            interrupts.next().await;
            flag.store(true, SeqCst);
            eprintln!("stopping after the current run; interrupt again to exit immediately");
            std::process::exit(interrupts.next().await.into());
        });
    });
    Ok(interrupted)
}

/// Prints violations and undecided checks to stderr, then the JSON summary to stdout.
pub(crate) fn print_summary(outcome: &Outcome) -> Verdict {
    for violation in &outcome.broken {
        eprintln!("violation: {violation}");
    }
    for undecided in &outcome.open {
        eprintln!("undecided: {undecided}");
    }
    let verdict = outcome.verdict();
    if verdict == Verdict::Void {
        eprintln!("void: too little happened to prove anything");
    }
    println!("{}", serde_json::to_string(outcome).expect("plain data serialises"));
    verdict
}

released_names!(real::command);
