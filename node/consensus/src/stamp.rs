//! Estimates cluster time and assigns timestamps to log entries.
//!
//! Followers track the timestamps that they apply, and the leader issues new ones. Clock readings are parameters, so
//! there is no IO. Time is monotonic: it advances with the boot clock and slews towards the wall clock by at most 500
//! ppm. An untrusted wall clock is ignored, so a one-hour step moves no expiry by more than a second and changes no
//! bill.
//!
//! Only wall clocks can measure an outage of the whole cluster. Time jumps to them if the gap is plausible. Otherwise
//! it resumes from the last timestamp until the clocks are corrected or an operator sets it.

use holdfast_proto::time::Timestamp;

/// Maximum slew rate, 500 ppm, in half-microseconds per millisecond.
const SLEW_HALF_US_PER_MS: u64 = 1;

/// How far two boot clocks may drift apart: 1 % each way.
const DRIFT_US_PER_MS: u64 = 20;

/// A wall clock is untrusted if it differs from the voters' median, or has stepped, by more than this.
pub const TRUST_MS: u64 = 2_000;

/// Largest jump to an unsynchronized wall clock: enough for a slow reboot, and less than a time zone error.
pub const JUMP_MS_MAX: u64 = 25 * 60_000;

/// Largest jump to a synchronized wall clock. A time server can be wrong too.
const SYNCHRONIZED_JUMP_MS_MAX: u64 = 7 * 86_400_000;

/// How reliable a wall clock is, from worst to best.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Quality {
    None,
    Unsynchronized,
    Synchronized,
}

/// Simultaneous readings of the local boot and wall clocks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Reading {
    /// The boot clock.
    pub boot_ms: u64,
    /// The wall clock.
    pub wall_ms: u64,
}

/// Estimates cluster time and issues timestamps.
#[derive(Debug, Clone)]
pub struct Stamper {
    /// The time at `at_boot_ms`, in microseconds, so that slewing over short spans is not lost.
    time_us: u64,
    at_boot_ms: u64,
    /// Highest timestamp issued or applied.
    floor_ms: u64,
    /// Wall clock minus boot clock, in milliseconds, when the wall clock was last trusted.
    trusted_offset: i128,
    /// Whether the local wall clock agrees with the voters' median.
    agrees: bool,
    /// Whether the estimate comes from a live leader rather than from log replay.
    live: bool,
    /// Whether the estimate comes from the leader whose entries are being applied.
    tracks_leader: bool,
    /// Whether forward jumps are postponed, because a node with workloads is restarting.
    defers_jump: bool,
    leading: bool,
    /// Whether NTP synchronizes the local wall clock.
    synchronized: bool,
    /// The best wall clock that cluster time has agreed with since the daemon started. Time jumps only to a better one.
    checked_against: Quality,
    /// Cluster time minus the boot clock, if known from before the daemon started.
    anchor_ms: Option<u64>,
}

impl Stamper {
    /// Starts from the last timestamp on disk, or 0.
    pub fn new(last: Timestamp, now: Reading) -> Self {
        Self {
            time_us: last.0.saturating_mul(1_000),
            at_boot_ms: now.boot_ms,
            floor_ms: last.0,
            trusted_offset: offset(now),
            agrees: true,
            live: false,
            tracks_leader: false,
            defers_jump: false,
            leading: false,
            synchronized: false,
            checked_against: Quality::None,
            anchor_ms: None,
        }
    }

    pub(crate) fn set_synchronized(&mut self, synchronized: bool) {
        self.synchronized = synchronized;
    }

    pub(crate) fn anchor(&mut self, anchor_ms: u64) {
        self.anchor_ms = Some(anchor_ms);
    }

    /// Whether cluster time is far behind after an outage, and waits for NTP or an operator to confirm the wall clocks.
    pub(crate) fn awaits_jump(&self, now: Reading) -> bool {
        self.checked_against == Quality::None && self.agrees && now.wall_ms > self.time(now).0 + JUMP_MS_MAX
    }

    /// Accepts the next timestamp without the drift bound, because it comes from another leader's clock.
    pub(crate) fn change_leader(&mut self) {
        self.tracks_leader = false;
    }

    pub(crate) fn defer_jump(&mut self, defers: bool) {
        self.defers_jump = defers;
    }

    pub(crate) fn is_live(&self) -> bool {
        self.live
    }

