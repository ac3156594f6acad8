//! A preparation in progress: its cancellation, deadline and progress reports.

use std::io;
use std::sync::Mutex;

use holdfast_executor::assignment::RunKey;
use holdfast_proto::fields::Entity;
use holdfast_proto::id::TenantId;
use holdfast_storage::machine::State;

use crate::context::JobContext;
use crate::{lock, scratch};

/// Longest preparation. It holds GPUs and is not billed.
const PREPARE_MS_MAX: u64 = 60 * 60_000;
/// Time between two progress reports of one lease, each of which is a log entry.
const REPORT_EVERY_MS: u64 = 5_000;

/// A `Cell` that the threads of one preparation share.
#[derive(Default)]
pub(crate) struct SyncCell<T>(Mutex<T>);

impl<T: Copy> SyncCell<T> {
    pub(crate) fn new(value: T) -> Self {
        Self(Mutex::new(value))
    }

    pub(crate) fn get(&self) -> T {
        *lock(&self.0)
    }

    pub(crate) fn set(&self, value: T) {
        *lock(&self.0) = value;
    }
}

/// A download for a run that is not placed yet. It has no directory, reports nothing and evicts nothing.
pub(crate) struct Prefetch {
    pub(crate) is_wanted: Box<dyn Fn(&State) -> bool + Sync>,
    /// The run may never come, so it takes only space that nothing else needs.
    pub(crate) is_speculative: bool,
}

/// The context for preparing one run. All calls block.
pub(crate) struct Preparation<'a> {
    pub(crate) context: &'a JobContext,
    pub(crate) tenant: &'a TenantId,
    /// See [`crate::cache_scope::of`].
    pub(crate) scope: String,
    pub(crate) run: RunKey,
    rank: u32,
    pub(crate) began_ms: u64,
    next_report_ms: SyncCell<u64>,
    warnings: Mutex<Vec<String>>,
    /// The first failure among parallel steps, which stops the others.
    failure: Mutex<Option<io::Error>>,
    /// Whether this rank reports its warnings.
    shows_warnings: SyncCell<bool>,
    /// A check of this try failed because this node's disk is full.
    pub(crate) is_disk_full: SyncCell<bool>,
    /// The failure is permanent, so there is no retry.
    pub(crate) is_error_permanent: SyncCell<bool>,
    pub(crate) prefetch: Option<Prefetch>,
}

impl<'a> Preparation<'a> {
    pub(crate) fn new(context: &'a JobContext, tenant: &'a TenantId, run: RunKey, rank: u32) -> Self {
        Self {
            context,
            tenant,
            scope: crate::cache_scope::of(&(context.state)(), tenant, &Entity::Lease(run.lease)),
            run,
            rank,
            began_ms: context.clock.boot_ms(),
            next_report_ms: SyncCell::new(0),
            warnings: Mutex::default(),
            failure: Mutex::default(),
            shows_warnings: SyncCell::new(rank == 0),
            is_disk_full: SyncCell::new(false),
            is_error_permanent: SyncCell::new(false),
            prefetch: None,
        }
    }

    /// Fails once the run is no longer wanted, has taken too long, or lacks disk space for this much more.
    pub(crate) fn check(&self, bytes: u64) -> io::Result<()> {
        let state = (self.context.state)();
        let is_wanted = match &self.prefetch {
            Some(prefetch) => (prefetch.is_wanted)(&state),
            None => {
                let lease = state.leases.get(&self.run.lease);
                let placement = lease.filter(|lease| lease.end_reason().is_none());
                let placement = placement.and_then(|lease| lease.placement.as_ref());
                placement.is_some_and(|placement| placement.epoch == self.run.epoch && !placement.given_up)
            }
        };
        if self.has_failed() {
            return Err(io::Error::other("another step has failed"));
        }
        if !is_wanted {
            return Err(io::Error::other("the lease has ended or moved"));
        }
        if self.context.clock.boot_ms() > self.began_ms + PREPARE_MS_MAX {
            return Err(io::Error::other(format!(
                "not ready after {} minutes",
                PREPARE_MS_MAX / 60_000
            )));
        }
        if self.is_speculative() && !scratch::Disk::of(self.context).can_spare(bytes) {
            return Err(io::Error::other("the node's disk has no space to spare"));
        }
        if self.prefetch.is_some() {
            return self.context.check_room(bytes);
        }
        scratch::make_room(self.context, self.tenant, bytes).inspect_err(|error| {
            if error.kind() == io::ErrorKind::StorageFull {
                self.is_disk_full.set(true);
            }
        })
    }

    pub(crate) fn is_speculative(&self) -> bool {
        self.prefetch.as_ref().is_some_and(|prefetch| prefetch.is_speculative)
    }

    /// Runs two steps at once. After a failure, [`Self::check`] fails until [`Self::take_failure`] is called.
    pub(crate) fn in_parallel<A: Send, B>(
        &self,
        first: impl FnOnce() -> io::Result<A> + Send,
        second: impl FnOnce() -> io::Result<B>,
    ) -> io::Result<(A, B)> {
        let record = |error| {
            lock(&self.failure).get_or_insert(error);
            io::Error::other("a step has failed")
        };
        std::thread::scope(|scope| {
            let first = std::thread::Builder::new().spawn_scoped(scope, || first().map_err(record))?;
            let second = second().map_err(record);
            let first = first.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
            Ok((first?, second?))
        })
    }

    /// Whether a parallel step has failed.
    pub(crate) fn has_failed(&self) -> bool {
        lock(&self.failure).is_some()
    }

    /// Replaces the result of [`Self::in_parallel`] with its first failure, which later ones may only be effects of.
    pub(crate) fn take_failure<T>(&self, result: io::Result<T>) -> io::Result<T> {
        lock(&self.failure).take().map_or(result, Err)
    }

    /// Reports progress, at most once per `REPORT_EVERY_MS`. In a gang, only rank 0 reports.
    pub(crate) fn progress(&self, text: impl FnOnce() -> String) {
        let now_ms = self.context.clock.boot_ms();
        if self.rank == 0 && self.prefetch.is_none() && now_ms >= self.next_report_ms.get() {
            self.next_report_ms.set(now_ms + REPORT_EVERY_MS);
            self.context.report(self.run, &text());
        }
    }

    /// Adds a warning to the last report, which is the only one that a lease keeps.
    pub(crate) fn warn(&self, text: String) {
        let mut warnings = lock(&self.warnings);
        if !warnings.contains(&text) {
            warnings.push(text);
        }
    }

    /// Adds a warning that rank 0 may not have.
    pub(crate) fn warn_from_any_rank(&self, text: String) {
        self.shows_warnings.set(true);
        self.warn(text);
    }

    /// Replaces the progress with the failure, or else with the warnings.
    pub(crate) fn finish(&self, failure: Option<&str>) {
        let warnings = std::mem::take(&mut *lock(&self.warnings));
        let warning =
            (self.shows_warnings.get() && !warnings.is_empty()).then(|| format!("Warning: {}", warnings.join("; ")));
        if let Some(text) = failure.or(warning.as_deref()).or(self.has_reported().then_some("")) {
            self.context.report(self.run, text);
        }
    }

    /// Whether progress has been reported.
    pub(crate) fn has_reported(&self) -> bool {
        self.next_report_ms.get() > 0
    }
}
