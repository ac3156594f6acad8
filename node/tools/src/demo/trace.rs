//! Replays a trace on a local cluster. Each arrival becomes a lease whose process sleeps for the scaled duration.
//!
//! The input is an openb pod list with creation and deletion times. Fractional GPUs are rounded up. The event stream
//! alone must then show that every lease completed and was billed exactly, and that no GPU was double-allocated.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use holdfast_base::env::{Clock, OsClock};
use holdfast_base::error::chain;
use holdfast_proto::billing::ledger::REPORTED_TIME;
use holdfast_proto::tariff::amount_micros;
use holdfast_proto::time::Span;
use serde_json::{Value, json};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;

use super::scenario::ready;
use super::{DemoError, Printer, events, poll_until, three_zones};
use crate::local::LocalCluster;
use crate::table;

/// Default duration, in seconds, into which the arrivals are compressed.
const ARRIVALS_S: u64 = 30;
/// Minimum process lifetime after scaling.
const LIFE_MS_MIN: u64 = 20;
/// Maximum requests in flight.
const REQUESTS_MAX: usize = 8;
/// Time allowed for the last lease to end.
const TIMEOUT: Duration = Duration::from_secs(600);
const COLUMNS: [&str; 3] = ["num_gpu", "creation_time", "deletion_time"];

/// One arrival of the trace.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Arrival {
    devices: u32,
    at_s: u64,
    duration_s: u64,
}

/// Submits the first `count` arrivals to a local cluster, verifies the outcome, and returns a summary.
pub(super) async fn replay(
    program: &Path,
    printer: &Printer,
    path: &Path,
    count: u64,
    speed_up: Option<u64>,
) -> Result<Value, DemoError> {
    let invalid = |why: String| DemoError::Trace {
        path: path.display().to_string(),
        why,
    };
    let text = table::read(path).map_err(|error| invalid(chain(&error)))?;
    let arrivals = parse(&text, usize::try_from(count).unwrap_or(usize::MAX)).map_err(invalid)?;
    if let Some(warning) = ignored(path, &text) {
        eprintln!("{warning}");
    }
    let (first, last) = (arrivals[0].at_s, arrivals[arrivals.len() - 1].at_s);
    let speed_up = speed_up.unwrap_or_else(|| ((last - first) / ARRIVALS_S).max(1));
    let cluster = Arc::new(LocalCluster::start(program, &three_zones()).await?);
    ready(&cluster).await?;
    printer.print(&format!("{} arrivals at {speed_up}x speed", arrivals.len()));

    let clock = OsClock;
    let (began, permits) = (clock.boot_ms(), Arc::new(Semaphore::new(REQUESTS_MAX)));
    let mut requests = JoinSet::new();
    for arrival in &arrivals {
        let due_ms = began + (arrival.at_s - first) * 1000 / speed_up;
        tokio::time::sleep(Duration::from_millis(due_ms.saturating_sub(clock.boot_ms()))).await;
        let life_ms = (arrival.duration_s * 1000 / speed_up).max(LIFE_MS_MIN);
        let (cluster, permits, devices) = (cluster.clone(), permits.clone(), arrival.devices);
        requests.spawn(async move {
            let _permit = permits.acquire_owned().await;
            let (shape, life) = (
                format!("{devices}xany"),
                format!("{}.{:03}", life_ms / 1000, life_ms % 1000),
            );
            let arguments = [
                "lease", &shape, "--for", "1h", "--yes", "--detach", "--", "sleep", &life,
            ];
            cluster.json(&arguments).await.map(|_| ())
        });
    }
    while let Some(done) = requests.join_next().await {
        done.map_err(|error| DemoError::Claim(error.to_string()))??;
    }
    let all = arrivals.len();
    poll_until(
        &cluster,
        &["cluster", "status"],
        "the end of every lease",
        TIMEOUT,
        |status| (status["leases"].as_u64() == Some(0)).then_some(()),
    )
    .await?;
    let outcome = verify(&events(&cluster).await?)?;
    if outcome.completed != all {
        return Err(DemoError::Claim(format!(
            "{} of {all} leases completed: {:?}",
            outcome.completed, outcome.others
        )));
    }
    printer.print(&format!(
        "{all} leases completed, {} micro-units billed, no device double-allocated",
        outcome.billed_micros
    ));
    Ok(
        json!({ "ok": true, "leases": all, "completed": outcome.completed, "double_runs": 0,
               "bill_total_micros": outcome.billed_micros, "took_s": (clock.boot_ms() - began) / 1000 }),
    )
}

/// Totals derived from the event stream.
#[derive(Debug, Default)]
struct Outcome {
    completed: usize,
    others: BTreeMap<String, usize>,
    billed_micros: u64,
}

