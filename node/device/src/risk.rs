//! Scores a GPU's risk of failure by the trends in its readings. Pure.
//!
//! Each signal is averaged into twelve buckets at four time scales. A line is fitted with medians (Theil-Sen), so that bursts and gaps
//! do not move it, and is projected at most four windows ahead.
//!
//! A level is a reading scaled so that 0 is normal and 1 is the limit. A finding is either a warning or, with a lower
//! score, only evidence.

use std::collections::{BTreeMap, VecDeque};

use holdfast_proto::fleet::HORIZON;
use serde::{Deserialize, Serialize};

const HOUR_MS: f64 = 3_600_000.0;
const BUCKET_MS: [u64; 4] = [5_000, 60_000, 600_000, 7_200_000];
/// Index of the first slow time scale in `BUCKET_MS`. Only slow scales warn about flat levels and load-dependent
/// signals.
const SLOW_SCALE: usize = 2;
const BUCKETS: usize = 12;
const BUCKETS_MIN: usize = 9;
/// Minimum Kendall's tau for a rise to count as a trend. Noise reaches it in about one of 10,000 full windows.
const TREND_MIN: f64 = 0.75;
/// A level is reported as evidence once it is this fraction of the way from normal to the limit.
const EVIDENCE_LEVEL_MIN: f64 = 0.25;
/// Scores from here on are warnings.
pub(crate) const WARNING_SCORE: f64 = 70.0;
pub(crate) const EVIDENCE_SCORE_MAX: f64 = 60.0;

/// A monitored health metric.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Signal {
    /// A counter of corrected ECC errors.
    Ecc,
    /// A counter of PCIe replays.
    Pcie,
    /// A counter of NVLink CRC errors.
    NvLink,
    /// A counter of the node's InfiniBand or other link errors.
    Link,
    /// Remapped memory rows.
    Rows,
    /// °C above its busy peers.
    Heat,
    /// Percent of clock below its busy peers.
    Clock,
    /// The coolant's °C.
    Coolant,
    /// Received optical power in dBm.
    Optical,
}

impl Signal {
    /// Its name, unit, normal value and limit.
    fn describe(self) -> (&'static str, &'static str, f64, f64) {
        match self {
            Self::Ecc => ("corrected ECC errors", "per hour", 0.0, 1_000.0),
            Self::Pcie => ("PCIe replays", "per hour", 0.0, 500.0),
            Self::NvLink => ("NVLink errors", "per hour", 0.0, 6_000.0),
            Self::Link => ("network link errors", "per hour", 0.0, 1_000.0),
            Self::Rows => ("remapped rows", "rows", 0.0, 64.0),
            Self::Heat => ("temperature above its peers", "°C", 5.0, 20.0),
            Self::Clock => ("clock below its peers", "%", 5.0, 20.0),
            Self::Coolant => ("coolant temperature", "°C", 35.0, 50.0),
            Self::Optical => ("optical power", "dBm", -4.0, -10.0),
        }
    }

    /// Relies on the counters being the first variants.
    fn is_counter(self) -> bool {
        self <= Self::Link
    }
}

/// The means of consecutive buckets, each with its number.
#[derive(Debug, Default, Serialize, Deserialize)]
struct Scale {
    closed: VecDeque<(u64, f64)>,
    /// The number, weighted sum and weight of the bucket that is filling.
    open: (u64, f64, f64),
}

fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    f64::midpoint(values[(values.len() - 1) / 2], values[values.len() / 2])
}

impl Scale {
    fn add(&mut self, bucket: u64, value: f64, weight: f64) {
        if bucket != self.open.0 {
            let (number, sum, weight) = std::mem::replace(&mut self.open, (bucket, 0.0, 0.0));
            self.closed.extend((weight > 0.0).then_some((number, sum / weight)));
            self.closed.retain(|(number, _)| number + BUCKETS as u64 >= bucket);
        }
        self.open = (bucket, self.open.1 + value * weight, self.open.2 + weight);
    }

