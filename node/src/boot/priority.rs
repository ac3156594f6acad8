//! Raises the priority of the threads that heartbeats and node renewals depend on.
//!
//! It needs `CAP_SYS_NICE` or a suitable `RLIMIT_NICE`. Without either, they keep the daemon's priority.

use holdfast_control::context::Shared;
use holdfast_executor::priority::{scheduling_policy, set_scheduling_policy};
use nix::libc;
use rustix::process::{Pid, getpid, getpriority_process, setpriority_process};
use rustix::thread::gettid;
use tokio::runtime::Handle;

/// How far below the daemon's nice value a thread runs, on a learner and on a voter. No quorum waits for a learner's log.
type Boost = [i32; 2];
const RAFT: Boost = [0, 15];
const RENEWALS: Boost = [5, 15];
/// The connections to learners share locks with the Raft thread, so they must not starve either.
const CONNECTIONS: Boost = [0, 10];
const LOG_THREAD: &str = "holdfast-log";

/// Keeps the priorities in step with this node's vote. Each of the runtimes has one thread.
pub(super) async fn follow(shared: &Shared, raft: &Handle, lease: &Handle, learners: &Handle) {
    let mut threads = Vec::from_iter(find_thread(LOG_THREAD).map(|thread| (thread, RAFT)));
    for (runtime, boost) in [(raft, RAFT), (lease, RENEWALS), (learners, CONNECTIONS)] {
        // Not by name, which a runtime's blocking threads share.
        threads.extend(runtime.spawn(async move { (gettid(), boost) }).await.ok());
    }
    threads.retain(|(thread, _)| stop_inheritance(*thread));
    let base = getpriority_process(Some(getpid())).unwrap_or(0);
    let (me, state, mut arranged) = (shared.me, shared.state.clone(), shared.source.arranged());
    tokio::spawn(async move {
        let mut current = None;
        loop {
            let votes = state().cluster.voters.contains(&me);
            if current.replace(votes) != Some(votes) {
                for (thread, boost) in &threads {
                    if let Err(error) = setpriority_process(Some(*thread), base - boost[usize::from(votes)]) {
                        tracing::debug!(%error, "cannot raise a thread's priority");
                    }
                }
            }
            if arranged.changed().await.is_none() {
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

/// Makes the threads and processes that this thread starts lose a negative nice value. Fails under any scheduling policy but the
/// default, which would be the operator's choice.
fn stop_inheritance(thread: Pid) -> bool {
    let thread = thread.as_raw_nonzero().get();
    scheduling_policy(thread) == Some(libc::SCHED_OTHER)
        && set_scheduling_policy(thread, libc::SCHED_OTHER | libc::SCHED_RESET_ON_FORK)
}
