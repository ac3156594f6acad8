//! Runs blocking disk I/O from async code, on tokio or in the simulator, where it takes no time.
//!
//! Once started, an operation runs to completion even if its future is dropped.

use std::future::Future;

use openraft_rt::AsyncRuntime;
use openraft_rt_tokio::TokioRuntime;

/// A runtime with threads that may block.
pub trait Threads: AsyncRuntime {
    /// Runs `work` on a blocking thread and propagates its panic. Returns `None` if the runtime is shutting down.
    fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static)
    -> impl Future<Output = Option<T>> + Send;
}

/// Uses tokio's blocking pool. `AsyncRuntime`'s own method starts a thread per call, which is too costly for polling
/// every lease's directory.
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
