//! Keeps a bounded, redacted copy of the daemon's log for support bundles, across restarts.
//!
//! Bundles read the copy from memory and a dedicated thread writes the files, so a full or stalled disk blocks neither
//! bundles nor logging.

use std::collections::VecDeque;
use std::fs::{self, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{self, SyncSender};
use std::sync::{Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use holdfast_base::env::{Clock, OsClock};
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::Layer;
use tracing_subscriber::layer::Context;

use super::redact;

/// Size of each ring, and the size at which its file is rotated.
const BYTES_MAX: usize = 256 << 10;
/// Maximum lines queued for the disk; further lines stay in memory only.
const QUEUE: usize = 256;
const FLUSH_TIMEOUT: Duration = Duration::from_millis(500);

static HISTORY: OnceLock<History> = OnceLock::new();

/// Uses two ring buffers, so that lines caused by tenants cannot evict lines about the cluster.
struct History {
    cluster: Ring,
    other: Ring,
    writer: SyncSender<Job>,
}

enum Job {
    Append(&'static Path, String),
    Flush(mpsc::Sender<()>),
}

struct Ring {
    path: PathBuf,
    bytes: Mutex<VecDeque<u8>>,
}

impl Ring {
    fn load(path: PathBuf) -> Self {
        let bytes = Mutex::default();
        let ring = Self { path, bytes };
        for file in [&rotated(&ring.path), &ring.path] {
            for line in String::from_utf8_lossy(&fs::read(file).unwrap_or_default()).lines() {
                ring.push(line);
            }
        }
        ring
    }

    fn push(&self, line: &str) {
        let mut bytes = self.lock();
        while !bytes.is_empty() && bytes.len() + line.len() >= BYTES_MAX {
            while bytes.pop_front().is_some_and(|byte| byte != b'\n') {}
        }
        bytes.extend(line.as_bytes());
        bytes.push_back(b'\n');
    }

    fn text(&self) -> String {
        String::from_utf8_lossy(self.lock().make_contiguous()).into_owned()
    }

    fn lock(&self) -> MutexGuard<'_, VecDeque<u8>> {
        self.bytes.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn rotated(path: &Path) -> PathBuf {
    path.with_extension("log.1")
}

fn append(path: &Path, line: &str) -> io::Result<()> {
    if fs::metadata(path).is_ok_and(|file| file.len() + line.len() as u64 >= BYTES_MAX as u64) {
        fs::rename(path, rotated(path))?;
    }
    let mut file = OpenOptions::new().append(true).create(true).mode(0o600).open(path)?;
    file.write_all(format!("{line}\n").as_bytes())
}

/// Loads the lines of earlier runs from `directory`, and starts recording.
pub(in crate::boot) fn start(directory: &Path) {
    HISTORY.get_or_init(|| {
        let (writer, jobs) = mpsc::sync_channel(QUEUE);
        // Errors are ignored: the lines stay in memory, and logging a failed write would cause another.
        let _ = fs::create_dir(directory);
        let _ = std::thread::Builder::new().name("log-history".to_owned()).spawn(|| {
            for job in jobs {
                match job {
                    Job::Append(path, line) => drop(append(path, &line)),
                    Job::Flush(done) => drop(done),
                }
            }
        });
        let print = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            if let Some(location) = panic.location() {
                record(true, &format!("ERROR panicked at {location}"));
                flush();
            }
            print(panic);
        }));
        History {
            cluster: Ring::load(directory.join("cluster.log")),
            other: Ring::load(directory.join("other.log")),
            writer,
        }
    });
    let version = holdfast_client::release::current();
    record(true, &format!("INFO daemon started version={version}"));
}

/// Records the daemon's exit, and waits briefly for pending writes.
pub(in crate::boot) fn finish(error: Option<&str>) {
    match error {
        Some(error) => record(true, &format!("ERROR daemon failed: {}", redact::placeholder(error))),
        None => record(true, "INFO daemon stopped"),
    }
    flush();
}

fn flush() {
    let (done, flushed) = mpsc::channel();
    if HISTORY
        .get()
        .is_some_and(|history| history.writer.try_send(Job::Flush(done)).is_ok())
    {
        let _ = flushed.recv_timeout(FLUSH_TIMEOUT);
    }
}

fn record(is_cluster: bool, text: &str) {
    let Some(history) = HISTORY.get() else { return };
    let ring = if is_cluster { &history.cluster } else { &history.other };
    let now = jiff::Timestamp::from_millisecond(OsClock.wall_ms() as i64).unwrap_or_default();
    let line = format!("{now:.3} {text}");
    ring.push(&line);
    let _ = history.writer.try_send(Job::Append(&ring.path, line));
}

/// Returns all lines in the order of their timestamps.
pub(in crate::boot) fn text() -> String {
    let both = HISTORY
        .get()
        .map(|history| history.cluster.text() + &history.other.text());
    let mut lines = Vec::from_iter(both.as_deref().unwrap_or_default().split_inclusive('\n'));
    lines.sort_by_key(|line| line.split(' ').next());
    lines.concat()
}

/// Feeds the history. Debug lines may quote whole commands, and are left out.
pub(super) struct Recorder;

impl<S: Subscriber> Layer<S> for Recorder {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        if *event.metadata().level() <= Level::INFO {
            record(redact::is_cluster(event.metadata().target()), &redact::line(event));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_newest_lines_survive_a_restart_within_the_limit() -> io::Result<()> {
        let directory = tempfile::tempdir()?;
        let ring = Ring::load(directory.path().join("a.log"));
        for line in (0..1_000).map(|number| format!("{number:01023}")) {
            ring.push(&line);
            append(&ring.path, &line)?;
        }
        let text = ring.text();
        assert!(text.len() == BYTES_MAX && text.ends_with("999\n"));
        assert!(Ring::load(ring.path).text() == text);
        for file in fs::read_dir(&directory)? {
            assert!(file?.metadata()?.len() <= BYTES_MAX as u64);
        }
        Ok(())
    }
}
