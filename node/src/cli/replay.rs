//! `holdfast replay`: replays a request trace on a list of nodes, using either the placement algorithm alone or a
//! temporary cluster.

use holdfast_tools::demo::interruptible;
pub(super) use holdfast_tools::replay::MixKnowledge;
use holdfast_tools::replay::arrival::{Order, orders, repeated};
use holdfast_tools::replay::chart::{Line, draw};
pub(super) use holdfast_tools::replay::policy::PolicyName;
use holdfast_tools::replay::sharing::{self, Sharing, SharingReport};
use holdfast_tools::replay::{Outcome, churn, run, through_cluster};
use holdfast_tools::table::TableError;
use holdfast_tools::trace::{Inventory, Trace};
use serde_json::json;

use super::daemon::DaemonError;
use super::error::{CliError, code};
pub use super::node_syntax::ReplayArgs;
use super::render;
use super::terminal::Console;

/// The total demand under `--tenants`, unless `--churn` gives it.
const SHARING_LOAD_PERCENT: u8 = 95;

/// Replays a trace and prints the results.
///
/// # Errors
/// Fails if a file is invalid or cannot be read or written.
pub fn replay(args: ReplayArgs, console: &mut Console<'_>) -> Result<(), CliError> {
    let usage = |error: TableError| match error {
        TableError::Read { path, cause } => CliError::at(&path)(cause),
        wrong => CliError::Usage(format!("holdfast replay: {}", render::plain(&wrong.to_string()))),
    };
    let mut warnings = Vec::new();
    let mut inventory = Inventory::read_with(&args.nodes, &mut warnings).map_err(usage)?;
    let trace = Trace::read_with(&args.pods, &mut inventory, &mut warnings).map_err(usage)?;
    for warning in warnings {
        console.note(&warning);
    }
    for absent in inventory.absent_models() {
        console.note(&format!(
            "warning: no node has {absent}, which {} asks for",
            args.pods.display()
        ));
    }
    if (args.churn.is_some() || args.tenants.is_some()) && trace.lasts_s.iter().all(|lasts| *lasts == 0) {
        let (flag, path) = (args.tenants.map_or("--churn", |_| "--tenants"), args.pods.display());
        let text = format!(
            "holdfast replay: {flag} requires request durations: columns creation_time and \
             deletion_time, in seconds, in {path}"
        );
        return Err(CliError::Usage(render::plain(&text)));
    }
    if let Some(tenants) = args.tenants {
        return compare_sharing(&args, tenants, (&inventory, &trace), console);
    }
    if let Some(load) = args.churn {
        return compare_under_churn(&args, load, &inventory, &trace, console);
    }
    let orders = match &args.order {
        Some(path) => orders(path, args.seed, trace.requests.len()).map_err(usage)?,
        None => vec![repeated(&inventory, &trace, args.seed)],
    };
    let mut runs = Vec::new();
    if args.through_cluster {
        runs = through_cluster(&args, (&inventory, &trace), &orders, console)?;
    }
    for policy in args.policy.iter().filter(|_| !args.through_cluster) {
        let policy_name = render::flag_value(policy);
        for order in &orders {
            let (label, rows, seed) = (format!("{policy_name}, order {}", order.seed), &order.rows, order.seed);
            let mut on_progress = |done, all| console.progress(&label, done, all);
            let outcome = run(&inventory, &trace, rows, *policy, args.mix, seed, &mut on_progress);
            runs.push((policy_name.clone(), order, outcome));
        }
    }
    if let Some(path) = &args.svg {
        let line = |(policy, order, outcome): &(String, &Order, Outcome)| Line {
            name: format!("{policy}, order {}: {:.2} %", order.seed, outcome.allocated_at_100),
            points: outcome.curve.clone(),
        };
        let lines: Vec<Line> = runs.iter().map(line).collect();
        std::fs::write(path, draw("Device allocation against offered load", &lines)).map_err(CliError::at(path))?;
    }
    if !console.json {
        console.print(&table(console.width, &runs))?;
    }
    for violation in runs.iter().flat_map(|(_, _, outcome)| &outcome.found) {
        console.note(violation);
    }
    summaries(&runs, console)
}

/// Replays each arrival order through a new temporary cluster.
fn through_cluster<'a>(
    args: &ReplayArgs,
    (inventory, trace): (&Inventory, &Trace),
    orders: &'a [Order],
    console: &mut Console<'_>,
) -> Result<Vec<(String, &'a Order, Outcome)>, CliError> {
    let program = std::env::current_exe().map_err(CliError::Io)?;
    let runtime = tokio::runtime::Runtime::new().map_err(CliError::Io)?;
    let run = |order: &'a Order| {
        let label = format!("through a cluster, order {}", order.seed);
        let mut on_progress = |done, all| console.progress(&label, done, all);
        let future = through_cluster::run(&program, &args.nodes, (inventory, trace), &order.rows, &mut on_progress);
        let Some(outcome) = runtime.block_on(interruptible(future)) else {
            return Err(CliError::Interrupted {
                told: "interrupted; cleanup complete".to_owned(),
                exit_code: code::INTERRUPTED,
            });
        };
        let outcome = outcome.map_err(|error| DaemonError::failed(&error))?;
        Ok(("cluster".to_owned(), order, outcome))
    };
    orders.iter().map(run).collect()
}

