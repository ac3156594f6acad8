//! The table of `sacct`.

use holdfast_client::wire::slurm::SlurmJobView;

use super::field::{self, script_exit, value};
use super::layout::printable;
use super::{Filter, Viewer};
use crate::Error;
use crate::options::Options;
use crate::units::{self, format_duration};

/// Each field's name, its width, which is negative if it is aligned left, and the name under which `squeue` has it. The rest
/// are computed here, or are not measured and stay empty.
const FIELDS: &str = "JobID|-12|jobarrayid JobIDRaw|-12|jobid JobName|10|name Partition|10|partition Account|10|account \
    User|9|username Cluster|10|cluster State|10 ExitCode|8 DerivedExitCode|15 Reason|22|reason AllocCPUS|10|numcpus \
    NCPUS|10|numcpus ReqCPUS|8|numcpus NNodes|8|numnodes AllocNodes|10|numnodes ReqNodes|8|numnodes NTasks|8 NodeList|15 \
    AllocTRES|10|tres-alloc ReqTRES|10|tres-alloc ReqMem|10|minmemory MaxRSS|10 Elapsed|10|timeused ElapsedRaw|10 CPUTime|10 \
    CPUTimeRAW|10 Timelimit|10|timelimit TimelimitRaw|12 Submit|19|submittime Eligible|19|submittime Start|19 End|19 \
    Restarts|8|restartcnt WorkDir|20|workdir Comment|14|comment StdOut|20|stdout StdErr|20|stderr AveCPU|10 AveDiskRead|14 \
    AveDiskWrite|14 AveRSS|10 AveVMSize|10 ConsumedEnergy|14 Group|9 MaxDiskRead|12 MaxDiskWrite|12 MaxVMSize|10 Priority|10 \
    QOS|10 Reservation|20 SystemCPU|10 TotalCPU|10 UserCPU|10 WCKey|10";
const DEFAULT: [&str; 7] = [
    "JobID",
    "JobName",
    "Partition",
    "Account",
    "AllocCPUS",
    "State",
    "ExitCode",
];
const BRIEF: [&str; 3] = ["JobID", "State", "ExitCode"];

struct Column {
    name: &'static str,
    width: i16,
    shared: Option<&'static str>,
}

fn columns() -> impl Iterator<Item = Column> {
    FIELDS.split_whitespace().filter_map(|entry| {
        let mut parts = entry.split('|');
        let (name, width, shared) = (parts.next()?, parts.next()?.parse().ok()?, parts.next());
        Some(Column { name, width, shared })
    })
}

/// Reads `NAME[%WIDTH]`, where the start of a name is enough.
fn column(text: &str) -> Result<Column, Error> {
    let (name, width) = text.split_once('%').unwrap_or((text, ""));
    let starts = |column: &Column| {
        column
            .name
            .get(..name.len())
            .is_some_and(|start| start.eq_ignore_ascii_case(name))
    };
    let found = columns().filter(starts).min_by_key(|column| column.name.len());
    let mut column = found.ok_or_else(|| Error::failed(format!("Invalid field requested: \"{name}\"")))?;
    column.width = width.parse().ok().filter(|width| *width != 0).unwrap_or(column.width);
    Ok(column)
}

/// One query of `sacct`.
pub struct Query {
    pub filter: Filter,
    pub since_ms: u64,
    until_ms: u64,
    columns: Vec<Column>,
    /// The separator of parsable output, and whether it also ends a line.
    parsable: Option<(String, bool)>,
    has_heading: bool,
    has_steps: bool,
    unit: char,
}

impl Query {
    /// `format` is the value of `SACCT_FORMAT`.
    pub fn read(options: &Options, format: Option<&str>, viewer: &Viewer) -> Result<Self, Error> {
        let mut filter = Filter::read(options, &[], viewer)?;
        if filter.ids.is_empty() && filter.users.is_empty() && !options.has("allusers") {
            filter.users.push(viewer.login.clone());
        }
        let moment = |text: &str| units::moment_ms(text, viewer.now_ms, &viewer.zone, true);
        let first_ms = filter.ids.is_empty().then(|| moment("today")).flatten().unwrap_or(0);
        let default = match format {
            _ if options.has("brief") => BRIEF.into(),
            Some(format) => crate::hostlist::split(format).collect(),
            None => DEFAULT.into(),
        };
        let separator = options.get("delimiter").unwrap_or("|");
        let unit = options.parsed("units", |text| {
            text.to_uppercase().parse().ok().filter(|unit| "KMGT".contains(*unit))
        })?;
        Ok(Self {
            filter,
            since_ms: options.parsed("starttime", moment)?.unwrap_or(first_ms),
            until_ms: options
                .parsed("endtime", moment)?
                .filter(|ms| *ms != viewer.now_ms)
                .unwrap_or(u64::MAX),
            columns: options
                .list("format")
                .unwrap_or(default)
                .into_iter()
                .map(column)
                .collect::<Result<_, _>>()?,
            parsable: options
                .last_of(&["parsable", "parsable2"])
                .map(|(name, _)| (separator.to_owned(), name == "parsable")),
            has_heading: !options.has("noheader"),
            has_steps: !options.has("allocations"),
            unit: unit.unwrap_or('K'),
        })
    }

