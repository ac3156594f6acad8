//! Averages measurements of any length into equal intervals.

use std::ops::Range;

use super::rollups::Measured;

/// Sample retention on a node. Longer periods use rollups, with steps of a minute or more.
pub(super) const SAMPLED_MS: u64 = 15 * 60_000;
/// Longest period of a series.
pub(super) const PERIOD_MS_MAX: u64 = 24 * 3_600_000;

/// Pairs of maximum period length and step. No pair yields more than 361 points. A one-second step would miss late
/// samples.
const STEPS_MS: [(u64, u64); 4] = [
    (5 * 60_000, 2_000),
    (SAMPLED_MS, 5_000),
    (6 * 3_600_000, 60_000),
    (12 * 3_600_000, 120_000),
];
const STEP_MS_MAX: u64 = 300_000;

/// Intervals that cover a period. They start at multiples of the step, so that a chart does not jitter when it is reloaded.
#[derive(Debug)]
pub(super) struct Grid {
    pub(super) step_ms: u64,
    /// In steps since 1970.
    steps: Range<u64>,
}

impl Grid {
    pub(super) fn covering(period: &Range<u64>) -> Self {
        let length = period.end.saturating_sub(period.start);
        let step = STEPS_MS.iter().find(|(longest, _)| length <= *longest);
        let step_ms = step.map_or(STEP_MS_MAX, |(_, step)| *step);
        let steps = match length {
            0 => 0..0,
            _ => period.start / step_ms..period.end.div_ceil(step_ms),
        };
        Self { step_ms, steps }
    }

    pub(super) fn times_ms(&self) -> Vec<u64> {
        self.steps.clone().map(|step| step * self.step_ms).collect()
    }

    /// The mean of one metric in each interval, weighted by time.
    pub(super) fn means(&self, measured: &[Measured], metric_index: usize) -> Vec<Option<i64>> {
        let mut sums = vec![(0_i128, 0_i128); self.steps.clone().count()];
        for (period, metrics) in measured {
            let Some(value) = metrics[metric_index] else { continue };
            let first = (period.start / self.step_ms).max(self.steps.start);
            for step in first..period.end.div_ceil(self.step_ms).min(self.steps.end) {
                let (start, end) = (step * self.step_ms, (step + 1) * self.step_ms);
                let overlap = i128::from(period.end.min(end).saturating_sub(period.start.max(start)));
                let (sum, weight) = &mut sums[(step - self.steps.start) as usize];
                *sum += i128::from(value) * overlap;
                *weight += overlap;
            }
        }
        let mean = |(sum, weight): (i128, i128)| sum.checked_div(weight)?.try_into().ok();
        sums.into_iter().map(mean).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn means_are_weighted_by_time_and_gaps_stay_empty() {
        let grid = Grid::covering(&(10_500..17_000));
        assert_eq!(grid.times_ms(), [10_000, 12_000, 14_000, 16_000]);
        let measured = [(0..11_500, 100), (11_500..13_000, 500), (16_000..99_000, -7)];
        let measured = measured.map(|(period, value)| (period, [Some(value), None, None, None]));
        assert_eq!(grid.means(&measured, 0), [Some(200), Some(500), None, Some(-7)]);
        assert_eq!(grid.means(&measured, 1), [None; 4]);
    }

    #[test]
    fn no_period_has_more_than_361_points() {
        let longest = STEPS_MS.iter().map(|(longest, _)| *longest);
        for length in longest.chain([0, 1, PERIOD_MS_MAX]) {
            assert!(Grid::covering(&(7..7 + length)).times_ms().len() <= 361, "{length}");
        }
    }
}
