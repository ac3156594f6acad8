//! Limits the share of time that scanning takes, without starving a job that saves often.

/// Scans in a row that find a save unsettled before a burst of as many scans without backoff.
const BURST_SCANS: u32 = 6;
/// Shorter backoffs need no bursts: they miss no save that the usual interval would catch.
const BURST_THRESHOLD_MS: u64 = 400;

/// Returns the minimum pause after a scan of `scan_ms`, when the last `unsettled` scans have found a save unsettled.
///
/// A save settles only if two scans see it unchanged. If the backoff exceeds the job's save interval, every scan finds
/// a new save, and only a burst can commit one. Scanning takes at most 20 % of the time, or a third with bursts.
pub(super) fn after(scan_ms: u64, unsettled: u32) -> u64 {
    match scan_ms * 4 {
        BURST_THRESHOLD_MS.. if unsettled % (2 * BURST_SCANS) >= BURST_SCANS => 0,
        backoff_ms => backoff_ms,
    }
}

#[cfg(test)]
mod tests {
    use super::after;

    #[test]
    fn slow_scans_of_unsettled_saves_alternate_between_backoff_and_bursts() {
        let pauses = [0, 5, 6, 11, 12, 18].map(|unsettled| after(300, unsettled));
        assert_eq!(pauses, [1_200, 1_200, 0, 0, 1_200, 0]);
        assert_eq!(after(60, 6), 240);
    }
}
