//! The flags for a service's scaling and limits.

use std::str::FromStr;

use clap::Args;
use holdfast_base::duration;
use holdfast_proto::service::{ScalingSignal, Schedule, ServiceSettings};
use holdfast_proto::time::Span;

const DAYS: [&str; 7] = [
    "monday",
    "tuesday",
    "wednesday",
    "thursday",
    "friday",
    "saturday",
    "sunday",
];
/// A bit mask of days, with Monday in bit 0.
const EVERY_DAY: u8 = 0x7f;

/// The minimum and maximum number of instances.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Instances(u32, u32);

impl FromStr for Instances {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (least, most) = text
            .split_once("..")
            .or(text.split_once(['-', '–', ':']))
            .unwrap_or((text, text));
        match (least.trim().parse(), most.trim().parse()) {
            (Ok(least), Ok(most)) if least <= most => Ok(Self(least, most)),
            (Ok(_), Ok(_)) => Err("the minimum comes first, as in 1-8".to_owned()),
            _ => Err("expected a number such as 3, or a range such as 1-8".to_owned()),
        }
    }
}

impl Instances {
    pub(super) fn apply(self, settings: &mut ServiceSettings) {
        (settings.instances_min, settings.instances_max) = (self.0, self.1);
    }
}

/// Autoscaling flags.
#[derive(Debug, Args)]
#[command(next_help_heading = "Scaling")]
pub(super) struct ScalingArgs {
    /// A fixed number of instances, or a range such as 1-8 to autoscale within; 0-8 scales to zero [default: 1].
    #[arg(long, alias = "replicas", value_name = "RANGE")]
    pub(super) instances: Option<Instances>,
    /// Run the fewest instances that send a response's first byte within this time [default: 2s].
    #[arg(long, value_name = "DURATION", value_parser = duration::parse, conflicts_with = "target_concurrency")]
    latency_goal: Option<Span>,
    /// Autoscale to this many concurrent requests per instance, instead of on latency. When scaling on latency, the
    /// target applies only to WebSockets and GET streams [default: 8].
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=10_000))]
    target_concurrency: Option<u32>,
    /// Maximum concurrent requests per instance; further ones get HTTP 429 [default: 256].
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=10_000))]
    max_concurrency: Option<u32>,
    /// Remove instances once the load has been lower for this long [default: 10m].
    #[arg(long, value_name = "DURATION", value_parser = duration::parse)]
    scale_down_after: Option<Span>,
    /// Requests that may wait at each gateway while no instance is ready [default: 256].
    #[arg(long, value_name = "N")]
    queue: Option<u32>,
    /// How long a request may wait for a ready instance before it gets HTTP 503 [default: 5m].
    #[arg(long, value_name = "DURATION", value_parser = duration::parse)]
    queue_timeout: Option<Span>,
}

impl ScalingArgs {
    pub(super) fn latency_goal(&self) -> Option<Span> {
        self.latency_goal
    }

    /// The signal that the flags choose.
    pub(super) fn signal(&self) -> Option<ScalingSignal> {
        let concurrency = self.target_concurrency.map(|_| ScalingSignal::Concurrency);
        concurrency.or(self.latency_goal().map(|_| ScalingSignal::Latency))
    }

    pub(super) fn apply(&self, settings: &mut ServiceSettings) {
        self.instances.iter().for_each(|instances| instances.apply(settings));
        settings.target_concurrency = self.target_concurrency.unwrap_or(settings.target_concurrency);
        settings.concurrency_max = self.max_concurrency.unwrap_or(settings.concurrency_max);
        settings.scale_down_after_ms = self
            .scale_down_after
            .map_or(settings.scale_down_after_ms, |span| span.0);
        settings.queue_max = self.queue.unwrap_or(settings.queue_max);
        settings.queue_timeout_ms = self.queue_timeout.map_or(settings.queue_timeout_ms, |span| span.0);
    }
}

/// Parses `[DAYS] FROM-UNTIL [ZONE]=N`. Without a zone, `local` applies.
pub(super) fn schedule(text: &str, local: Option<&str>) -> Result<Schedule, String> {
    let form = "expected DAYS FROM-UNTIL=INSTANCES, such as 'mon-fri 08:00-18:00=4'";
    let (when, instances) = text.rsplit_once('=').ok_or(form)?;
    let words: Vec<&str> = when.split_whitespace().collect();
    let at = words
        .iter()
        .position(|word| word.starts_with(|c: char| c.is_ascii_digit()))
        .ok_or(form)?;
    let (from, until) = words[at].split_once(['-', '–']).ok_or(form)?;
    let time_zone = match words[at + 1..] {
        [] => local.ok_or("this machine's time zone has no name; add one, as in '08:00-18:00 Europe/Berlin=4'")?,
        [zone] => zone,
        _ => return Err(form.to_owned()),
    };
    Ok(Schedule {
        days: days(&words[..at].join(",").to_lowercase())?,
        from_minute: minute(from)?,
        until_minute: minute(until)?,
        time_zone: time_zone.to_owned(),
        instances: instances.trim().parse().map_err(|_| form)?,
    })
}