/// A lease's run time and billed time, accumulated from events.
#[derive(Debug, Default)]
struct LeaseUsage {
    activated_ms: Option<u64>,
    charged_ms: u64,
    /// Time without a leader since activation, which is not billed.
    leaderless_ms: u64,
    /// The lease was frozen, migrated or restarted, so its billed time need not match its elapsed time.
    was_interrupted: bool,
}

impl LeaseUsage {
    /// Returns the absolute difference between billable and billed time. Interrupted leases are not checked and yield
    /// 0.
    fn billing_error_ms(&self, ended_ms: u64) -> u64 {
        let ran_ms = self.activated_ms.map_or(0, |began| ended_ms - began);
        if self.was_interrupted {
            0
        } else {
            ran_ms.abs_diff(self.charged_ms + self.leaderless_ms)
        }
    }
}

/// Folds public events into the outcome, checking each charge and placement.
fn verify(events: &[Value]) -> Result<Outcome, DemoError> {
    let check_failed = |text: String| Err(DemoError::Claim(text));
    let mut outcome = Outcome::default();
    let mut holders: BTreeMap<String, String> = BTreeMap::new();
    let mut usage: BTreeMap<String, LeaseUsage> = BTreeMap::new();
    for event in events {
        let body = &event["data"];
        let at_ms = event["timems"].as_u64().unwrap_or_default();
        let lease = body["lease"].as_str().unwrap_or_default().to_owned();
        let lease_usage = usage.entry(lease.clone()).or_default();
        match body["type"].as_str() {
            Some("placement-committed") => {
                for device in devices_of(body) {
                    if let Some(holder) = holders.insert(device.clone(), lease.clone())
                        && holder != lease
                    {
                        return check_failed(format!("{device} was granted to {lease} while {holder} held it"));
                    }
                }
            }
            Some("allocation-ended") => holders.retain(|_, holder| *holder != lease),
            Some("lease-activated") => lease_usage.activated_ms = lease_usage.activated_ms.or(Some(at_ms)),
            Some("lease-frozen" | "lease-migrating" | "attempt-ended") => lease_usage.was_interrupted = true,
            // The end of a period without a leader.
            Some("silence-ended") => {
                let leaderless_ms = at_ms.saturating_sub(body["since"].as_u64().unwrap_or(at_ms));
                for active in usage.values_mut().filter(|lease| lease.activated_ms.is_some()) {
                    active.leaderless_ms += leaderless_ms;
                }
            }
            Some("lease-charged") => {
                let number = |key: &str| body[key].as_u64().unwrap_or_default();
                let span = Span(number("until") - number("from") - number("unpaid"));
                let amount = amount_micros(span, number("micros_per_hour"));
                if amount != body["amount_micros"].as_u64() {
                    return check_failed(format!("{lease} was charged {} for {span}", body["amount_micros"]));
                }
                // Reported time either falls within leaderless time or precedes activation.
                lease_usage.charged_ms += span.0 * u64::from(body["meter"] != REPORTED_TIME);
                outcome.billed_micros += number("amount_micros");
            }
            Some("lease-ended") => {
                let error_ms = lease_usage.billing_error_ms(at_ms);
                if error_ms > 0 {
                    return check_failed(format!(
                        "billed time of {lease} differs from its run time by {error_ms} ms"
                    ));
                }
                match body["reason"].as_str() {
                    Some("completed") => outcome.completed += 1,
                    other => *outcome.others.entry(other.unwrap_or("?").to_owned()).or_default() += 1,
                }
            }
            _ => {}
        }
    }
    Ok(outcome)
}

fn devices_of(placement: &Value) -> Vec<String> {
    let allocations = placement["allocations"].as_array().cloned().unwrap_or_default();
    let devices = allocations
        .iter()
        .flat_map(|allocation| allocation["devices"].as_array().cloned().unwrap_or_default());
    devices
        .filter_map(|device| device.as_str().map(str::to_owned))
        .collect()
}

/// Returns the header and all non-empty rows.
fn records(text: &str) -> impl Iterator<Item = csv::StringRecord> {
    let all = table::records(text, &COLUMNS).0.map(|record| record.fields);
    all.filter(|record| !record.iter().all(str::is_empty))
}

fn ignored(path: &Path, text: &str) -> Option<String> {
    let header = records(text).next()?;
    let position = |name| header.iter().position(|title| table::is_column(title, name));
    let used: Vec<usize> = COLUMNS.into_iter().filter_map(position).collect();
    table::ignored(path, header.iter(), &used)
}

