//! Runs blocking uploads in parallel.

use std::io;
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::mpsc::{SyncSender, sync_channel};

use crate::lock;

/// Upload threads. Each holds at most one part in memory.
const WORKERS: usize = 8;
/// This many consecutive failures indicate a problem with the bucket, so no more uploads start.
const FAILURES_MAX: usize = 32;

type Task<'a> = Box<dyn FnOnce() -> io::Result<()> + Send + 'a>;

/// A thread pool for uploads. One failure does not stop the others.
pub(crate) struct Pool<'a, 'b> {
    tasks: SyncSender<Task<'a>>,
    failures: &'b Failures,
}

#[derive(Default)]
struct Failures {
    first: Mutex<Option<io::Error>>,
    in_a_row: AtomicUsize,
}

impl Failures {
    fn record(&self, result: io::Result<()>) {
        let Err(error) = result else {
            return self.in_a_row.store(0, Relaxed);
        };
        self.in_a_row.fetch_add(1, Relaxed);
        lock(&self.first).get_or_insert(error);
    }

    fn check(&self) -> io::Result<()> {
        match self.in_a_row.load(Relaxed) {
            ..FAILURES_MAX => Ok(()),
            _ => Err(io::Error::other("too many uploads failed")),
        }
    }
}

impl<'a> Pool<'a, '_> {
    /// Waits for a free worker and hands it the upload.
    pub(crate) fn spawn(&self, task: impl FnOnce() -> io::Result<()> + Send + 'a) -> io::Result<()> {
        self.failures.check()?;
        self.tasks
            .send(Box::new(task))
            .map_err(|_| io::ErrorKind::BrokenPipe.into())
    }

    /// Runs a multipart upload on this thread, because its parts are parallel already.
    pub(crate) fn run(&self, task: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
        self.failures.check().map(|()| self.failures.record(task()))
    }
}

/// Waits for all the uploads that `produce` starts, and returns the first error.
pub(crate) fn in_parallel<'a>(produce: impl FnOnce(Pool<'a, '_>) -> io::Result<()>) -> io::Result<()> {
    let (tasks, queue) = sync_channel::<Task<'a>>(0);
    let (queue, failures) = (Mutex::new(queue), &Failures::default());
    let work = || std::iter::from_fn(|| lock(&queue).recv().ok()).for_each(|task| failures.record(task()));
    let produced = std::thread::scope(move |scope| {
        for _ in 0..WORKERS {
            std::thread::Builder::new().spawn_scoped(scope, work)?;
        }
        produce(Pool { tasks, failures })
    });
    lock(&failures.first).take().map_or(produced, Err)
}
