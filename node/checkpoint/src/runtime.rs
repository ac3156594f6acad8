//! Tasks, timers and blocking threads behind one object, so that the daemon and the simulator run the same compiled code.

use std::pin::pin;
use std::time::Duration;

use futures_util::future::{BoxFuture, Either, select};
use holdfast_transfer::runs::Spawn;
use holdfast_transfer::threads::Threads;
use tokio::sync::oneshot;

type Work = Box<dyn FnOnce() + Send>;

/// An async runtime.
#[derive(Clone)]
pub struct Runtime {
    spawn: Spawn,
    sleep: fn(Duration) -> BoxFuture<'static, ()>,
    blocking: fn(Work) -> BoxFuture<'static, Option<()>>,
}

impl Runtime {
    /// Wraps `RT`. `spawn` must work from any thread.
    pub fn new<RT: Threads>(spawn: Spawn) -> Self {
        Self {
            spawn,
            sleep: |time| Box::pin(RT::sleep(time)),
            blocking: |work| Box::pin(RT::blocking(work)),
        }
    }

    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        (self.spawn)(Box::pin(task));
    }

    pub(crate) fn sleep(&self, ms: u64) -> BoxFuture<'static, ()> {
        (self.sleep)(Duration::from_millis(ms))
    }

    pub(crate) async fn timeout<T>(&self, ms: u64, task: impl Future<Output = T>) -> Option<T> {
        match select(pin!(task), self.sleep(ms)).await {
            Either::Left((done, _)) => Some(done),
            Either::Right(_) => None,
        }
    }

    pub(crate) async fn blocking<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> T {
        let (send, result) = oneshot::channel();
        (self.blocking)(Box::new(move || drop(send.send(work())))).await;
        match result.await {
            Ok(done) => done,
            // The runtime is shutting down and will drop this task.
            Err(_) => std::future::pending().await,
        }
    }
}