/// Parses the earliest `count` arrivals that request a GPU and have both timestamps.
fn parse(text: &str, count: usize) -> Result<Vec<Arrival>, String> {
    let mut records = records(text);
    let header = records.next().ok_or("the file is empty")?;
    let column = |name: &str| {
        let found = header.iter().position(|title| table::is_column(title, name));
        found.ok_or_else(|| format!("the header has no column {name}"))
    };
    let (gpus, created, deleted) = (column("num_gpu")?, column("creation_time")?, column("deletion_time")?);
    let mut arrivals = Vec::new();
    for fields in records {
        let line = fields.position().map_or(0, csv::Position::line);
        let field = |column: usize| fields.get(column).unwrap_or_default();
        let number = |column: usize| {
            let parsed = table::integer(field(column));
            parsed.ok_or_else(|| format!("line {line}: `{}` is not a number", field(column)))
        };
        if number(gpus)? == 0 || field(deleted).is_empty() {
            continue;
        }
        let devices = u32::try_from(number(gpus)?).map_err(|_| format!("line {line}: too many GPUs"))?;
        let (at_s, until_s) = (number(created)?, number(deleted)?);
        arrivals.push(Arrival {
            devices,
            at_s,
            duration_s: until_s.saturating_sub(at_s),
        });
    }
    arrivals.sort_by_key(|arrival| arrival.at_s);
    arrivals.truncate(count);
    if arrivals.is_empty() {
        Err("it contains no GPU requests".to_owned())
    } else {
        Ok(arrivals)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HEADER: &str = "name,cpu_milli,memory_mib,num_gpu,gpu_milli,gpu_spec,qos,pod_phase,creation_time,deletion_time,scheduled_time\n";

    #[test]
    fn parse_sorts_arrivals_and_skips_cpu_only_pods() {
        let text = format!(
            "{HEADER}b,1,1,2,1000,,LS,Running,70,90,70\nnone,1,1,0,0,,LS,Running,1,2,1\na,1,1,1,460,A|B,LS,Running,5,105,5\n"
        );
        let expected = vec![
            Arrival {
                devices: 1,
                at_s: 5,
                duration_s: 100,
            },
            Arrival {
                devices: 2,
                at_s: 70,
                duration_s: 20,
            },
        ];
        assert_eq!(parse(&text, 9), Ok(expected.clone()));
        assert_eq!(parse(&text, 1), Ok(expected[..1].to_vec()));
    }

    #[test]
    fn parse_errors_name_the_problem() {
        assert!(parse("", 1).unwrap_err().contains("empty"));
        assert!(parse("a,b\n", 1).unwrap_err().contains("num_gpu"));
        assert!(
            parse(&format!("{HEADER}x,1,1,one,1,,,,1,2,1\n"), 1)
                .unwrap_err()
                .contains("line 2")
        );
    }

    #[test]
    fn detects_double_allocation() {
        let grant = |lease: &str| json!({"data": {"type": "placement-committed", "lease": lease, "allocations": [{"devices": ["GPU-1"]}]}});
        let end = json!({"data": {"type": "allocation-ended", "lease": "lease-1"}});
        assert!(verify(&[grant("lease-1"), end, grant("lease-2")]).is_ok());
        assert!(verify(&[grant("lease-1"), grant("lease-2")]).is_err());
    }

    #[test]
    fn detects_a_charge_off_by_one_unit() {
        let line = |amount: u64| {
            json!({"data": {"type": "lease-charged", "lease": "lease-1", "from": 0, "until": 3_600_000, "unpaid": 0,
                            "micros_per_hour": 7, "amount_micros": amount}})
        };
        assert_eq!(verify(&[line(7)]).unwrap().billed_micros, 7);
        assert!(verify(&[line(8)]).is_err());
    }

    #[test]
    fn detects_unbilled_run_time() {
        let at = |ms: u64, data: Value| json!({"timems": ms, "data": data});
        let started = at(1_000, json!({"type": "lease-activated", "lease": "lease-1"}));
        let charged = json!({"type": "lease-charged", "lease": "lease-1", "from": 1_000, "until": 3_000, "unpaid": 0,
                             "micros_per_hour": 1_800, "amount_micros": 1});
        let ended = |ms| {
            at(
                ms,
                json!({"type": "lease-ended", "lease": "lease-1", "reason": "completed"}),
            )
        };
        assert!(verify(&[started.clone(), at(3_000, charged.clone()), ended(3_000)]).is_ok());
        let outage = at(9_000, json!({"type": "silence-ended", "since": 2_000}));
        assert!(
            verify(&[
                started.clone(),
                outage.clone(),
                at(10_000, charged.clone()),
                ended(10_000)
            ])
            .is_ok()
        );
        assert!(verify(&[started.clone(), outage, at(10_000, charged.clone()), ended(10_001)]).is_err());
        assert!(verify(&[started.clone(), at(3_000, charged), ended(3_001)]).is_err());
        assert!(verify(&[started.clone(), ended(3_000)]).is_err());
        assert!(
            verify(&[started, ended(1_000)]).is_ok(),
            "zero run time needs no charge"
        );
    }
}