    /// Updates the estimate from an applied entry. `live` is false for entries replayed from disk at startup.
    pub fn applied(&mut self, stamp: Timestamp, live: bool, now: Reading) {
        self.floor_ms = self.floor_ms.max(stamp.0);
        self.live |= live;
        let stamp_us = stamp.0.saturating_mul(1_000);
        // A leader sees its own stamps come back late; following them would slow its time down.
        if !self.leading || stamp_us > self.at(now.boot_ms) {
            // An entry can be applied seconds late, especially in an election. Under the same leader, move the estimate
            // back by no more than the possible clock drift.
            let drift_us = now
                .boot_ms
                .saturating_sub(self.at_boot_ms)
                .saturating_mul(DRIFT_US_PER_MS);
            let min_us = if self.tracks_leader {
                self.at(now.boot_ms).saturating_sub(drift_us)
            } else {
                0
            };
            self.time_us = stamp_us.max(min_us);
            self.at_boot_ms = now.boot_ms;
        }
        self.tracks_leader = live;
        if live && stamp.0.abs_diff(now.wall_ms) <= TRUST_MS {
            self.checked_against = self.checked_against.max(self.quality(now.wall_ms, now));
        }
    }

    /// Becomes the leader. `median_wall_ms` is the median of the voters' wall clocks, if a quorum responded.
    pub fn lead(&mut self, median_wall_ms: Option<u64>, now: Reading) {
        if self.leading {
            return;
        }
        if !self.live {
            self.catch_up(median_wall_ms.unwrap_or(now.wall_ms), now);
        }
        self.time_us = self.at(now.boot_ms);
        self.at_boot_ms = now.boot_ms;
        // Compare before setting `leading`, so that time cannot jump before `defers_jump` is up to date.
        self.check_skew(median_wall_ms, now);
        self.leading = true;
        self.live = true;
    }

    /// Follows an operator's rewind, the only way in which time goes back.
    pub(crate) fn rewind(&mut self, to: Timestamp, now: Reading) {
        (self.floor_ms, self.time_us, self.at_boot_ms) = (to.0, to.0.saturating_mul(1_000), now.boot_ms);
    }

    /// Steps down and tracks other leaders' timestamps.
    pub fn follow(&mut self) {
        self.leading = false;
    }

    /// Compares the local wall clock with the voters' median. A leader may also jump to the median.
    pub fn check_skew(&mut self, median_wall_ms: Option<u64>, now: Reading) {
        self.agrees = median_wall_ms.is_none_or(|median| median.abs_diff(now.wall_ms) <= TRUST_MS);
        if median_wall_ms.is_some() && self.agrees {
            // The median confirms the current reading, so forget any earlier step.
            self.trusted_offset = offset(now);
        }
        if let Some(median) = median_wall_ms.filter(|_| self.leading && !self.defers_jump) {
            self.catch_up(median, now);
        }
    }

    /// Jumps forward to the voters' wall clock if the gap is plausible, or else at most to the boot clock plus
    /// `anchor_ms`.
    fn catch_up(&mut self, wall_ms: u64, now: Reading) {
        let (quality, time_ms) = (self.quality(wall_ms, now), self.time(now).0);
        if quality <= self.checked_against {
            return;
        }
        // The saved offset may be stale, so the wall clock caps the time derived from it.
        let anchored_ms = self.anchor_ms.map_or(0, |anchor| anchor.saturating_add(now.boot_ms));
        let known_ms = time_ms.max(anchored_ms.min(wall_ms));
        let max_jump_ms = match quality {
            // A new cluster has no earlier time to compare with.
            _ if self.floor_ms == 0 && !self.live => u64::MAX,
            Quality::Synchronized => SYNCHRONIZED_JUMP_MS_MAX,
            _ => JUMP_MS_MAX,
        };
        let is_plausible = wall_ms.checked_sub(known_ms).is_some_and(|gap| gap <= max_jump_ms);
        let target_ms = if is_plausible { wall_ms } else { known_ms };
        // A running cluster slews a small difference away.
        if !self.live || target_ms - time_ms > TRUST_MS {
            (self.time_us, self.at_boot_ms) = (target_ms.saturating_mul(1_000), now.boot_ms);
        }
        if target_ms.abs_diff(wall_ms) <= TRUST_MS {
            self.checked_against = quality;
        }
    }

    /// The local NTP status applies to `wall_ms` only if the local wall clock agrees with it.
    fn quality(&self, wall_ms: u64, now: Reading) -> Quality {
        match self.synchronized && wall_ms.abs_diff(now.wall_ms) <= TRUST_MS {
            true => Quality::Synchronized,
            false => Quality::Unsynchronized,
        }
    }

