//! `service simulate`: compares scaling policies on a request trace.

use std::path::{Path, PathBuf};

use clap::Args;
use holdfast_base::duration;
use holdfast_model::table::{Table, TableError};
use holdfast_proto::service::{INSTANCES_MAX, ScalingSignal, ServiceSettings};
use holdfast_proto::time::Span;
use holdfast_proxy::simulate::{self, Model, Outcome, Policy, Request};
use serde::Serialize;

use super::super::error::CliError;
use super::super::render::{duration, table};
use super::super::terminal::Console;
use super::settings::ScalingArgs;

/// Bounds the time that a simulation takes.
const SPAN_US_MAX: u64 = 31 * 86_400 * 1_000_000;
const TOKENS_MAX: u64 = 10_000_000;
const INSTANCES_DEFAULT_MAX: u32 = 8;

const HELP: &str = "\
TRACE is a CSV file with the columns `timestamp` (a date and time, or seconds), `input_tokens` and `output_tokens`; the Azure LLM \
inference and BurstGPT traces can be used as they are. --instances defaults to 1-8 here, and --latency-goal to --ttft. \
Instances are modelled as continuous-batching engines, \
so set --prefill-rate and --step from your own measurements.";

/// The trace, the instances' speed and the objective.
#[derive(Debug, Args)]
#[command(after_help = HELP)]
pub struct SimulateArgs {
    /// Request trace.
    trace: PathBuf,
    /// Time from an instance's launch until it is ready.
    #[arg(long, value_name = "DURATION", value_parser = duration::parse, default_value = "2m")]
    cold_start: Span,
    /// Prompt tokens that one instance processes per second.
    #[arg(long, value_name = "N", default_value_t = 20_000, value_parser = clap::value_parser!(u64).range(10..))]
    prefill_rate: u64,
    /// Time of one decoding step.
    #[arg(long, value_name = "DURATION", value_parser = duration::parse, default_value = "20ms")]
    step: Span,
    /// Objective for the time to the first token.
    #[arg(long, value_name = "DURATION", value_parser = duration::parse, default_value = "2s")]
    ttft: Span,
    /// Objective for the mean time per further token.
    #[arg(long, value_name = "DURATION", value_parser = duration::parse, default_value = "100ms")]
    tpot: Span,
    #[command(flatten)]
    scaling: ScalingArgs,
}

#[derive(Serialize)]
struct Row {
    policy: &'static str,
    /// The HPA's target concurrency, or the fixed size.
    parameter: u32,
    #[serde(flatten)]
    outcome: Outcome,
}

#[derive(Serialize)]
struct Report {
    requests: usize,
    duration_ms: u64,
    /// `None` if the autoscaler scales on concurrency.
    latency_goal_ms: Option<u64>,
    warnings: Vec<String>,
    policies: Vec<Row>,
}

fn time_us(text: &str) -> Option<i64> {
    let text = text.trim();
    let seconds = text.parse::<f64>().ok().filter(|seconds| (0.0..1e11).contains(seconds));
    let civil = || {
        text.replace('/', "-")
            .parse::<jiff::civil::DateTime>()
            .ok()?
            .to_zoned(jiff::tz::TimeZone::UTC)
            .ok()
    };
    let date = || {
        text.parse::<jiff::Timestamp>()
            .ok()
            .or_else(|| Some(civil()?.timestamp()))
    };
    seconds
        .map(|seconds| (seconds * 1e6) as i64)
        .or_else(|| Some(date()?.as_microsecond()))
}

/// Returns the requests, and a warning about the columns that were not used.
fn read(path: &Path) -> Result<(Vec<Request>, Option<String>), TableError> {
    let table = Table::open(path)?;
    let name = |usual, others: &[&'static str]| {
        others
            .iter()
            .copied()
            .find(|other| table.find(other).is_some())
            .unwrap_or(usual)
    };
    let names = [
        name("timestamp", &["time", "arrived_at"]),
        name("input_tokens", &["ContextTokens", "prompt_tokens", "Request tokens"]),
        name(
            "output_tokens",
            &["GeneratedTokens", "completion_tokens", "Response tokens"],
        ),
    ];
    let [time, input, output] = names.map(|name| table.column(name));
    let (time, input, output) = (time?, input?, output?);
    let (mut rows, mut first, mut last) = (Vec::new(), i64::MAX, i64::MIN);
    for row in table.rows() {
        let row = row?;
        let at = time_us(row.text(time))
            .ok_or_else(|| row.error(time, "expected seconds, or a time such as 2027-01-15 18:00:00.5"))?;
        (first, last) = (first.min(at), last.max(at));
        if last.abs_diff(first) > SPAN_US_MAX {
            return Err(row.error(time, "the trace spans more than 31 days; numbers are read as seconds"));
        }
        rows.push((
            at,
            row.number(input, 0..=TOKENS_MAX)?,
            row.number(output, 0..=TOKENS_MAX)?,
        ));
    }
    rows.sort_by_key(|(at, ..)| *at);
    let requests = rows.into_iter().map(|(at, input, output)| Request {
        at_us: at.abs_diff(first),
        input,
        output,
    });
    Ok((requests.collect(), table.ignored(&names)))
}

