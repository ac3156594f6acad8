//! The values of a job's fields, by the lower-case names that `squeue --Format` and `sacct --format` have for them.

use holdfast_client::wire::slurm::SlurmJobView;
use holdfast_proto::limits::LEASE_DURATION_MS_MAX;

use super::{Viewer, is_group};
use crate::pattern::Symbols;
use crate::units::{format_duration, format_time};
use crate::{CLUSTER_NAME, hostlist};

/// With their codes. No job has the last six, but scripts select by them.
pub(super) const STATES: [(&str, &str); 16] = [
    ("PENDING", "PD"),
    ("RUNNING", "R"),
    ("COMPLETING", "CG"),
    ("COMPLETED", "CD"),
    ("CANCELLED", "CA"),
    ("FAILED", "F"),
    ("TIMEOUT", "TO"),
    ("NODE_FAIL", "NF"),
    ("PREEMPTED", "PR"),
    ("OUT_OF_MEMORY", "OOM"),
    ("SUSPENDED", "S"),
    ("CONFIGURING", "CF"),
    ("REQUEUED", "RQ"),
    ("RESIZING", "RS"),
    ("BOOT_FAIL", "BF"),
    ("DEADLINE", "DL"),
];

/// Returns the state that the queue shows.
pub(super) fn state(job: &SlurmJobView) -> &str {
    if job.is_completing { "COMPLETING" } else { &job.state }
}

/// Returns the code and the signal with which the script ended.
pub(super) fn script_exit(job: &SlurmJobView) -> String {
    let was_stopped = job.started_ms.is_some() && ["CANCELLED", "TIMEOUT", "PREEMPTED"].contains(&job.state.as_str());
    format!("{}:{}", job.exit_code, if was_stopped { 15 } else { job.signal })
}

pub(super) fn memory(mib: u64) -> String {
    match mib % 1_024 {
        0 if mib > 0 => format!("{}G", mib / 1_024),
        _ => format!("{mib}M"),
    }
}

fn id(job: &SlurmJobView) -> String {
    match job.array {
        Some(array) if job.indexes.parse::<u32>().is_ok() => format!("{array}_{}", job.indexes),
        Some(array) => format!("{array}_[{}]", job.indexes),
        None => job.id.to_string(),
    }
}

fn path(job: &SlurmJobView, pattern: &str) -> Option<String> {
    let symbols = Symbols {
        job: job.id,
        array: job.array.zip(job.indexes.parse().ok()),
        name: &job.job.name,
        user: &job.job.user,
        host: job.hosts.first().map_or("%N", String::as_str),
        ..Symbols::default()
    };
    let name = if is_group(job) {
        pattern.to_owned()
    } else {
        symbols.expand(pattern)
    };
    let directory = if name.starts_with('/') {
        String::new()
    } else {
        format!("{}/", job.job.directory)
    };
    (!pattern.is_empty()).then(|| directory + &name)
}

fn resources(job: &SlurmJobView) -> String {
    let memory = job
        .job
        .memory_mib
        .map(|mib| format!("mem={}", memory(mib * u64::from(job.nodes))));
    let gpus = (job.gpus > 0).then(|| format!("gres/gpu={}", job.gpus));
    let all = [
        Some(format!("cpu={}", job.job.cpus)),
        memory,
        Some(format!("node={}", job.nodes)),
        gpus,
    ];
    Vec::from_iter(all.into_iter().flatten()).join(",")
}

/// Returns a field's value, or `None` if the job has none. `is_padded` is for the durations of `sacct` and `scontrol`.
pub(super) fn value(job: &SlurmJobView, name: &str, viewer: &Viewer, is_padded: bool) -> Option<String> {
    let text = |text: &str| (!text.is_empty()).then(|| text.to_owned());
    let time = |ms: Option<u64>| ms.map(|ms| format_time(ms, &viewer.zone));
    let (duration, is_pending) = (|ms| format_duration(ms, is_padded), job.state == "PENDING");
    Some(match name {
        "jobarrayid" => id(job),
        "jobid" => job.id.to_string(),
        "arrayjobid" => job.array.unwrap_or(job.id).to_string(),
        "arraytaskid" => text(&job.indexes).unwrap_or_else(|| "N/A".to_owned()),
        "name" => job.job.name.clone(),
        "username" => viewer.user(job).to_owned(),
        "partition" => job.job.partition.clone(),
        "account" => job.project.as_ref()?.to_string(),
        "cluster" => CLUSTER_NAME.to_owned(),
        "state" => state(job).to_owned(),
        "statecompact" => STATES.iter().find(|(long, _)| *long == state(job))?.1.to_owned(),
        "reason" => text(&job.reason).unwrap_or_else(|| "None".to_owned()),
        "reasonlist" if is_pending => format!("({})", job.reason),
        "nodelist" | "reasonlist" => hostlist::compress(&job.hosts),
        "batchhost" => job.hosts.first()?.clone(),
        "reqnodes" => text(&hostlist::compress(&Vec::from_iter(
            job.job.nodelist.iter().map(|name| name.as_str()),
        )))?,
        "excnodes" => text(&hostlist::compress(&Vec::from_iter(
            job.job.exclude.iter().map(|name| name.as_str()),
        )))?,
        "numnodes" => job.nodes.to_string(),
        "numcpus" => job.job.cpus.to_string(),
        "numtasks" => job.job.tasks.max(1).to_string(),
        "cpus-per-task" => (job.job.cpus / job.job.tasks.max(1)).to_string(),
        "minmemory" => job.job.memory_mib.map_or_else(|| "0".to_owned(), memory),
        "tres-per-node" if job.gpus == 0 => "N/A".to_owned(),
        "tres-per-node" => format!("gres:gpu:{}", job.gpus / job.nodes.max(1)),
        "tres-alloc" => resources(job),
        "timeused" => duration(job.elapsed_ms),
        "timelimit" => duration(job.limit_ms),
        "timeleft" if job.limit_ms == LEASE_DURATION_MS_MAX => duration(job.limit_ms),
        "timeleft" => duration(job.limit_ms.saturating_sub(job.elapsed_ms)),
        "submittime" => time(Some(job.submitted_ms))?,
        "starttime" => time(job.started_ms)?,
        "endtime" => time(job.ended_ms)?,
        "exit_code" => script_exit(job),
        "restartcnt" => job.restarts.to_string(),
        "requeue" => u8::from(!job.no_requeue).to_string(),
        "dependency" => text(&job.dependency)?,
        "comment" => text(&job.job.comment)?,
        "command" => text(&job.command)?,
        "workdir" => text(&job.job.directory)?,
        "stdin" => path(job, &job.job.input).unwrap_or_else(|| "/dev/null".to_owned()),
        "stdout" => path(job, &job.job.output)?,
        "stderr" => path(job, &job.job.error).or_else(|| path(job, &job.job.output))?,
        _ => return None,
    })
}