fn days(text: &str) -> Result<u8, String> {
    let day = |name: &str| {
        let found = DAYS.iter().position(|day| name.len() >= 3 && day.starts_with(name));
        found.ok_or_else(|| format!("unknown day `{name}`; expected mon to sun, weekdays, weekends or daily"))
    };
    let bits = text
        .split(',')
        .filter(|part| !part.is_empty())
        .try_fold(0, |bits, part| {
            let (first, last) = match part {
                "daily" => (0, 6),
                "weekdays" => (0, 4),
                "weekends" => (5, 6),
                _ => {
                    let (first, last) = part.split_once(['-', '–']).unwrap_or((part, part));
                    (day(first)?, day(last)?)
                }
            };
            // Set the bits from `first` to `last`, wrapping around the end of the week as in `sat-mon`.
            Ok::<u8, String>((0..=(last + 7 - first) % 7).fold(bits, |bits, offset| bits | 1 << ((first + offset) % 7)))
        })?;
    Ok(if bits == 0 { EVERY_DAY } else { bits })
}

fn minute(text: &str) -> Result<u16, String> {
    let lower = text.to_lowercase();
    let (clock, offset) = match (lower.strip_suffix("am"), lower.strip_suffix("pm")) {
        (Some(clock), _) => (clock, Some(0)),
        (_, Some(clock)) => (clock, Some(12)),
        _ => (&*lower, None),
    };
    let (hour, minute) = clock.split_once(':').unwrap_or((clock, "0"));
    match (hour.parse::<u16>(), minute.parse::<u16>(), offset) {
        (Ok(hour @ 1..=12), Ok(minute @ ..60), Some(offset)) => Ok((hour % 12 + offset) * 60 + minute),
        (Ok(hour @ ..24), Ok(minute @ ..60), None) | (Ok(hour @ 24), Ok(minute @ 0), None) => Ok(hour * 60 + minute),
        _ => Err(format!("`{text}` is no time of day, such as 08:00 or 6pm")),
    }
}

/// The inverse of [`schedule`].
pub(super) fn schedule_text(schedule: &Schedule) -> String {
    let days = Vec::from_iter(
        (0..7)
            .filter(|day| schedule.days >> day & 1 == 1)
            .map(|day| &DAYS[day][..3]),
    );
    let clock = |minute: u16| format!("{:02}:{:02}", minute / 60, minute % 60);
    let (from, until) = (clock(schedule.from_minute), clock(schedule.until_minute));
    format!(
        "{} {from}-{until} {}={}",
        days.join(","),
        schedule.time_zone,
        schedule.instances
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_instance_ranges() {
        assert_eq!(
            ["1-8", "1..8", "1 – 8", "1:8"].map(str::parse),
            [0; 4].map(|_| Ok(Instances(1, 8)))
        );
        assert_eq!("0".parse(), Ok(Instances(0, 0)));
        assert!(
            ["8-1", "-1", "1-", "many"]
                .iter()
                .all(|text| text.parse::<Instances>().is_err())
        );
    }

    #[test]
    fn parses_and_formats_schedules() {
        let read = |text| schedule(text, Some("UTC")).map(|schedule| schedule_text(&schedule));
        for (text, expected) in [
            ("Mon-Wed 08:00-18:00=4", "mon,tue,wed 08:00-18:00 UTC=4"),
            (
                "sat-mon, thursday 10pm-12:30am Asia/Shanghai = 2",
                "mon,thu,sat,sun 22:00-00:30 Asia/Shanghai=2",
            ),
            ("weekends 0-24=1", "sat,sun 00:00-24:00 UTC=1"),
            ("9-17=1", "mon,tue,wed,thu,fri,sat,sun 09:00-17:00 UTC=1"),
        ] {
            assert_eq!(
                (read(text).as_deref(), read(expected).as_deref()),
                (Ok(expected), Ok(expected))
            );
        }
        assert!(
            ["mon 8-18", "mo 8-18=1", "mon 8-25=1", "mon=1", "8-9=x"]
                .into_iter()
                .all(|text| read(text).is_err())
        );
    }
}
