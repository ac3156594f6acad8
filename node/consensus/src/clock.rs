//! Cluster time on one replica: a thread-safe [`Stamper`] fed by applied entries and the local clocks.
//!
//! The boot clock and the wall clock are read together here, so the stamper always gets a consistent pair.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use holdfast_base::env::Clock;
use holdfast_proto::time::{Span, Timestamp};

use crate::stamp::{Reading, Stamper};

/// Returns the timestamp of the last applied entry.
pub type AppliedStamp = Arc<dyn Fn() -> Timestamp + Send + Sync>;

/// A replica's estimate of cluster time, shared by its tasks.
pub struct ClusterClock {
    clock: Arc<dyn Clock>,
    applied_stamp: AppliedStamp,
    /// Last log index on disk at startup. Timestamps up to there are replayed and do not reflect the current time.
    replayed_to: u64,
    last_applied: Mutex<LastApplied>,
    stamper: Mutex<Stamper>,
}

/// The timestamp of the last applied entry, and whether log replay has finished.
#[derive(Debug, Clone, Copy)]
struct LastApplied {
    stamp: Timestamp,
    /// Whether every entry that was on disk at startup has been applied.
    replayed: bool,
}

impl ClusterClock {
    /// Starts from the last applied timestamp. `replayed_to` is the last log index on disk.
    pub fn new(clock: Arc<dyn Clock>, applied_stamp: AppliedStamp, replayed_to: u64) -> Self {
        let now = reading(&*clock);
        let stamp = applied_stamp();
        let stamper = Mutex::new(Stamper::new(stamp, now));
        let last_applied = Mutex::new(LastApplied { stamp, replayed: false });
        Self {
            clock,
            applied_stamp,
            replayed_to,
            last_applied,
            stamper,
        }
    }

    /// Milliseconds since this machine booted.
    pub fn boot_ms(&self) -> u64 {
        self.clock.boot_ms()
    }

    /// This machine's wall clock, in Unix milliseconds.
    pub fn wall_ms(&self) -> u64 {
        self.clock.wall_ms()
    }

    /// Records that the entry at `index` has been applied.
    ///
    /// No-op and membership entries have no timestamp and leave the time alone. Treating the previous timestamp as
    /// theirs would set an idle cluster's time back to its last command, and a new cluster's to 1970.
    pub fn applied(&self, index: u64) {
        let (mut last_applied, stamp) = self.follow_rewind();
        let live = last_applied.replayed;
        last_applied.replayed |= index > self.replayed_to;
        if stamp == last_applied.stamp {
            return;
        }
        // This is a system call, so make it at most once per second of cluster time.
        if live && stamp.0 / 1_000 != last_applied.stamp.0 / 1_000 {
            self.read_ntp_status();
        }
        last_applied.stamp = stamp;
        self.with(|stamper, now| stamper.applied(stamp, live, now));
    }

    /// Reads the applied timestamp and rewinds the stamper if it has decreased. Call this before reading the time:
    /// against a rewound state, the old time would expire every lease.
    fn follow_rewind(&self) -> (MutexGuard<'_, LastApplied>, Timestamp) {
        let mut last_applied = self.last_applied.lock().unwrap_or_else(PoisonError::into_inner);
        let stamp = (self.applied_stamp)();
        if stamp < last_applied.stamp {
            last_applied.stamp = stamp;
            self.with(|stamper, now| stamper.rewind(stamp, now));
        }
        (last_applied, stamp)
    }

    /// Records that subsequent entries come from another leader.
    pub(crate) fn change_leader(&self) {
        self.with(|stamper, _| stamper.change_leader());
    }

    /// Sets whether forward jumps of a running cluster's time are postponed.
    #[doc(hidden)]
    pub fn defer_jump(&self, defers: bool) {
        self.with(|stamper, _| stamper.defer_jump(defers));
    }

    /// Switches to leader mode, given the median of the voters' wall clocks if known.
    pub fn lead(&self, median_wall_ms: Option<u64>) {
        self.read_ntp_status();
        self.with(|stamper, now| stamper.lead(median_wall_ms, now));
    }

    /// Switches to follower mode.
    pub fn follow(&self) {
        self.with(|stamper, _| stamper.follow());
    }

    /// Compares this machine's wall clock with the voters' median.
    pub fn check_skew(&self, median_wall_ms: Option<u64>) {
        self.read_ntp_status();
        self.with(|stamper, now| stamper.check_skew(median_wall_ms, now));
    }

    /// Returns the timestamp for the next entry or batch of entries.
    pub fn take(&self) -> Timestamp {
        drop(self.follow_rewind());
        self.with(Stamper::take)
    }

    /// Returns this replica's estimate of cluster time.
    pub fn time(&self) -> Timestamp {
        drop(self.follow_rewind());
        self.with(|stamper, now| stamper.time(now))
    }

    /// Cluster time, once a leader has set it since the daemon started.
    pub fn live_time(&self) -> Option<Timestamp> {
        drop(self.follow_rewind());
        self.with(|stamper, now| stamper.is_live().then(|| stamper.time(now)))
    }

