//! The output of `scontrol show`.

use holdfast_client::wire::slurm::SlurmJobView;
use holdfast_proto::array::TASKS_MAX;

use super::field::value;
use super::layout::printable;
use super::{MIN_JOB_AGE_S, Viewer};
use crate::{CLUSTER_NAME, KILL_WAIT_MS, VERSION};

/// Each line's labels, with the fields that they show.
const LINES: [&str; 18] = [
    "JobId=jobid ArrayJobId=arrayjobid ArrayTaskId=arraytaskid JobName=name",
    "UserId=username Account=account",
    "JobState=state Reason=reason Dependency=dependency",
    "Requeue=requeue Restarts=restartcnt ExitCode=exit_code",
    "RunTime=timeused TimeLimit=timelimit",
    "SubmitTime=submittime",
    "StartTime=starttime EndTime=endtime",
    "Partition=partition ReqNodeList=reqnodes ExcNodeList=excnodes",
    "NodeList=nodelist",
    "BatchHost=batchhost",
    "NumNodes=numnodes NumCPUs=numcpus NumTasks=numtasks CPUs/Task=cpus-per-task",
    "TRES=tres-alloc MinMemoryNode=minmemory TresPerNode=tres-per-node",
    "Command=command",
    "WorkDir=workdir",
    "Comment=comment",
    "StdErr=stderr",
    "StdIn=stdin",
    "StdOut=stdout",
];

pub fn job(job: &SlurmJobView, is_one_line: bool, viewer: &Viewer) -> String {
    let pair = |pair: &str| {
        let (label, field) = pair
            .split_once('=')
            .filter(|_| job.array.is_some() || !pair.starts_with("Array"))?;
        let absent = if label.ends_with("Time") { "Unknown" } else { "(null)" };
        Some(format!(
            "{label}={}",
            value(job, field, viewer, true).map_or_else(|| absent.to_owned(), printable)
        ))
    };
    let lines = Vec::from_iter(
        LINES
            .iter()
            .map(|line| Vec::from_iter(line.split(' ').filter_map(pair)).join(" ")),
    );
    if is_one_line {
        lines.join(" ") + "\n"
    } else {
        lines.join("\n   ") + "\n\n"
    }
}

/// Returns the settings that tools read.
pub fn config() -> String {
    let settings = [
        ("ClusterName", CLUSTER_NAME.to_owned()),
        ("JobRequeue", "1".to_owned()),
        ("KillWait", format!("{} sec", KILL_WAIT_MS / 1_000)),
        ("MaxArraySize", (TASKS_MAX + 1).to_string()),
        ("MinJobAge", format!("{MIN_JOB_AGE_S} sec")),
        ("MpiDefault", "none".to_owned()),
        ("PreemptMode", "REQUEUE".to_owned()),
        ("SLURM_VERSION", VERSION.to_owned()),
    ];
    String::from_iter(settings.map(|(name, value)| format!("{name:<23} = {value}\n")))
}
