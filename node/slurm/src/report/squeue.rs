//! The table of `squeue`.

use holdfast_client::wire::slurm::SlurmJobView;

use super::field::{STATES, state, value};
use super::layout::{Fields, Layout};
use super::{Viewer, indexes, is_group};
use crate::Error;
use crate::options::Options;

const FIELDS: Fields = Fields(
    "i|jobarrayid|JOBID A|jobid|JOBID F|arrayjobid|ARRAY_JOB_ID K|arraytaskid|ARRAY_TASK_ID j|name|NAME u|username|USER \
     P|partition|PARTITION a|account|ACCOUNT T|state|STATE t|statecompact|ST r|reason|REASON R|reasonlist|NODELIST(REASON) \
     N|nodelist|NODELIST B|batchhost|EXEC_HOST n|reqnodes|REQ_NODES x|excnodes|EXC_NODES D|numnodes|NODES C|numcpus|CPUS \
     c|cpus-per-task|MIN_CPUS|mincpus m|minmemory|MIN_MEMORY b|tres-per-node|TRES_PER_NODE|gres M|timeused|TIME \
     l|timelimit|TIME_LIMIT L|timeleft|TIME_LEFT V|submittime|SUBMIT_TIME S|starttime|START_TIME e|endtime|END_TIME \
     E|dependency|DEPENDENCY k|comment|COMMENT o|command|COMMAND Z|workdir|WORK_DIR -|numtasks|TASKS -|cluster|CLUSTER \
     -|tres-alloc|TRES_ALLOC|tres -|exit_code|EXIT_CODE -|restartcnt|RESTART_COUNT -|requeue|REQUEUE -|stdout|STDOUT \
     -|stderr|STDERR q|qos|QOS p|priority|PRIORITY Q|prioritylong|PRIORITY y|nice|NICE f|feature|FEATURES g|groupname|GROUP \
     v|reservation|RESERVATION Y|schednodes|SCHEDNODES",
);
const DEFAULT: &str = "%.18i %.9P %.8j %.8u %.2t %.10M %.6D %R";
const LONG: &str = "%.18i %.9P %.8j %.8u %.8T %.10M %.9l %.6D %R";
const START: &str = "%.18i %.9P %.8j %.8u %.2t %.19S %.6D %20Y %R";

/// Returns what orders jobs by a field.
fn key(job: &SlurmJobView, field: &str, viewer: &Viewer) -> (u64, String) {
    let number = match field {
        "state" | "statecompact" => STATES.iter().take_while(|(long, _)| *long != state(job)).count() as u64,
        "jobarrayid" => return (job.array.unwrap_or(job.id), format!("{:>10}", job.indexes)),
        "priority" | "prioritylong" => u64::MAX - job.id,
        "timeused" => job.elapsed_ms,
        "timelimit" => job.limit_ms,
        "timeleft" => job.limit_ms.saturating_sub(job.elapsed_ms),
        _ => {
            let text = value(job, field, viewer, false).unwrap_or_default();
            return (text.parse().unwrap_or(0), text);
        }
    };
    (number, String::new())
}

/// `format` is the value of `SQUEUE_FORMAT`.
pub fn table(
    mut jobs: Vec<SlurmJobView>,
    options: &Options,
    format: Option<&str>,
    viewer: &Viewer,
) -> Result<String, Error> {
    let default = match options.last_of(&["long", "start"]) {
        Some(("long", _)) => LONG,
        Some(_) => START,
        None => format.unwrap_or(DEFAULT),
    };
    let layout = Layout::read(options, &FIELDS, default)?;
    jobs.retain(|job| !options.has("start") || job.state == "PENDING");
    // Sorting is stable, so the last key goes first.
    for item in options
        .get("sort")
        .unwrap_or("P,t")
        .rsplit(',')
        .filter(|item| !item.is_empty())
    {
        let found = item
            .trim_start_matches(['+', '-'])
            .parse()
            .ok()
            .and_then(|letter| FIELDS.of_letter(letter));
        let (field, _) = found.ok_or_else(|| Error::invalid("sort"))?;
        match item.starts_with('-') {
            true => jobs.sort_by_cached_key(|job| std::cmp::Reverse(key(job, field, viewer))),
            false => jobs.sort_by_cached_key(|job| key(job, field, viewer)),
        }
    }
    let mut text = layout.heading(options);
    for job in jobs {
        match is_group(&job) && options.has("array") {
            true => write_tasks(&mut text, job, &layout, viewer),
            false => layout.write(&mut text, |at| shown(&job, layout.columns[at].field, viewer)),
        }
    }
    Ok(text)
}

fn shown(job: &SlurmJobView, field: &str, viewer: &Viewer) -> String {
    value(job, field, viewer, false)
        .unwrap_or_else(|| if field.ends_with("time") { "N/A" } else { "(null)" }.to_owned())
}

/// Appends a line for each task of a group. They may be 100,000, so what they share is formatted once.
fn write_tasks(text: &mut String, mut job: SlurmJobView, layout: &Layout, viewer: &Viewer) {
    let shared = Vec::from_iter(layout.columns.iter().map(|column| {
        let mut cell = String::new();
        column.write(&mut cell, shown(&job, column.field, viewer));
        (!["jobarrayid", "arraytaskid"].contains(&column.field)).then_some(cell)
    }));
    for index in indexes(&job) {
        job.indexes = index.to_string();
        layout.write_cells(text, |text, at| match (&shared[at], &layout.columns[at]) {
            (Some(cell), _) => text.push_str(cell),
            (None, column) => column.write(text, shown(&job, column.field, viewer)),
        });
    }
}