    pub fn field_names() -> String {
        String::from_iter(columns().map(|column| format!("{}\n", column.name)))
    }

    pub fn table(&self, mut jobs: Vec<SlurmJobView>, viewer: &Viewer) -> String {
        // Accounting has no such state.
        jobs.iter_mut().for_each(|job| job.is_completing = false);
        self.filter.apply(&mut jobs, viewer);
        let mut text = String::new();
        if self.has_heading {
            text += &self.line(|column| column.name.to_owned());
            text.extend(
                self.parsable
                    .is_none()
                    .then(|| self.line(|column| "-".repeat(column.width.unsigned_abs().into()))),
            );
        }
        for job in jobs.iter().filter(|job| job.submitted_ms <= self.until_ms) {
            text += &self.line(|column| self.value(job, column, false, viewer));
            if self.has_steps && job.state != "PENDING" && job.started_ms.is_some() {
                text += &self.line(|column| self.value(job, column, true, viewer));
            }
        }
        text
    }

    fn line(&self, value: impl Fn(&Column) -> String) -> String {
        let values = self
            .columns
            .iter()
            .map(|column| (printable(value(column)), column.width));
        if let Some((separator, ends_line)) = &self.parsable {
            let end = if *ends_line { separator.as_str() } else { "" };
            return format!(
                "{}{end}\n",
                Vec::from_iter(values.map(|(value, _)| value)).join(separator)
            );
        }
        let cells = values.map(|(value, signed)| match usize::from(signed.unsigned_abs()) {
            width if value.chars().count() > width => format!("{value:.0$}+ ", width - 1),
            width if signed < 0 => format!("{value:<width$} "),
            width => format!("{value:>width$} "),
        });
        String::from_iter(cells) + "\n"
    }

    /// With `is_batch`, returns the value of the step `batch`, which stands for all the job's processes.
    fn value(&self, job: &SlurmJobView, column: &Column, is_batch: bool, viewer: &Viewer) -> String {
        let shared = |name| value(job, name, viewer, true);
        let (cpu_ms, is_live) = (
            job.elapsed_ms / 1_000 * 1_000 * u64::from(job.job.cpus),
            ["PENDING", "RUNNING"].contains(&job.state.as_str()),
        );
        let found = match (column.name, is_batch) {
            ("JobID" | "JobIDRaw", true) => column.shared.and_then(shared).map(|id| id + ".batch"),
            ("JobName", true) => Some("batch".to_owned()),
            (
                "Partition" | "User" | "Timelimit" | "TimelimitRaw" | "ReqMem" | "WorkDir" | "Comment" | "Reason",
                true,
            ) => None,
            ("State", true) if job.state == "TIMEOUT" => Some("CANCELLED".to_owned()),
            ("State", false) if job.is_released => Some(format!(
                "CANCELLED by {}",
                if viewer.owns(job) { viewer.uid } else { 0 }
            )),
            ("State", _) => Some(job.state.clone()),
            ("ExitCode", true) => Some(script_exit(job)),
            ("ExitCode" | "DerivedExitCode", false) => Some(format!("{}:{}", job.exit_code, job.signal)),
            ("NTasks", true) => Some("1".to_owned()),
            ("MaxRSS", true) => job.peak_memory_mib.map(|mib| self.size(mib)),
            ("ReqMem", _) => job.job.memory_mib.map(|mib| field::memory(mib * u64::from(job.nodes))),
            ("NodeList", _) if job.hosts.is_empty() => Some("None assigned".to_owned()),
            ("NodeList", _) => shared("nodelist"),
            ("ElapsedRaw", _) => Some((job.elapsed_ms / 1_000).to_string()),
            ("CPUTime", _) => Some(format_duration(cpu_ms, true)),
            ("CPUTimeRAW", _) => Some((cpu_ms / 1_000).to_string()),
            ("TimelimitRaw", _) => Some((job.limit_ms / 60_000).to_string()),
            ("Start", _) => shared("starttime")
                .filter(|_| job.state != "PENDING")
                .or(Some("Unknown".to_owned())),
            ("End", _) => shared("endtime").filter(|_| !is_live).or(Some("Unknown".to_owned())),
            _ => column.shared.and_then(shared),
        };
        found.unwrap_or_default()
    }

    fn size(&self, mib: u32) -> String {
        match self.unit {
            'K' => format!("{}K", u64::from(mib) << 10),
            'M' => format!("{mib}M"),
            'G' => format!("{:.2}G", f64::from(mib) / 1_024.0),
            _ => format!("{:.2}T", f64::from(mib) / 1_048_576.0),
        }
    }
}