    /// Returns the level at `bucket`, the slope per bucket and Kendall's tau; `None` if too little is known or all is normal.
    fn fit(&self, bucket: u64) -> Option<(f64, f64, f64)> {
        let recent = self
            .closed
            .iter()
            .filter(|(number, _)| number + BUCKETS as u64 + 1 >= bucket);
        if recent.clone().count() < BUCKETS_MIN || recent.clone().all(|(_, value)| *value <= 0.0) {
            return None;
        }
        let points: Vec<(f64, f64)> = recent
            .map(|(number, value)| (*number as f64 + 0.5 - bucket as f64, *value))
            .collect();
        let pairs = points.iter().enumerate().flat_map(|(at, one)| {
            points[..at]
                .iter()
                .map(move |other| (one.1 - other.1) / (one.0 - other.0))
        });
        let slopes: Vec<f64> = pairs.collect();
        let tau = slopes
            .iter()
            .filter(|slope| **slope != 0.0)
            .map(|slope| slope.signum())
            .sum::<f64>()
            / slopes.len() as f64;
        let slope = if tau >= TREND_MIN { median(slopes) } else { 0.0 };
        Some((
            median(points.iter().map(|(time, value)| value - slope * time).collect()),
            slope,
            tau,
        ))
    }
}

#[derive(Debug, Default, Serialize, Deserialize)]
struct Series {
    /// Values are fractions of the way from normal to the limit.
    scales: [Scale; 4],
    /// A counter's last reading.
    last: Option<(u64, f64)>,
}

/// One reason for a score.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Finding {
    /// From 0 to 100.
    pub score: u8,
    /// The limit is crossed, or will be within the horizon.
    pub warns: bool,
    /// A human-readable description.
    pub text: String,
}

impl Finding {
    /// Takes away its warning.
    pub(crate) fn into_evidence(self) -> Self {
        Self {
            score: self.score.min(EVIDENCE_SCORE_MAX as u8),
            warns: false,
            ..self
        }
    }
}

/// One GPU's recent readings.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Trends(BTreeMap<Signal, Series>);

impl Trends {
    /// Records a reading. Callers skip unknown readings.
    pub fn add(&mut self, now_ms: u64, signal: Signal, reading: f64) {
        let (series, (.., normal, limit)) = (self.0.entry(signal).or_default(), signal.describe());
        let (value, weight) = match series.last.replace((now_ms, reading)) {
            _ if !signal.is_counter() => (reading, 1.0),
            // A counter that falls was reset.
            Some((then_ms, before)) if then_ms < now_ms && before <= reading => {
                let hours = (now_ms - then_ms) as f64 / HOUR_MS;
                ((reading - before) / hours, hours)
            }
            _ => return,
        };
        for (scale, bucket_ms) in series.scales.iter_mut().zip(BUCKET_MS) {
            scale.add(now_ms / bucket_ms, (value - normal) / (limit - normal), weight);
        }
    }

    /// Returns each signal's most severe finding, highest score first.
    pub fn findings(&self, now_ms: u64) -> Vec<Finding> {
        let of_signal = |(signal, series): (&Signal, &Series)| {
            let findings = (0..BUCKET_MS.len())
                .filter_map(|scale| score_trend(*signal, scale, series.scales[scale].fit(now_ms / BUCKET_MS[scale])?));
            findings.max_by_key(|finding| finding.score)
        };
        let mut all: Vec<Finding> = self.0.iter().filter_map(of_signal).collect();
        all.sort_by_key(|finding| std::cmp::Reverse(finding.score));
        all
    }
}

fn score_trend(signal: Signal, scale: usize, (level, slope, tau): (f64, f64, f64)) -> Option<Finding> {
    let ((name, unit, normal, limit), bucket_hours) = (signal.describe(), BUCKET_MS[scale] as f64 / HOUR_MS);
    let reading = format!("{name}: {:.0} {unit}", normal + level * (limit - normal));
    // Minutes past the limit may be a burst or a change of load: evidence, but no reason to move a lease.
    if scale < SLOW_SCALE && (tau < TREND_MIN || signal >= Signal::Link) {
        return (level >= 1.0).then(|| Finding {
            score: EVIDENCE_SCORE_MAX as u8,
            warns: false,
            text: format!("{reading} in the last minutes, past the limit of {limit}"),
        });
    }
    let full_horizon = HORIZON.0 as f64 / HOUR_MS;
    let hours = if level >= 1.0 {
        0.0
    } else {
        (1.0 - level) / slope * bucket_hours
    };
    let warns = hours <= full_horizon.min(4.0 * BUCKETS as f64 * bucket_hours);
    let (score, outlook) = match warns {
        true if level >= 1.0 => (100.0, format!("past the limit of {limit}")),
        true => (
            100.0 - (100.0 - WARNING_SCORE) * hours / full_horizon,
            format!("projected to reach the limit of {limit} in {} h", hours.ceil()),
        ),
        false if level >= EVIDENCE_LEVEL_MIN && scale >= SLOW_SCALE => {
            (level * EVIDENCE_SCORE_MAX, format!("against a limit of {limit}"))
        }
        false => return None,
    };
    let text = format!("{reading}, {outlook}");
    Some(Finding {
        score: score as u8,
        warns,
        text,
    })
}

