//! Where transfers run: an async runtime that also has threads for work on the disk.
//!
//! The production node carries on tokio, the simulator on a runtime of its own, where the disk takes no time. The rule kept
//! here: work that was begun is finished, whether somebody waits for it or not.

use std::future::Future;

use openraft_rt::AsyncRuntime;
use openraft_rt_tokio::TokioRuntime;

/// A runtime with threads that may block.
pub trait Threads: AsyncRuntime {
    /// Runs work away from the async tasks. None when the runtime shuts down; a panic of the work goes on here.
    fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static)
    -> impl Future<Output = Option<T>> + Send;
}

/// On tokio's pool: the runtime's own way starts a thread for each call, which a look at every lease's folder would do all day.
impl Threads for TokioRuntime {
    async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Option<T> {
        match tokio::task::spawn_blocking(work).await {
            Ok(done) => Some(done),
            Err(error) => error
                .try_into_panic()
                .map_or(None, |panic| std::panic::resume_unwind(panic)),
        }
    }
}