    /// Whether cluster time slews towards the local wall clock.
    pub fn trusts(&self, now: Reading) -> bool {
        self.agrees && (offset(now) - self.trusted_offset).unsigned_abs() <= u128::from(TRUST_MS)
    }

    /// Issues the timestamp for the next entry.
    pub fn take(&mut self, now: Reading) -> Timestamp {
        let unslewed_us = self.at(now.boot_ms);
        let elapsed_ms = now.boot_ms.saturating_sub(self.at_boot_ms);
        let max_slew_us = elapsed_ms.saturating_mul(SLEW_HALF_US_PER_MS) / 2;
        self.time_us = if self.trusts(now) && max_slew_us > 0 {
            now.wall_ms.saturating_mul(1_000).clamp(
                unslewed_us - max_slew_us.min(unslewed_us),
                unslewed_us.saturating_add(max_slew_us),
            )
        } else if max_slew_us == 0 {
            // The slew rounds to zero. Let the interval accumulate, or frequent calls would never slew.
            self.floor_ms = self.floor_ms.max(unslewed_us / 1_000);
            return Timestamp(self.floor_ms);
        } else {
            unslewed_us
        };
        self.at_boot_ms = now.boot_ms.max(self.at_boot_ms);
        self.floor_ms = self.floor_ms.max(self.time_us / 1_000);
        Timestamp(self.floor_ms)
    }

    /// Returns this replica's estimate of cluster time, without issuing a timestamp.
    pub fn time(&self, now: Reading) -> Timestamp {
        Timestamp(self.floor_ms.max(self.at(now.boot_ms) / 1_000))
    }

    /// Extrapolates the estimate to `boot_ms`, in microseconds.
    fn at(&self, boot_ms: u64) -> u64 {
        self.time_us
            .saturating_add(boot_ms.saturating_sub(self.at_boot_ms).saturating_mul(1_000))
    }
}

/// Returns the median of simultaneous wall clock readings, or the lower median of an even number.
pub fn median(mut readings: Vec<u64>) -> Option<u64> {
    readings.sort_unstable();
    let middle = readings.len().checked_sub(1)? / 2;
    readings.get(middle).copied()
}

fn offset(now: Reading) -> i128 {
    i128::from(now.wall_ms) - i128::from(now.boot_ms)
}

released_names!(stamp);

#[cfg(test)]
mod tests {
    use super::*;

    const NOON: u64 = 1_800_000_000_000;
    const HOUR: u64 = 3_600_000;

    fn at(boot_ms: u64, wall_ms: u64) -> Reading {
        Reading { boot_ms, wall_ms }
    }

    fn leader() -> Stamper {
        let mut stamper = Stamper::new(Timestamp(0), at(0, NOON));
        stamper.lead(None, at(0, NOON));
        stamper
    }

    #[test]
    fn first_stamp_comes_from_the_wall_clock() {
        assert_eq!(leader().take(at(0, NOON)), Timestamp(NOON));
    }

    #[test]
    fn time_advances_with_the_boot_clock() {
        let mut stamper = leader();
        assert_eq!(stamper.take(at(60_000, NOON + 60_000)), Timestamp(NOON + 60_000));
    }

    #[test]
    fn stamps_never_decrease_even_when_both_clocks_do() {
        let mut stamper = leader();
        let first = stamper.take(at(10_000, NOON + 10_000));
        assert_eq!(stamper.take(at(9_000, NOON - HOUR)), first);
    }

    #[test]
    fn one_hour_wall_clock_step_is_ignored() {
        for wall in [NOON + HOUR, NOON - HOUR] {
            let mut stamper = leader();
            for second in 1..=86_400_u64 {
                let stamp = stamper.take(at(second * 1_000, wall + second * 1_000));
                assert!(stamp.0.abs_diff(NOON + second * 1_000) <= 1, "{stamp} after {second} s");
            }
        }
    }

    #[test]
    fn a_small_error_is_slewed_away_at_no_more_than_500_ppm() {
        let mut stamper = leader();
        let mut last = NOON;
        // The wall clock is one second ahead of cluster time.
        for tenth in 1..=30_000_u64 {
            let stamp = stamper.take(at(tenth * 100, NOON + 1_000 + tenth * 100)).0;
            assert!(stamp - last <= 101);
            last = stamp;
        }
        // 3,000 s at 500 ppm allows 1.5 s, enough to close the gap.
        assert_eq!(last, NOON + 1_000 + 3_000_000);
    }

