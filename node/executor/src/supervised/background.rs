//! Runs steps that may block, such as a launch, on threads of their own.

use std::collections::BTreeSet;
use std::io::Write;
use std::os::unix::net::UnixStream;
use std::sync::{Arc, Mutex, PoisonError};
use std::thread;

use crate::assignment::RunKey;

/// At most one step per run, each with a result of type `T`.
#[derive(Debug)]
pub(super) struct Background<T> {
    /// Wakes the worker with a byte after each step. If `None`, results would not be collected promptly, so steps run
    /// on the caller's thread.
    pub wake: Option<Arc<UnixStream>>,
    pending: BTreeSet<RunKey>,
    results: Arc<Mutex<Vec<(RunKey, T)>>>,
}

impl<T: Send + 'static> Background<T> {
    pub(super) fn new() -> Self {
        Self {
            wake: None,
            pending: BTreeSet::new(),
            results: Arc::default(),
        }
    }

    pub(super) fn is_pending(&self, run: RunKey) -> bool {
        self.pending.contains(&run)
    }

    /// Starts a step whose result [`Self::finished`] will return.
    pub(super) fn start(&mut self, run: RunKey, step: impl FnOnce() -> T + Clone + Send + 'static) {
        assert!(self.pending.insert(run), "{run} already has a step in progress");
        let (results, wake) = (Arc::clone(&self.results), self.wake.clone());
        self.detach(move || {
            let result = (run, step());
            results.lock().unwrap_or_else(PoisonError::into_inner).push(result);
            if let Some(mut wake) = wake.as_deref() {
                // A full socket wakes its reader too.
                let _ = wake.write(&[1]);
            }
        });
    }

    /// Starts a step without a result. If the host is out of threads, the caller's thread runs it.
    pub(super) fn detach(&self, step: impl FnOnce() + Clone + Send + 'static) {
        let thread = thread::Builder::new().name("executor-step".into());
        if self.wake.is_none() || thread.spawn(step.clone()).is_err() {
            step();
        }
    }

    pub(super) fn finished(&mut self) -> Vec<(RunKey, T)> {
        let results = std::mem::take(&mut *self.results.lock().unwrap_or_else(PoisonError::into_inner));
        for (run, _) in &results {
            self.pending.remove(run);
        }
        results
    }
}