    /// Whether cluster time is far behind the voters' clocks, and waits for NTP or an operator to confirm them.
    #[doc(hidden)]
    pub fn awaits_jump(&self) -> bool {
        self.with(|stamper, now| stamper.awaits_jump(now))
    }

    /// Declares that cluster time is the boot clock plus `anchor_ms`, so a jump up to that time needs no confirmation.
    pub fn anchor(&self, anchor_ms: u64) {
        self.with(|stamper, _| stamper.anchor(anchor_ms));
    }

    fn read_ntp_status(&self) {
        let synchronized = self.clock.is_synchronized();
        self.with(|stamper, _| stamper.set_synchronized(synchronized));
    }

    fn with<T>(&self, operation: impl FnOnce(&mut Stamper, Reading) -> T) -> T {
        let now = reading(&*self.clock);
        operation(&mut self.stamper.lock().unwrap_or_else(PoisonError::into_inner), now)
    }
}

/// A smaller difference between cluster time and the wall clock is not reported.
pub const SKEW_MS_MAX: u64 = 60_000;

/// Returns a warning's code and message if cluster time differs from the voters' wall clock.
pub fn skew_warning(time: Timestamp, wall: Timestamp) -> Option<(&'static str, String)> {
    let skew_ms = Some(time.0.abs_diff(wall.0)).filter(|skew| *skew > SKEW_MS_MAX)?;
    // Round to minutes, and print whole days from 48 hours on.
    let skew = match (skew_ms + 30_000) / 60_000 {
        minutes @ ..2_880 => Span::seconds(minutes * 60).to_string(),
        minutes => format!("{} days", minutes / 1_440),
    };
    let (code, relation, flag) = match time < wall {
        true => ("cluster-time-behind", "behind", ""),
        false => ("cluster-time-ahead", "ahead of", " --rewind"),
    };
    let message = format!(
        "cluster time is {skew} {relation} the voters' clocks, which show {wall}: if they are wrong, correct them; if \
         they are right, run `holdfast cluster set-time{flag}`"
    );
    Some((code, message))
}

fn reading(clock: &dyn Clock) -> Reading {
    Reading {
        boot_ms: clock.boot_ms(),
        wall_ms: clock.wall_ms(),
    }
}

released_names!(clock);

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicU64;
    use std::sync::atomic::Ordering::SeqCst;

    use super::*;

    const NOON: u64 = 1_800_000_000_000;

    /// A manually advanced clock that starts at noon, one hour after boot.
    struct ManualClock(AtomicU64);

    impl Clock for ManualClock {
        fn boot_ms(&self) -> u64 {
            3_600_000 + self.0.load(SeqCst)
        }

        fn wall_ms(&self) -> u64 {
            NOON + self.0.load(SeqCst)
        }
    }

    /// Returns a cluster clock, its local clock and its applied timestamp.
    fn clock(replayed_to: u64) -> (ClusterClock, Arc<ManualClock>, Arc<AtomicU64>) {
        let (local, applied) = (Arc::new(ManualClock(AtomicU64::new(0))), Arc::new(AtomicU64::new(0)));
        let stamp = applied.clone();
        let clock = ClusterClock::new(
            local.clone(),
            Arc::new(move || Timestamp(stamp.load(SeqCst))),
            replayed_to,
        );
        (clock, local, applied)
    }

    #[test]
    fn first_entry_does_not_set_time_to_1970() {
        let (clock, _, _) = clock(0);
        clock.applied(1);
        clock.lead(Some(NOON));
        assert_eq!(clock.take(), Timestamp(NOON));
    }

    #[test]
    fn leader_noop_does_not_rewind_an_idle_cluster() {
        let (clock, local, applied) = clock(0);
        clock.applied(1);
        applied.store(NOON, SeqCst);
        clock.applied(2);
        local.0.store(1_800_000, SeqCst);
        clock.applied(3);
        clock.lead(Some(NOON + 1_800_000));
        assert!(clock.take() >= Timestamp(NOON + 1_800_000 - 1));
    }

    #[test]
    fn leader_noop_after_a_full_restart_is_not_a_live_timestamp() {
        let (clock, _, applied) = clock(10);
        applied.store(NOON - 600_000, SeqCst);
        clock.applied(10);
        clock.applied(11);
        clock.lead(Some(NOON));
        assert_eq!(clock.take(), Timestamp(NOON));
    }

    #[test]
    fn rewind_takes_effect_as_soon_as_it_is_applied() {
        let (clock, local, applied) = clock(0);
        applied.store(2 * NOON, SeqCst);
        clock.applied(1);
        clock.lead(Some(NOON));
        assert_eq!(clock.take(), Timestamp(2 * NOON));
        applied.store(NOON, SeqCst);
        assert_eq!(clock.time(), Timestamp(NOON));
        local.0.store(1_000, SeqCst);
        assert_eq!(clock.take(), Timestamp(NOON + 1_000));
    }
}
