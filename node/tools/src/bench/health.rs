//! Measures the precision, recall and lead time of GPU failure warnings. The synthetic faults show that the rule works,
//! not that real ones are predictable.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use holdfast_device::risk::{Signal, Trends};
use serde_json::{Value, json};

use super::{BenchError, percentile};
use crate::table::Table;

/// Each synthetic GPU is read every ten minutes for a month.
const STEPS_PER_HOUR: u64 = 6;
const HOURS: u64 = 30 * 24;
const HORIZON_HOURS: u64 = 48;

/// Flags of `holdfast bench health`.
#[derive(Debug, Clone, clap::Args)]
pub(super) struct HealthFlags {
    /// Synthetic GPUs; one in five fails.
    #[arg(long, default_value_t = 1_000, value_parser = clap::value_parser!(u64).range(1..=100_000))]
    gpus: u64,
    /// Also evaluate this gc_full.csv of OLCF's TitanGPULife.
    #[arg(long, value_name = "FILE")]
    titan: Option<PathBuf>,
}

/// Uniform in 0..1, and the same in every run.
fn uniform(keys: [u64; 3]) -> f64 {
    let hash = blake3::hash(keys.map(u64::to_le_bytes).as_flattened());
    f64::from(u32::from_le_bytes(
        *hash.as_bytes().first_chunk().expect("a hash has 32 bytes"),
    )) / 2_f64.powi(32)
}

fn ratio(part: usize, whole: usize) -> Option<f64> {
    (whole > 0).then(|| (1e3 * part as f64 / whole as f64).round() / 1e3)
}

/// Whether the fault is gradual, the hour of the failure if there is one, and that of the first warning.
type GpuOutcome = (bool, Option<u64>, Option<u64>);

fn simulate_gpu(gpu: u64) -> GpuOutcome {
    let parameter = |index| uniform([gpu, index, 0]);
    // One GPU in five fails, at some time after the tenth day. 30 % of those failures are gradual.
    let failure_hour = (parameter(1) < 0.2).then(|| 240 + (parameter(2) * (HOURS - 240) as f64) as u64);
    // A gradual fault's error rate grows with the square of time, for 2 to 10 days, to 1 to 10 times the limit.
    let (is_gradual, ramp_hours, last_rate) = (
        failure_hour.is_some() && parameter(3) < 0.3,
        48.0 + 192.0 * parameter(4),
        1e3 * 10_f64.powf(parameter(5)),
    );
    let (mut history, mut errors) = (Trends::default(), 0.0);
    let warned = (0..failure_hour.unwrap_or(HOURS) * STEPS_PER_HOUR).find(|step| {
        let left_hours = failure_hour.unwrap_or(0) as f64 - *step as f64 / STEPS_PER_HOUR as f64;
        let ramp = if is_gradual {
            last_rate * (1.0 - left_hours / ramp_hours).max(0.0).powi(2)
        } else {
            0.0
        };
        // Add a background rate of up to 20 errors an hour, and scale by exponentially distributed noise of mean 1.
        errors += (ramp + 20.0 * parameter(6).powi(4)) / STEPS_PER_HOUR as f64 * -(1.0 - uniform([gpu, *step, 1])).ln();
        // A harmless burst every five days, and one reading in ten missing.
        errors += if uniform([gpu, *step, 2]) < 1.0 / (120 * STEPS_PER_HOUR) as f64 {
            20_000.0 * uniform([gpu, *step, 3])
        } else {
            0.0
        };
        let now_ms = step * 3_600_000 / STEPS_PER_HOUR;
        if uniform([gpu, *step, 4]) >= 0.1 {
            history.add(now_ms, Signal::Ecc, errors.floor());
        }
        history.findings(now_ms).iter().any(|finding| finding.warns)
    });
    (is_gradual, failure_hour, warned.map(|step| step / STEPS_PER_HOUR))
}

fn synthetic(gpus: u64) -> Value {
    let outcomes: Vec<_> = (0..gpus).map(simulate_gpu).collect();
    let mut lead_hours: Vec<u64> = outcomes
        .iter()
        .filter(|(is_gradual, ..)| *is_gradual)
        .filter_map(|(_, failure_hour, warned)| Some((*failure_hour)? - (*warned)?))
        .collect();
    lead_hours.sort_unstable();
    let count = |predicate: fn(&&GpuOutcome) -> bool| outcomes.iter().filter(predicate).count();
    let (gradual, failures, warnings) = (
        count(|outcome| outcome.0),
        count(|outcome| outcome.1.is_some()),
        count(|outcome| outcome.2.is_some()),
    );
    let days = outcomes
        .iter()
        .map(|(_, failure_hour, warned)| warned.or(*failure_hour).unwrap_or(HOURS))
        .sum::<u64>()
        / 24;
    json!({
        "failures": failures, "gradual": gradual, "precision": ratio(lead_hours.len(), warnings), "recall": ratio(lead_hours.len(), failures),
        "recall_of_gradual": ratio(lead_hours.len(), gradual), "lead_hours_p50": percentile(&lead_hours, 500),
        "gradual_warned_48h_ahead": ratio(lead_hours.iter().filter(|lead| **lead >= HORIZON_HOURS).count(), gradual),
        "false_alarms_per_1000_gpu_days": ratio(1_000 * (warnings - lead_hours.len()), days as usize),
    })
}

/// The data has failures but no readings, so the only warning that it can give is an earlier failure of the same GPU.
fn titan(path: &Path) -> Result<Value, Box<dyn std::error::Error>> {
    let table = Table::open(path)?;
    let [serial, time, event] = [table.column("SN")?, table.column("remove")?, table.column("event")?];
    if let Some(warning) = table.ignored(&["SN", "remove", "event"]) {
        eprintln!("{warning}");
    }
    let mut failures: BTreeMap<String, Vec<i64>> = BTreeMap::new();
    for row in table.rows() {
        let row = row?;
        // A failure is a double-bit error, or a GPU that fell off the bus.
        if !matches!(row.text(event), "DBE" | "OTB") {
            continue;
        }
        let at: jiff::civil::DateTime = row.text(time).parse()?;
        failures
            .entry(row.text(serial).to_owned())
            .or_default()
            .push(at.duration_since(jiff::civil::DateTime::ZERO).as_secs());
    }
    let (mut events, mut lead_hours) = (0, Vec::new());
    for times in failures.values_mut() {
        times.sort_unstable();
        // Events within an hour are one failure.
        times.dedup_by(|later, earlier| *later - *earlier < 3_600);
        events += times.len();
        lead_hours.extend(times.windows(2).map(|pair| pair[1].abs_diff(pair[0]) / 3_600));
    }
    lead_hours.sort_unstable();
    let soon = lead_hours.iter().filter(|lead| **lead < HORIZON_HOURS).count();
    // Every failure is also a warning, so precision and recall are the same number.
    Ok(json!({
        "failures": events, "precision": ratio(lead_hours.len(), events), "recall": ratio(lead_hours.len(), events),
        "precision_within_48h": ratio(soon, events), "lead_hours_p50": percentile(&lead_hours, 500),
    }))
}

pub(super) fn measure(flags: &HealthFlags) -> Result<Value, BenchError> {
    let titan = flags
        .titan
        .as_deref()
        .map(titan)
        .transpose()
        .map_err(|error| BenchError::Void(holdfast_base::error::chain(&*error)))?;
    Ok(json!({ "synthetic": synthetic(flags.gpus), "titan": titan }))
}