/// Returns how far a busy GPU is behind its busy peers of the same model; each is given as (°C, MHz).
/// Needs at least three peers.
pub fn behind_peers(own: (f64, f64), peers: &[(f64, f64)]) -> Option<[(Signal, f64); 2]> {
    let peer_median =
        |pick: fn(&(f64, f64)) -> f64| (peers.len() >= 3).then(|| median(peers.iter().map(pick).collect()));
    let (heat, clock) = (
        peer_median(|peer| peer.0)?,
        peer_median(|peer| peer.1).filter(|clock| *clock > 0.0)?,
    );
    Some([
        (Signal::Heat, own.0 - heat),
        (Signal::Clock, 100.0 * (1.0 - own.1 / clock)),
    ])
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Feeds a reading each minute, and returns the first warning with its hour.
    fn first_warning(signal: Signal, hours: u64, mut reading: impl FnMut(f64) -> Option<f64>) -> Option<(u64, String)> {
        let mut history = Trends::default();
        (0..hours * 60).find_map(|minute| {
            reading(minute as f64 / 60.0)
                .into_iter()
                .for_each(|value| history.add(minute * 60_000, signal, value));
            let warning = history
                .findings(minute * 60_000)
                .into_iter()
                .find(|finding| finding.warns)?;
            Some((minute / 60, warning.text))
        })
    }

    #[test]
    fn a_trend_warns_two_days_before_its_limit() {
        // The rate grows by 10 an hour, and so reaches 1,000 in hour 100.
        let (hour, text) = first_warning(Signal::Ecc, 100, |hour| Some(5.0 * hour * hour)).unwrap_or_default();
        assert!(
            (52..=54).contains(&hour) && text.contains("projected to reach the limit of 1000 in 4"),
            "{hour}: {text}"
        );
        let fading = first_warning(Signal::Optical, 100, |hour| Some(-2.0 - 0.08 * hour));
        assert!(matches!(fading, Some((52..=54, _))), "{fading:?}");
    }

    #[test]
    fn bursts_resets_gaps_and_steady_rates_do_not_warn() {
        assert_eq!(
            first_warning(Signal::Ecc, 100, |hour| Some((hour / 7.0).floor() * 50_000.0)),
            None
        );
        assert_eq!(first_warning(Signal::Pcie, 100, |hour| Some(hour % 30.0 * 300.0)), None);
        assert_eq!(
            first_warning(Signal::Coolant, 100, |hour| (hour % 10.0 < 1.0).then_some(hour)),
            None
        );
    }

    #[test]
    fn a_steady_reading_past_its_limit_is_evidence_within_a_minute_and_warns_within_two_hours() {
        for (signal, reading) in [(Signal::Coolant, [58.0, 0.0]), (Signal::Ecc, [0.0, 10.0])] {
            let mut history = Trends::default();
            let mut finding_after = |seconds: std::ops::Range<u64>| {
                for second in seconds.clone().step_by(5) {
                    history.add(second * 1_000, signal, reading[0] + reading[1] * second as f64);
                }
                history
                    .findings(seconds.end * 1_000)
                    .first()
                    .map(|finding| (finding.score, finding.warns))
            };
            assert_eq!(finding_after(0..60), Some((60, false)));
            assert_eq!(finding_after(60..7_200), Some((100, true)));
        }
    }

    #[test]
    fn a_straggler_is_measured_against_the_median() {
        let peers = [(70.0, 2_000.0), (72.0, 2_000.0), (99.0, 500.0)];
        assert_eq!(
            behind_peers((82.0, 1_500.0), &peers),
            Some([(Signal::Heat, 10.0), (Signal::Clock, 25.0)])
        );
        assert_eq!(behind_peers((82.0, 1_500.0), &peers[..2]), None);
    }
}