    #[test]
    fn stamps_a_millisecond_apart_still_slew() {
        let mut stamper = leader();
        let mut last = Timestamp(0);
        for ms in 1..=2_000_000_u64 {
            last = stamper.take(at(ms, NOON + 500 + ms));
        }
        assert_eq!(last.0, NOON + 500 + 2_000_000);
    }

    #[test]
    fn wall_clock_is_untrusted_until_it_matches_the_median() {
        let mut stamper = leader();
        stamper.check_skew(Some(NOON + 10_000), at(1_000, NOON + 1_000));
        assert!(!stamper.trusts(at(1_000, NOON + 1_000)));
        stamper.check_skew(Some(NOON + 2_000), at(1_000, NOON + 1_000));
        assert!(stamper.trusts(at(1_000, NOON + 1_000)));
    }

    #[test]
    fn new_leader_continues_from_the_last_stamp() {
        // This machine's wall clock is an hour ahead, and always was.
        let mut stamper = Stamper::new(Timestamp(0), at(500, NOON + HOUR));
        stamper.applied(Timestamp(NOON), true, at(1_000, NOON + HOUR));
        stamper.lead(Some(NOON + 60_000), at(61_000, NOON + HOUR + 60_000));
        assert_eq!(stamper.take(at(61_000, NOON + HOUR + 60_000)), Timestamp(NOON + 60_000));
        assert_eq!(
            stamper.take(at(161_000, NOON + HOUR + 160_000)),
            Timestamp(NOON + 160_000)
        );
    }

    #[test]
    fn a_follower_with_a_wrong_wall_clock_keeps_the_leaders_time() {
        let mut stamper = Stamper::new(Timestamp(0), at(0, NOON + HOUR));
        for second in 1..=86_400_u64 {
            stamper.applied(
                Timestamp(NOON + second * 1_000),
                true,
                at(second * 1_000, NOON + HOUR + second * 1_000),
            );
        }
        assert_eq!(stamper.time(at(86_401_000, NOON + HOUR)), Timestamp(NOON + 86_401_000));
    }

    #[test]
    fn time_jumps_to_the_median_after_a_full_outage() {
        let mut stamper = Stamper::new(Timestamp(NOON), at(5, NOON + 24 * HOUR));
        stamper.applied(Timestamp(NOON), false, at(6, NOON + 24 * HOUR));
        stamper.lead(Some(NOON + HOUR / 4), at(1_000, NOON + 24 * HOUR));
        assert_eq!(stamper.take(at(1_000, NOON + 24 * HOUR)), Timestamp(NOON + HOUR / 4));
        // Time does not jump back, even if all wall clocks are behind the log.
        let mut stamper = Stamper::new(Timestamp(NOON), at(5, NOON - HOUR));
        stamper.lead(Some(NOON - HOUR), at(1_000, NOON - HOUR));
        assert!(stamper.take(at(1_005, NOON - HOUR)) >= Timestamp(NOON));
    }

    #[test]
    fn leader_adopts_an_applied_set_time() {
        let mut stamper = leader();
        stamper.applied(Timestamp(NOON + HOUR), true, at(1_000, NOON + 1_000));
        assert!(stamper.take(at(2_000, NOON + 2_000)).0 >= NOON + HOUR + 1_000 - 1);
    }

    #[test]
    fn a_leaders_own_late_stamps_do_not_slow_it_down() {
        let mut stamper = leader();
        for ms in (10..=100_000).step_by(10) {
            let stamp = stamper.take(at(ms, NOON + ms));
            stamper.applied(stamp, true, at(ms + 8, NOON + ms + 8));
        }
        assert_eq!(stamper.take(at(100_010, NOON + 100_010)), Timestamp(NOON + 100_010));
    }

    #[test]
    fn a_late_stamp_sets_a_follower_back_only_by_drift_or_under_another_leader() {
        for (changed, time) in [(false, NOON + 2_940), (true, NOON + 100)] {
            let mut stamper = Stamper::new(Timestamp(0), at(0, NOON));
            stamper.applied(Timestamp(NOON), true, at(0, NOON));
            if changed {
                stamper.change_leader();
            }
            stamper.applied(Timestamp(NOON + 100), true, at(3_000, NOON + 3_000));
            assert_eq!(stamper.time(at(3_000, NOON + 3_000)), Timestamp(time));
        }
    }

    #[test]
    fn a_deferred_jump_is_taken_later() {
        let mut stamper = restarted(NOON + DAY, false, None);
        for (defers, time) in [(true, NOON), (false, NOON + DAY)] {
            stamper.defer_jump(defers);
            assert_eq!(stamp_after_check(&mut stamper, NOON + DAY, true), time);
        }
    }

