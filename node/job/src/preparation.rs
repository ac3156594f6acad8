//! A preparation in progress: its cancellation, deadline and progress reports.

use std::cell::{Cell, RefCell};
use std::io;

use holdfast_executor::assignment::RunKey;
use holdfast_proto::id::TenantId;

use crate::context::JobContext;
use crate::scratch;

/// Longest preparation. It holds GPUs and is not billed.
const PREPARE_MS_MAX: u64 = 60 * 60_000;
/// Time between two progress reports of one lease, each of which is a log entry.
const REPORT_EVERY_MS: u64 = 5_000;

/// The context for preparing one run. All calls block.
pub(crate) struct Preparation<'a> {
    pub(crate) context: &'a JobContext,
    pub(crate) tenant: &'a TenantId,
    /// See [`crate::cache_scope::of`].
    pub(crate) scope: String,
    pub(crate) run: RunKey,
    rank: u32,
    pub(crate) began_ms: u64,
    next_report_ms: Cell<u64>,
    warnings: RefCell<Vec<String>>,
    /// Whether this rank reports its warnings.
    shows_warnings: Cell<bool>,
    /// The last check failed because this node's disk is full.
    pub(crate) is_disk_full: Cell<bool>,
    /// The failure is permanent, so there is no retry.
    pub(crate) is_error_permanent: Cell<bool>,
    /// This is a failover prefetch for a run that is not placed yet. It has no directory, reports nothing and evicts
    /// nothing.
    pub(crate) is_standby: bool,
}

impl<'a> Preparation<'a> {
    pub(crate) fn new(context: &'a JobContext, tenant: &'a TenantId, run: RunKey, rank: u32) -> Self {
        Self {
            context,
            tenant,
            scope: crate::cache_scope::of(&(context.state)(), tenant, run.lease),
            run,
            rank,
            began_ms: context.clock.boot_ms(),
            next_report_ms: Cell::new(0),
            warnings: RefCell::default(),
            shows_warnings: Cell::new(rank == 0),
            is_disk_full: Cell::new(false),
            is_error_permanent: Cell::new(false),
            is_standby: false,
        }
    }

    /// Fails once the run is no longer wanted, has taken too long, or lacks disk space for this much more.
    pub(crate) fn check(&self, bytes: u64) -> io::Result<()> {
        let state = (self.context.state)();
        let lease = state
            .leases
            .get(&self.run.lease)
            .filter(|lease| lease.end_reason().is_none());
        let placement = lease.and_then(|lease| lease.placement.as_ref());
        let placement = placement.filter(|placement| placement.epoch == self.run.epoch && !placement.given_up);
        let is_wanted = match placement {
            Some(placement) => !self.is_standby || placement.member(self.context.node).is_some(),
            None => self.is_standby && lease.is_some_and(|lease| state.standby_of(lease).contains(&self.context.node)),
        };
        if !is_wanted {
            return Err(io::Error::other("the lease has ended or moved"));
        }
        if self.context.clock.boot_ms() > self.began_ms + PREPARE_MS_MAX {
            return Err(io::Error::other(format!(
                "not ready after {} minutes",
                PREPARE_MS_MAX / 60_000
            )));
        }
        if self.is_standby {
            return self.context.check_room(bytes);
        }
        let room = scratch::make_room(self.context, self.tenant, bytes);
        self.is_disk_full.set(
            room.as_ref()
                .is_err_and(|error| error.kind() == io::ErrorKind::StorageFull),
        );
        room
    }

    /// Reports progress, at most once per `REPORT_EVERY_MS`. In a gang, only rank 0 reports.
    pub(crate) fn progress(&self, text: impl FnOnce() -> String) {
        let now_ms = self.context.clock.boot_ms();
        if self.rank == 0 && !self.is_standby && now_ms >= self.next_report_ms.get() {
            self.next_report_ms.set(now_ms + REPORT_EVERY_MS);
            self.context.report(self.run, &text());
        }
    }

    /// Adds a warning to the last report, which is the only one that a lease keeps.
    pub(crate) fn warn(&self, text: String) {
        let mut warnings = self.warnings.borrow_mut();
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
        let warnings = self.warnings.take();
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
