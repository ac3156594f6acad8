//! The work that leases run while their nodes fail: it writes down when it runs, so that two copies at once are seen.
//!
//! Every start has a file of its own: the name says when it first ran, the content when it last did, by the boot clock,
//! which all processes of a machine share. The one rule: what the cluster believes of its work is not asked.

use std::convert::Infallible;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::time::Duration;

use holdfast_base::env::OsClock;

/// How often work notes that it runs: far below the time between a loss and the next start.
const BEAT: Duration = Duration::from_millis(10);

/// One start of a lease's work.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Run {
    /// The lease.
    pub lease: String,
    /// When it first ran.
    pub first_ns: u64,
    /// When it last did.
    pub last_ns: u64,
    /// Its epoch and attempt, for people.
    pub start: String,
}

/// Runs until it is ended.
///
/// # Errors
/// When the folder cannot be written.
pub fn beat(folder: &Path) -> io::Result<Infallible> {
    let word = |name| std::env::var(name).unwrap_or_default();
    let first_ns = OsClock.boot_ns();
    let start = format!("{}-{}", word("HOLDFAST_EPOCH"), word("HOLDFAST_ATTEMPT"));
    let file = File::create_new(folder.join(format!("{}.{start}.{first_ns}", word("HOLDFAST_LEASE"))))?;
    loop {
        file.write_all_at(&OsClock.boot_ns().to_le_bytes(), 0)?;
        std::thread::sleep(BEAT);
    }
}

/// Reads what all starts wrote down.
///
/// # Errors
/// When the folder cannot be read.
pub fn runs(folder: &Path) -> io::Result<Vec<Run>> {
    let mut found = Vec::new();
    for entry in fs::read_dir(folder)? {
        let path = entry?.path();
        let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
        let mut words = name.splitn(3, '.').map(str::to_owned);
        let (Some(lease), Some(start), Some(first)) = (words.next(), words.next(), words.next()) else {
            continue;
        };
        let (Ok(first_ns), Ok(last)) = (first.parse(), <[u8; 8]>::try_from(fs::read(&path)?)) else {
            // It was ended before it noted anything.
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

/// Names the starts that began before an earlier one of the same lease had last run.
pub fn doubles(runs: &[Run]) -> Vec<String> {
    let mut sorted: Vec<&Run> = runs.iter().collect();
    sorted.sort_unstable();
    let mut doubles = Vec::new();
    // The start that ran until latest so far.
    let mut latest: Option<&Run> = None;
    for run in sorted {
        match latest.filter(|latest| latest.lease == run.lease) {
            Some(other) if other.last_ns >= run.first_ns => {
                let both_ms = (other.last_ns.min(run.last_ns) - run.first_ns) / 1_000_000;
                doubles.push(format!(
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
    doubles
}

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
    fn one_after_the_other_and_different_leases_are_right() {
        let runs = [
            run("lease-1", "1-1", 0, 10),
            run("lease-1", "2-1", 11, 20),
            run("lease-2", "1-1", 5, 15),
        ];
        assert_eq!(doubles(&runs), Vec::<String>::new());
    }

    #[test]
    fn start_before_the_end_of_an_earlier_one_is_caught() {
        let frozen_and_thawed = [
            run("lease-1", "1-1", 0, 30_000_000),
            run("lease-1", "2-1", 10_000_000, 90_000_000),
        ];
        let told = doubles(&frozen_and_thawed);
        assert_eq!(told, ["lease-1: start 1-1 and start 2-1 both ran for 20 ms"]);
    }

    #[test]
    fn start_behind_a_short_one_is_held_against_the_long_one_before() {
        let runs = [
            run("lease-1", "1-1", 0, 100),
            run("lease-1", "2-1", 10, 20),
            run("lease-1", "3-1", 50, 60),
        ];
        assert_eq!(doubles(&runs).len(), 2);
    }

    #[test]
    fn what_a_start_wrote_is_read_and_one_that_never_ran_is_passed_over() {
        let folder = tempfile::tempdir().expect("there is room for a folder");
        let write = |name: &str, bytes: &[u8]| fs::write(folder.path().join(name), bytes).expect("it is writable");
        write("lease-7.2-1.5", &9_u64.to_le_bytes());
        write("lease-7.3-1.6", b"");
        assert_eq!(runs(folder.path()).expect("it is there"), [run("lease-7", "2-1", 5, 9)]);
    }
}
