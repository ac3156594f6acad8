//! The subcommands that take a saved case: `replay`, `report` and `shrink`.

use std::error::Error;
use std::path::Path;
use std::sync::atomic::Ordering::SeqCst;

use holdfast_chaos::case::Case;
use holdfast_chaos::fault::Plan;
use holdfast_chaos::page;
use holdfast_chaos::real::command;
use holdfast_chaos::report::{Report, Verdict, recent_without_polls};
use holdfast_chaos::shrink;
use holdfast_chaos::world;

/// Prints a run's verdict and any failure details, and writes its trace to `dump`.
pub(crate) fn finish(report: &Report, dump: Option<&Path>) -> Result<Verdict, Box<dyn Error>> {
    if let Some(file) = dump {
        std::fs::write(file, report.history())
            .map_err(|error| format!("cannot write the trace to {}: {error}", file.display()))?;
    }
    let verdict = report.verdict();
    match verdict {
        Verdict::Pass => {}
        Verdict::Void => println!("void: {}", report.counts.void_reason().unwrap_or_default()),
        Verdict::Violation | Verdict::Undecided => print!("{}", report.failure()),
    }
    println!("{report}");
    Ok(verdict)
}

/// Reruns a case, and warns if its trace differs from the recorded one.
fn rerun(file: &Path, complete: bool) -> Result<Report, Box<dyn Error>> {
    let case = Case::read(file)?;
    let mut report = world::run_with_diagnostics(case.seed, &case.options(complete));
    report.replay = format!("holdfast-chaos replay {}", file.display());
    let trace = format!("{:016x}", report.trace);
    if trace != case.trace {
        eprintln!(
            "note: the case recorded trace {} with version {}; this build produces a different trace",
            case.trace, case.program
        );
    }
    Ok(report)
}

/// Replays a case, printing the events that lead up to `until` and writing the trace to `dump`.
pub(crate) fn replay(file: &Path, until: Option<u64>, dump: Option<&Path>) -> Result<Verdict, Box<dyn Error>> {
    let complete = until.is_some() || dump.is_some();
    let mut report = rerun(file, complete)?;
    if let Some(until) = until {
        for event in recent_without_polls(report.upto(until)) {
            println!("{event}");
        }
        if dump.is_none() {
            // Avoid printing the events twice.
            report.recent.clear();
        }
    }
    finish(&report, dump)
}

/// Replays a case and writes a report in the format that the extension of `out` selects.
pub(crate) fn write_report(file: &Path, out: &Path) -> Result<Verdict, Box<dyn Error>> {
    let render: fn(&Report) -> String = match out.extension().and_then(|extension| extension.to_str()) {
        Some("html") => page::html,
        Some("md") => page::markdown,
        Some("json") => |report| serde_json::to_string_pretty(report).expect("plain data serialises"),
        _ => return Err(format!("{} must end with .html, .md or .json", out.display()).into()),
    };
    let report = rerun(file, true)?;
    std::fs::write(out, render(&report)).map_err(|error| format!("write {}: {error}", out.display()))?;
    println!("{report}");
    println!("written: {}", out.display());
    // The command succeeded even if the reported run failed.
    Ok(Verdict::Pass)
}

/// Minimizes a failing case in at most `runs` runs, and writes the smallest one that still fails.
pub(crate) fn shrink(file: &Path, out: &Path, runs: u64) -> Result<Verdict, Box<dyn Error>> {
    let case = Case::read(file)?;
    let mut fewest_faults = case.plan.steps.len();
    let mut run_case = |case: &Case| {
        let result = case.rerun();
        if result.checker.is_some() && result.plan.steps.len() < fewest_faults {
            fewest_faults = result.plan.steps.len();
            eprintln!("still fails with {fewest_faults} faults");
        }
        result
    };
    let stopped = command::interrupt_flag()?;
    let should_continue = |runs_done| runs_done < runs && !stopped.load(SeqCst);
    let Some(shrunk) = shrink::shrink(&case, &should_continue, &mut run_case) else {
        return Err(format!("{} passes here, so there is nothing to shrink", file.display()).into());
    };
    shrunk.case.write(out)?;
    let describe = |case: &Case| {
        let Plan {
            replicas,
            span_ms,
            steps,
        } = &case.plan;
        let (faults, clients) = (steps.len(), case.clients);
        format!("{faults} faults, {clients} clients, {span_ms} ms, {replicas} replicas")
    };
    println!("from {}", describe(&case));
    println!("to   {} after {} runs", describe(&shrunk.case), shrunk.runs);
    if shrunk.cut_short {
        println!("interrupted or out of runs; a higher --runs may find a smaller case");
    }
    println!("replay: holdfast-chaos replay {}", out.display());
    Ok(Verdict::Pass)
}