fn compare(trace: &[Request], model: &Model, settings: &ServiceSettings, goal_ms: Option<u64>) -> Vec<Row> {
    let row = |policy, parameter, kind| Row {
        policy,
        parameter,
        outcome: simulate::simulate(trace, model, settings, kind),
    };
    let target = settings.target_concurrency;
    let (ours, hpa) = (
        Row {
            policy: "holdfast",
            parameter: target,
            outcome: simulate::autoscaled(trace, model, settings, goal_ms),
        },
        row("hpa", target, Policy::Hpa(target)),
    );
    let is_as_good = |row: &Row| row.outcome.slo_percent >= ours.outcome.slo_percent;
    // The baselines are tuned with hindsight: each is the cheapest that does as well as the autoscaler.
    let targets = [1, 2, 3, 4, 6, 8, 12, 16, 24, 32, 64, 128]
        .into_iter()
        .map(|target| row("hpa-tuned", target, Policy::Hpa(target)));
    let tuned = targets
        .filter(is_as_good)
        .min_by_key(|row| row.outcome.instance_seconds);
    let sizes = Vec::from_iter(1..=settings.instances_max);
    let fixed = |size: &u32| row("fixed", *size, Policy::Fixed(*size));
    let fixed = sizes
        .get(sizes.partition_point(|size| !is_as_good(&fixed(size))))
        .map(fixed);
    [ours, hpa].into_iter().chain(tuned).chain(fixed).collect()
}

pub(in super::super) fn simulate(args: &SimulateArgs, console: &mut Console<'_>) -> Result<(), CliError> {
    let mut settings = ServiceSettings {
        instances_max: INSTANCES_DEFAULT_MAX,
        ..ServiceSettings::default()
    };
    args.scaling.apply(&mut settings);
    let goal = args.scaling.latency_goal().unwrap_or(args.ttft);
    let latency_goal_ms = (args.scaling.signal() != Some(ScalingSignal::Concurrency)).then_some(goal.0);
    let spans = [
        goal,
        args.cold_start,
        args.step,
        args.ttft,
        args.tpot,
        Span(settings.queue_timeout_ms),
        Span(settings.scale_down_after_ms),
    ];
    if !(1..=INSTANCES_MAX).contains(&settings.instances_max)
        || spans.iter().any(|span| span.0 > 86_400_000)
        || !(1..=10_000).contains(&args.step.0)
    {
        return Err(CliError::Usage(format!(
            "a simulation takes 1 to {INSTANCES_MAX} instances, a step of 1ms to 10s, and durations up to a day"
        )));
    }
    let (trace, warning) = read(&args.trace).map_err(|error| CliError::Usage(holdfast_base::error::chain(&error)))?;
    warning.iter().for_each(|warning| console.note(warning));
    let last = trace
        .last()
        .ok_or_else(|| CliError::Usage(format!("{} has no requests", args.trace.display())))?;
    let [cold_start_us, step_us, first_token_us, per_token_us] =
        [args.cold_start, args.step, args.ttft, args.tpot].map(|span| span.0 * 1_000);
    let model = Model {
        cold_start_us,
        prefill_rate: args.prefill_rate,
        step_us,
        first_token_us,
        per_token_us,
    };
    let report = Report {
        requests: trace.len(),
        duration_ms: last.at_us / 1_000,
        latency_goal_ms,
        warnings: Vec::from_iter(warning),
        policies: compare(&trace, &model, &settings, latency_goal_ms),
    };
    console.show(&report, text)
}

fn text(console: &Console<'_>, report: &Report) -> String {
    let cells = |Row {
                     policy,
                     parameter,
                     outcome,
                 }: &Row| {
        let name = match *policy {
            "holdfast" => match report.latency_goal_ms {
                Some(goal_ms) => format!("Holdfast, latency goal {goal_ms} ms"),
                None => format!("Holdfast, target {parameter}"),
            },
            "hpa" => format!("Kubernetes HPA, target {parameter}"),
            "hpa-tuned" => format!("cheapest HPA that does as well: target {parameter}"),
            _ => format!("smallest fixed size that does as well: {parameter}"),
        };
        let hours = outcome.instance_seconds as f64 / 3_600.0;
        vec![
            name,
            format!("{:.1} %", outcome.slo_percent),
            format!("{hours:.2}"),
            outcome.launches.to_string(),
        ]
    };
    let rows = table(
        console.width,
        &["POLICY", "SLO MET", "INSTANCE HOURS", "COLD STARTS"],
        report.policies.iter().map(cells),
    );
    format!(
        "{} requests in {}\n{rows}",
        report.requests,
        duration(report.duration_ms)
    )
}
