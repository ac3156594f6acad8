//! A heartbeat workload that records when it runs, to detect two copies of a lease running at once.
//!
//! Each start writes its own file, with the start time in the name and the latest heartbeat as the content. Both use
//! the boot clock, which all local processes share. The check is thus independent of what the cluster reports.

use std::convert::Infallible;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::time::Duration;

use holdfast_base::env::OsClock;

/// Far shorter than the time between losing a node and restarting its workload.
const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(10);

/// One start of a lease's workload.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Run {
    /// The lease.
    pub lease: String,
    /// Boot time at which it started.
    pub first_ns: u64,
    /// Boot time of its last heartbeat.
    pub last_ns: u64,
    /// `<epoch>-<attempt>`, for messages.
    pub start: String,
}

/// Writes heartbeats until the process is killed.
///
/// # Errors
/// When the directory cannot be written.
pub fn beat(dir: &Path) -> io::Result<Infallible> {
    let env = |name| std::env::var(name).unwrap_or_default();
    let first_ns = OsClock.boot_ns();
    let start = format!("{}-{}", env("HOLDFAST_EPOCH"), env("HOLDFAST_ATTEMPT"));
    let file = File::create_new(dir.join(format!("{}.{start}.{first_ns}", env("HOLDFAST_LEASE"))))?;
    loop {
        file.write_all_at(&OsClock.boot_ns().to_le_bytes(), 0)?;
        std::thread::sleep(HEARTBEAT_INTERVAL);
    }
}

/// Reads all heartbeat files, sorted by lease and start time.
///
/// # Errors
/// When the directory cannot be read.
pub fn runs(dir: &Path) -> io::Result<Vec<Run>> {
    let mut found = Vec::new();
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
        let mut words = name.splitn(3, '.').map(str::to_owned);
        let (Some(lease), Some(start), Some(first)) = (words.next(), words.next(), words.next()) else {
            continue;
        };
        let (Ok(first_ns), Ok(last)) = (first.parse(), <[u8; 8]>::try_from(fs::read(&path)?)) else {
            // Killed before its first heartbeat.
            continue;
        };
        found.push(Run {
            lease,
            first_ns,
            last_ns: u64::from_le_bytes(last),
            start,
        });
    }
    found.sort_unstable();
    Ok(found)
}

/// Describes each run that started before an earlier run of the same lease had ended.
pub fn overlaps(runs: &[Run]) -> Vec<String> {
    let mut sorted: Vec<&Run> = runs.iter().collect();
    sorted.sort_unstable();
    let mut overlaps = Vec::new();
    // The current lease's run with the latest heartbeat so far.
    let mut latest: Option<&Run> = None;
    for run in sorted {
        match latest.filter(|latest| latest.lease == run.lease) {
            Some(other) if other.last_ns >= run.first_ns => {
                let both_ms = (other.last_ns.min(run.last_ns) - run.first_ns) / 1_000_000;
                overlaps.push(format!(
                    "{}: start {} and start {} both ran for {both_ms} ms",
                    run.lease, other.start, run.start
                ));
                if run.last_ns > other.last_ns {
                    latest = Some(run);
                }
            }
            _ => latest = Some(run),
        }
    }
    overlaps
}

released_names!(real::heartbeat);

#[cfg(test)]
mod tests {
    use super::*;

    fn run(lease: &str, start: &str, first_ns: u64, last_ns: u64) -> Run {
        Run {
            lease: lease.to_owned(),
            first_ns,
            last_ns,
            start: start.to_owned(),
        }
    }

    #[test]
    fn sequential_runs_and_different_leases_do_not_overlap() {
        let runs = [
            run("lease-1", "1-1", 0, 10),
            run("lease-1", "2-1", 11, 20),
            run("lease-2", "1-1", 5, 15),
        ];
        assert_eq!(overlaps(&runs), Vec::<String>::new());
    }

    #[test]
    fn overlapping_runs_are_caught() {
        let frozen_and_thawed = [
            run("lease-1", "1-1", 0, 30_000_000),
            run("lease-1", "2-1", 10_000_000, 90_000_000),
        ];
        let messages = overlaps(&frozen_and_thawed);
        assert_eq!(messages, ["lease-1: start 1-1 and start 2-1 both ran for 20 ms"]);
    }

    #[test]
    fn long_run_overlaps_every_run_inside_it() {
        let runs = [
            run("lease-1", "1-1", 0, 100),
            run("lease-1", "2-1", 10, 20),
            run("lease-1", "3-1", 50, 60),
        ];
        assert_eq!(overlaps(&runs).len(), 2);
    }

    #[test]
    fn reads_heartbeat_files_and_skips_empty_ones() {
        let dir = tempfile::tempdir().expect("create a temporary directory");
        let write = |name: &str, bytes: &[u8]| fs::write(dir.path().join(name), bytes).expect("write the file");
        write("lease-7.2-1.5", &9_u64.to_le_bytes());
        write("lease-7.3-1.6", b"");
        assert_eq!(runs(dir.path()).expect("read the runs"), [run("lease-7", "2-1", 5, 9)]);
    }
}
