//! Raises the priority of the threads that heartbeats and node renewals depend on.
//!
//! Requires `CAP_SYS_NICE` or a suitable `RLIMIT_NICE`. Otherwise the threads keep the daemon's priority.

use holdfast_control::context::Shared;
use holdfast_executor::priority::{scheduling_policy, set_scheduling_policy};
use nix::libc;
use rustix::process::{Pid, getpid, getpriority_process, setpriority_process};
use rustix::thread::gettid;
use tokio::runtime::Handle;

/// The amount subtracted from the daemon's nice value, as `[on a learner, on a voter]`. A learner needs less, because
/// no quorum waits for its log.
type Boost = [i32; 2];
const RAFT: Boost = [0, 15];
const RENEWALS: Boost = [5, 15];
/// The connections to learners share locks with the Raft thread, so they must not starve either.
const CONNECTIONS: Boost = [0, 10];
const LOG_THREAD: &str = "holdfast-log";

/// Updates the priorities whenever this node becomes a voter or a learner. Each runtime has one worker thread.
pub(super) async fn follow(shared: &Shared, raft: &Handle, lease: &Handle, learners: &Handle) {
    let mut threads = Vec::from_iter(find_thread(LOG_THREAD).map(|thread| (thread, RAFT)));
    for (runtime, boost) in [(raft, RAFT), (lease, RENEWALS), (learners, CONNECTIONS)] {
        // Ask the thread for its ID: a lookup by name could match one of the runtime's blocking threads.
        threads.extend(runtime.spawn(async move { (gettid(), boost) }).await.ok());
    }
    threads.retain(|(thread, _)| stop_inheritance(*thread));
    let base = getpriority_process(Some(getpid())).unwrap_or(0);
    let (me, state, mut changes) = (shared.me, shared.state.clone(), shared.source.arranged());
    tokio::spawn(async move {
        let mut current = None;
        loop {
            let is_voter = state().cluster.voters.contains(&me);
            if current.replace(is_voter) != Some(is_voter) {
                for (thread, boost) in &threads {
                    if let Err(error) = setpriority_process(Some(*thread), base - boost[usize::from(is_voter)]) {
                        tracing::debug!(%error, "cannot raise a thread's priority");
                    }
                }
            }
            if changes.changed().await.is_none() {
                return;
            }
        }
    });
}

fn find_thread(name: &str) -> Option<Pid> {
    let mut tasks = std::fs::read_dir("/proc/self/task").ok()?.flatten();
    let task =
        tasks.find(|task| std::fs::read_to_string(task.path().join("comm")).is_ok_and(|comm| comm.trim() == name))?;
    Pid::from_raw(task.file_name().to_str()?.parse().ok()?)
}

/// Prevents child threads and processes from inheriting the thread's negative nice value. Returns false under a
/// non-default scheduling policy, which the operator must have chosen.
fn stop_inheritance(thread: Pid) -> bool {
    let thread = thread.as_raw_nonzero().get();
    scheduling_policy(thread) == Some(libc::SCHED_OTHER)
        && set_scheduling_policy(thread, libc::SCHED_OTHER | libc::SCHED_RESET_ON_FORK)
}