    #[test]
    fn the_median_ignores_one_wrong_clock() {
        assert_eq!(median(vec![]), None);
        assert_eq!(median(vec![5]), Some(5));
        assert_eq!(median(vec![5, 1_000_000, 6]), Some(6));
        assert_eq!(median(vec![1, 2, 3, 4]), Some(2));
    }

    const DAY: u64 = 24 * HOUR;

    /// The first leader after an outage that began at noon.
    fn restarted(wall_ms: u64, synchronized: bool, anchor_ms: Option<u64>) -> Stamper {
        let mut stamper = Stamper::new(Timestamp(NOON), at(0, wall_ms));
        (stamper.synchronized, stamper.anchor_ms) = (synchronized, anchor_ms);
        stamper.lead(Some(wall_ms), at(0, wall_ms));
        stamper
    }

    /// Returns the next timestamp after a skew check with median `wall_ms`.
    fn stamp_after_check(stamper: &mut Stamper, wall_ms: u64, synchronized: bool) -> u64 {
        stamper.set_synchronized(synchronized);
        stamper.check_skew(Some(wall_ms), at(0, wall_ms));
        stamper.take(at(0, wall_ms)).0
    }

    #[test]
    fn only_a_plausible_jump_is_taken_at_start() {
        // The outage by the wall clock, NTP status, the outage by the boot clock if known, and the expected jump.
        for (gap, synchronized, anchored_gap, jump) in [
            (JUMP_MS_MAX, false, None, JUMP_MS_MAX),
            (JUMP_MS_MAX + 1, false, None, 0),
            (8 * HOUR, false, None, 0),
            (3 * DAY, true, None, 3 * DAY),
            (10 * DAY, true, None, 0),
            (200 * DAY, false, Some(200 * DAY), 200 * DAY),
            (2 * DAY, false, Some(HOUR), HOUR),
            (HOUR, false, Some(200 * DAY), HOUR),
        ] {
            let mut stamper = restarted(NOON + gap, synchronized, anchored_gap.map(|gap| NOON + gap));
            assert_eq!(
                stamp_after_check(&mut stamper, NOON + gap, synchronized) - NOON,
                jump,
                "{gap}"
            );
        }
    }

    #[test]
    fn time_jumps_once_to_a_corrected_clock() {
        for wrong in [NOON + 200 * DAY, NOON - 200 * DAY] {
            let mut stamper = restarted(wrong, false, None);
            assert_eq!(stamp_after_check(&mut stamper, NOON + 60_000, false), NOON + 60_000);
            assert_eq!(stamp_after_check(&mut stamper, NOON + 120_000, false), NOON + 60_000);
        }
    }

    #[test]
    fn time_jumps_when_ntp_synchronizes_after_startup() {
        // With a working hardware clock, with a dead one, and with the time that was saved at shutdown.
        for booted in [NOON + 3 * DAY, 0, NOON] {
            let mut stamper = restarted(booted, false, None);
            assert_eq!(stamp_after_check(&mut stamper, booted, false), NOON);
            assert_eq!(stamp_after_check(&mut stamper, NOON + 3 * DAY, true), NOON + 3 * DAY);
            assert_eq!(stamp_after_check(&mut stamper, NOON + 4 * DAY, true), NOON + 3 * DAY);
        }
    }

    #[test]
    fn new_leader_jumps_only_if_a_jump_was_pending() {
        for (wall_ms, then_ms) in [(NOON + 2 * DAY, NOON + 60_000), (NOON, NOON)] {
            let mut stamper = Stamper::new(Timestamp(NOON - 1), at(0, wall_ms));
            stamper.applied(Timestamp(NOON), true, at(0, wall_ms));
            stamper.lead(Some(wall_ms), at(0, wall_ms));
            assert_eq!(stamp_after_check(&mut stamper, wall_ms, false), NOON);
            assert_eq!(stamp_after_check(&mut stamper, NOON + 60_000, false), then_ms);
        }
    }

    #[test]
    fn a_leaders_ntp_status_does_not_apply_to_other_clocks() {
        let mut stamper = Stamper::new(Timestamp(NOON), at(0, NOON));
        stamper.set_synchronized(true);
        stamper.lead(Some(NOON + DAY), at(0, NOON));
        assert_eq!(stamper.take(at(0, NOON)), Timestamp(NOON));
    }
}
