//! Infers from when a file was open whether its writer was killed, and whether it is a save at all.

/// The daemon learns of a workload's end at most this long after its files were closed.
const EXIT_DETECTION_MS: u64 = 500;

/// The last time that a file was seen open for writing.
#[derive(Clone, Copy)]
pub(super) struct Writer {
    opened_ms: u64,
    /// It was opened for the final save, after the stop signal.
    is_last_save: bool,
    has_shrunk: bool,
    /// It has changed and kept its size.
    is_updated: bool,
    /// When it was closed, and whether that was after the stop signal.
    closed: Option<(u64, bool)>,
}

impl Writer {
    /// Updates the state from one scan. If the file has changed, `change` compares its size with the previous scan's.
    pub(super) fn observe(
        last: Option<Self>,
        open: bool,
        change: Option<std::cmp::Ordering>,
        stopping: bool,
        now_ms: u64,
    ) -> Option<Self> {
        let mut writer = match last.filter(|last| last.closed.is_none()) {
            Some(writer) => Self {
                is_updated: writer.is_updated || change.is_some_and(|size| size.is_eq()),
                ..writer
            },
            None if open => Self {
                opened_ms: now_ms,
                is_last_save: stopping,
                has_shrunk: false,
                is_updated: false,
                closed: None,
            },
            None => return last.filter(|_| change.is_none()),
        };
        writer.has_shrunk |= change.is_some_and(|size| size.is_lt());
        writer.closed = (!open).then_some((now_ms, stopping));
        Some(writer)
    }

    /// Whether the stop signal may have killed its writer. Only the exit code can confirm that.
    pub(super) fn is_stopped(self) -> bool {
        !self.is_last_save && self.closed.is_some_and(|(_, stopping)| stopping)
    }

    /// Whether the file may have been closed by the death of the workload, whose exit was detected at `now_ms`.
    pub(super) fn has_died(self, is_killed: bool, now_ms: u64) -> bool {
        self.is_stopped()
            || (is_killed
                && self
                    .closed
                    .is_some_and(|(closed_ms, _)| now_ms < closed_ms + EXIT_DETECTION_MS))
    }

    /// Whether the job updates the file in place, like a database or a mapped array. A save, by contrast, truncates
    /// its file and only appends.
    pub(super) fn is_updated(self) -> bool {
        self.is_updated && !self.has_shrunk
    }

    /// How long the file has been open, or was.
    pub(super) fn open_ms(self, now_ms: u64) -> u64 {
        let until_ms = self.closed.map_or(now_ms, |(closed_ms, _)| closed_ms);
        until_ms.saturating_sub(self.opened_ms)
    }
}
