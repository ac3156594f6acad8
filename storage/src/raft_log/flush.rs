//! Drives the log writer: from a thread in production, or from a task in the simulator. No other module depends on
//! which.
//!
//! Both take the queued jobs as one group, so the fsync in progress is the batching window. A busy log thus shares each
//! fsync among hundreds of entries without a timer.

use std::collections::VecDeque;
use std::future::Future;
use std::sync::{Arc, Mutex, mpsc};
use std::thread;
use std::time::Duration;

use openraft::AsyncRuntime;
use openraft::async_runtime::watch::{WatchReceiver, WatchSender};
use openraft::type_config::TypeConfigExt;
use openraft::type_config::alias::{WatchReceiverOf, WatchSenderOf};

use super::lock;
use super::writer::{Job, Writer};
use crate::types::Types;

/// The job and byte limits of a group bound its first job's latency. The last job may exceed the byte limit.
const GROUP_JOBS_MAX: usize = 4096;
const GROUP_BYTES_MAX: usize = 4 << 20;

/// Takes the next group off the queue.
fn group<RT: AsyncRuntime>(mut queued: impl Iterator<Item = Job<RT>>) -> Vec<Job<RT>> {
    let mut jobs = Vec::new();
    let mut bytes = 0;
    while jobs.len() < GROUP_JOBS_MAX && bytes < GROUP_BYTES_MAX {
        let Some(job) = queued.next() else { break };
        bytes += job.estimated_bytes();
        jobs.push(job);
    }
    jobs
}

/// The job queue between the log handle and the writer.
pub(super) trait Queue<RT: AsyncRuntime>: Send + Sync {
    /// Enqueues a job. Returns false if the writer has exited.
    fn push(&self, job: Job<RT>) -> bool;
}

/// Callbacks from the log thread, for measuring fsync latency.
pub trait SyncObserver: Send {
    /// Called before a group is written, since a stalled disk can block writes too.
    #[doc(hidden)]
    fn writes(&mut self) {}
    /// Called after a group is written, before its fsync.
    fn begins(&mut self);
    /// Called after the fsync, once the group's jobs are completed.
    fn ends(&mut self);
}

/// The writer thread. It exits once all log handles are dropped.
#[derive(Debug)]
pub struct LogThread(thread::JoinHandle<()>);

impl LogThread {
    /// Waits for the thread to flush its jobs and exit.
    pub fn join(self) {
        // A panic in the thread has been reported by the panic hook and has failed every waiting job.
        let _ = self.0.join();
    }
}

struct ThreadQueue<RT: AsyncRuntime>(mpsc::Sender<Job<RT>>);

impl<RT: AsyncRuntime> Queue<RT> for ThreadQueue<RT> {
    fn push(&self, job: Job<RT>) -> bool {
        self.0.send(job).is_ok()
    }
}

pub(super) fn start_thread<RT: AsyncRuntime>(
    writer: Writer,
    observer: Option<Box<dyn SyncObserver>>,
) -> std::io::Result<(Arc<dyn Queue<RT>>, LogThread)> {
    let (sender, receiver) = mpsc::channel();
    let thread = thread::Builder::new()
        .name("holdfast-log".into())
        .spawn(move || drain(writer, &receiver, observer))?;
    Ok((Arc::new(ThreadQueue(sender)), LogThread(thread)))
}

fn drain<RT: AsyncRuntime>(
    mut writer: Writer,
    jobs: &mpsc::Receiver<Job<RT>>,
    mut observer: Option<Box<dyn SyncObserver>>,
) {
    let mut preallocator = None;
    while let Ok(first) = jobs.recv() {
        if let Some(observer) = &mut observer {
            observer.writes();
        }
        let group = writer.write(group(std::iter::once(first).chain(jobs.try_iter())));
        if let Some(observer) = &mut observer {
            observer.begins();
        }
        let preallocation = writer.finish(group);
        if let Some(observer) = &mut observer {
            observer.ends();
        }
        if let Some(preallocation) = preallocation {
            // Zeroing a segment takes as long as many fsyncs. If the spawn fails, the writer creates the segment
            // itself.
            preallocator = thread::Builder::new()
                .name("holdfast-segment".into())
                .spawn(move || preallocation.run())
                .ok();
        }
    }
    // Leave no thread writing to the directory, which may be reopened right away.
    if let Some(preallocator) = preallocator {
        let _ = preallocator.join();
    }
    writer.close();
}

struct TaskQueue<RT: AsyncRuntime> {
    jobs: Jobs<RT>,
    /// In a mutex because not every runtime's sender is `Sync`.
    wake: Mutex<WatchSenderOf<Types<RT>, u64>>,
}

type Jobs<RT> = Arc<Mutex<VecDeque<Job<RT>>>>;

impl<RT: AsyncRuntime> Queue<RT> for TaskQueue<RT> {
    fn push(&self, job: Job<RT>) -> bool {
        let number = job.number;
        lock(&self.jobs).push_back(job);
        lock(&self.wake).send(number).is_ok()
    }
}

/// Creates a queue and its writer task, which the caller spawns.
///
/// `sync_time` gives the latency of each fsync. A crash during that time loses the group, as on a real disk.
pub(super) fn start_task<RT: AsyncRuntime>(
    writer: Writer,
    sync_time: impl FnMut() -> Duration + Send + 'static,
) -> (Arc<dyn Queue<RT>>, impl Future<Output = ()> + Send + 'static) {
    let (wake, woken) = Types::<RT>::watch_channel(0);
    let jobs = Jobs::<RT>::default();
    (
        Arc::new(TaskQueue {
            jobs: jobs.clone(),
            wake: Mutex::new(wake),
        }),
        serve(writer, jobs, woken, sync_time),
    )
}

async fn serve<RT: AsyncRuntime>(
    mut writer: Writer,
    jobs: Jobs<RT>,
    mut woken: WatchReceiverOf<Types<RT>, u64>,
    mut sync_time: impl FnMut() -> Duration + Send + 'static,
) {
    loop {
        let waiting = {
            let mut jobs = lock(&jobs);
            group(std::iter::from_fn(|| jobs.pop_front()))
        };
        if waiting.is_empty() {
            if woken.changed().await.is_err() {
                break;
            }
            continue;
        }
        let group = writer.write(waiting);
        RT::sleep(sync_time()).await;
        if let Some(preallocation) = writer.finish(group) {
            preallocation.run();
        }
    }
    writer.close();
}