/// Compares policies under churn, where requests both arrive and finish.
fn compare_under_churn(
    args: &ReplayArgs,
    load: u8,
    inventory: &Inventory,
    trace: &Trace,
    console: &mut Console<'_>,
) -> Result<(), CliError> {
    let seed = args.seed.unwrap_or(1);
    let mut rows = Vec::new();
    for (done, policy) in args.policy.iter().enumerate() {
        let policy_name = render::flag_value(policy);
        console.progress(&policy_name, done, args.policy.len());
        let place = policy.make(inventory, trace, args.mix, seed);
        rows.push((policy_name, churn::run(inventory, trace, place, load, seed)));
    }
    console.progress("", 1, 1);
    if !console.json {
        let head = [
            "policy",
            "in use",
            "wait p50",
            "wait p99",
            "longest",
            "starved",
            "moves per 1000",
            "violations",
            "requests",
        ];
        let row = |(policy, report): &(String, churn::ChurnReport)| {
            vec![
                policy.clone(),
                format!("{:.2} %", report.allocated),
                format!("{:.1} s", report.wait_p50_s),
                format!("{:.1} s", report.wait_p99_s),
                format!("{:.0} s", report.wait_max_s),
                report.starved.to_string(),
                format!("{:.2}", report.moved_per_1000),
                report.violations.to_string(),
                report.requests.to_string(),
            ]
        };
        console.print(&render::table(console.width, &head, rows.iter().map(row)))?;
    }
    rows.iter().try_for_each(|(policy, report)| {
        console.print_json(&json!({ "policy": policy, "load": load, "churn": report }))
    })
}

/// Compares fixed quotas, borrowing and a common pool.
fn compare_sharing(
    args: &ReplayArgs,
    tenants: u8,
    (inventory, trace): (&Inventory, &Trace),
    console: &mut Console<'_>,
) -> Result<(), CliError> {
    let (sample, load) = (sharing::sample(inventory), args.churn.unwrap_or(SHARING_LOAD_PERCENT));
    let (nodes, gpus, minutes) = (sample.nodes.len(), sample.milli() / 1_000, sharing::CHECKPOINT_S / 60);
    console.note(&format!(
        "{tenants} tenants on {nodes} of {} nodes, with {gpus} GPUs at {load} % demand; jobs save every {minutes} minutes",
        inventory.nodes.len()
    ));
    let (rules, mut reports) = (
        [Sharing::FixedQuotas, Sharing::Borrowing, Sharing::CommonPool],
        Vec::new(),
    );
    for (done, rule) in rules.into_iter().enumerate() {
        console.progress(&render::variant_name(&rule), done, rules.len());
        let report = sharing::run((&sample, trace), rule, (tenants.into(), load, args.seed.unwrap_or(1)));
        reports.push(report.map_err(|error| CliError::Usage(holdfast_base::error::chain(&error)))?);
    }
    console.progress("", 1, 1);
    if !console.json {
        let head = [
            "sharing",
            "utilization",
            "lost work",
            "preemptions",
            "longest wait within share",
        ];
        let row = |report: &SharingReport| {
            vec![
                render::variant_name(&report.sharing),
                format!("{:.2} %", report.utilization),
                format!("{:.2} %", report.lost_work),
                report.preemptions.to_string(),
                format!("{} s", report.wait_within_share_max_s),
            ]
        };
        console.print(&render::table(console.width, &head, reports.iter().map(row)))?;
    }
    reports.iter().try_for_each(|report| console.print_json(&json!(report)))
}

fn table(width: u16, runs: &[(String, &Order, Outcome)]) -> String {
    let head = [
        "policy",
        "order",
        "at 100 %",
        "at 130 %",
        "unplaced",
        "violations",
        "decisions",
        "per second",
    ];
    let row = |(policy, order, outcome): &(String, &Order, Outcome)| {
        vec![
            policy.clone(),
            order.seed.to_string(),
            format!("{:.2}", outcome.allocated_at_100),
            format!("{:.2}", outcome.allocated_at_130),
            outcome.unplaced.to_string(),
            outcome.violations.to_string(),
            outcome.decisions.to_string(),
            format!("{:.0}", outcome.decisions_per_s),
        ]
    };
    render::table(width, &head, runs.iter().map(row))
}

/// Prints one line of JSON per policy, aggregated over its arrival orders.
fn summaries(runs: &[(String, &Order, Outcome)], console: &mut Console<'_>) -> Result<(), CliError> {
    for runs in runs.chunk_by(|a, b| a.0 == b.0) {
        let outcomes = || runs.iter().map(|run| &run.2);
        let mean = |metric: &dyn Fn(&Outcome) -> f64| outcomes().map(metric).sum::<f64>() / runs.len() as f64;
        let percent = |metric: &dyn Fn(&Outcome) -> f64| (mean(metric) * 10_000.0).round() / 10_000.0;
        console.print_json(&json!({
            "policy": runs[0].0,
            "orders": runs.len(),
            "allocated_at_100": percent(&|outcome| outcome.allocated_at_100),
            "allocated_at_130": percent(&|outcome| outcome.allocated_at_130),
            "unplaced": outcomes().map(|outcome| outcome.unplaced).sum::<u64>(),
            "violations": outcomes().map(|outcome| outcome.violations).sum::<u64>(),
            "decisions_per_s": mean(&|outcome| outcome.decisions_per_s).round(),
        }))?;
    }
    Ok(())
}
