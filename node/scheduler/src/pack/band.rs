//! Partitions node states into bands by free device capacity, so that a search skips states that are too full.
//!
//! Each state is in exactly one band. A larger request starts its search at a later band.

use super::WHOLE;
use super::pool::StateId;

/// Bands for states with no whole device free: one per 100 milli free on the emptiest device.
const FRACTIONAL_BANDS: usize = 10;

/// The fractional bands, then one per power of two of whole free devices.
pub(super) const BANDS: usize = FRACTIONAL_BANDS + 5;

/// The change log is halved when it exceeds this length plus twice the number of live states.
const LOG_MIN: usize = 4096;

/// The states of one band.
#[derive(Debug, Clone, Default)]
pub(super) struct Band {
    /// States that have at least one node, unordered.
    pub(super) live: Vec<StateId>,
    /// Change log, starting at offset `log_from`: states that were created or gained a lower first node.
    log: Vec<StateId>,
    log_from: u64,
}

/// Returns the band of a state with `largest` milli free on its emptiest device and `whole` free devices.
pub(super) fn of_state(largest: u16, whole: usize) -> usize {
    match largest >= WHOLE {
        false => usize::from(largest / (WHOLE / 10)),
        true => FRACTIONAL_BANDS + capped_log2(whole),
    }
}

/// Returns the first band in which a request of this size may fit.
pub(super) fn of_request(devices: u16, milli: u16) -> usize {
    match milli >= WHOLE {
        false => usize::from(milli / (WHOLE / 10)),
        true => FRACTIONAL_BANDS + capped_log2(devices.into()),
    }
}

fn capped_log2(whole: usize) -> usize {
    let power = usize::BITS - 1 - whole.max(1).leading_zeros();
    (power as usize).min(BANDS - FRACTIONAL_BANDS - 1)
}

impl Band {
    /// Records that a state was created or gained a lower first node.
    pub(super) fn log_change(&mut self, state_id: StateId) {
        if self.log.len() > LOG_MIN + 2 * self.live.len() {
            let old = self.log.len() / 2;
            self.log.drain(..old);
            self.log_from += old as u64;
        }
        self.log.push(state_id);
    }

    /// Returns the offset of the next change.
    pub(super) fn log_end(&self) -> u64 {
        self.log_from + self.log.len() as u64
    }

    /// Returns the changes since offset `from`, or `None` if they have been truncated.
    pub(super) fn changes_since(&self, from: u64) -> Option<&[StateId]> {
        let skip = from.checked_sub(self.log_from)?;
        Some(&self.log[usize::try_from(skip).ok()?..])
    }
}

#[cfg(test)]
impl Band {
    pub(super) fn log_len(&self) -> usize {
        self.log.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_never_fits_before_its_first_band() {
        let free: [&[u16]; 7] = [
            &[],
            &[0, 0],
            &[90],
            &[999, 100],
            &[1000],
            &[1000, 1000, 1000, 999],
            &[1000; 40],
        ];
        for free in free {
            let largest = free.iter().copied().max().unwrap_or(0);
            let band = of_state(largest, free.iter().filter(|free| **free == WHOLE).count());
            for devices in 1..=64_u16 {
                for milli in [1, 90, 99, 100, 101, 500, 999, 1000] {
                    let fits = free.iter().filter(|free| **free >= milli).count() >= devices.into();
                    assert!(
                        !fits || of_request(devices, milli) <= band,
                        "{devices} of {milli} in {free:?}"
                    );
                }
            }
            assert!(band < BANDS);
        }
    }
}
