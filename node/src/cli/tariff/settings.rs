//! The single-valued keys of a tariff file, and the syntax and range of each kind of value.
//!
//! The state machine checks the same ranges; checking here too lets an error name the line and the key.

use std::fmt::Display;
use std::ops::RangeInclusive;

use holdfast_base::duration;
use holdfast_base::money::Money;
use holdfast_client::history::micros;
use holdfast_proto::billing::money::WHOLE_PPM;
use holdfast_proto::billing::policy::{FREE_GRACE, Policy};
use holdfast_proto::limits::TEXT_BYTES_MAX;
use holdfast_proto::time::Span;

use crate::cli::amount::{percent, ppm};

const PRICE_MICROS_MAX: u64 = 1_000_000_000_000;
const HOUR: Span = Span::seconds(3_600);
const DAY: Span = Span::seconds(86_400);

/// A member of the policy, with its kind.
pub(super) enum Setting<'a> {
    Price(&'a mut u64),
    Duration(&'a mut Span, RangeInclusive<Span>),
    Percent(&'a mut u32),
    Switch(&'a mut bool),
    Line(&'a mut String),
    Lines(&'a mut String),
    Months(&'a mut Option<u32>),
}

/// Returns the table, key and member of each setting, in the order of the file.
#[rustfmt::skip]
pub(super) fn settings(policy: &mut Policy) -> [(&'static str, &'static str, Setting<'_>); 14] {
    use Setting::*;
    [
        ("fees", "storage_per_gb_month", Price(&mut policy.storage_micros_per_gb_month)),
        ("fees", "transfer_per_gb", Price(&mut policy.transfer_micros_per_gb)),
        ("fees", "minimum", Duration(&mut policy.minimum, Span(0)..=DAY)),
        ("fees", "grace_max", Duration(&mut policy.grace_max, FREE_GRACE..=HOUR)),
        ("spot", "floating", Switch(&mut policy.spot_floating)),
        ("spot", "price_notice", Duration(&mut policy.spot_notice, Span::seconds(1)..=DAY)),
        ("spot", "reclaim_notice", Duration(&mut policy.reclaim_notice, Span(0)..=HOUR)),
        ("spot", "free_first_hour", Switch(&mut policy.free_first_hour)),
        ("billing", "seller", Lines(&mut policy.seller)),
        ("billing", "sla_credits", Switch(&mut policy.sla_credits)),
        ("billing", "stop_notice", Duration(&mut policy.stop_notice, Span(0)..=DAY)),
        ("billing", "keep_months", Months(&mut policy.keep_months)),
        ("tax", "name", Line(&mut policy.tax_name)),
        ("tax", "rate", Percent(&mut policy.tax_ppm)),
    ]
}

impl Setting<'_> {
    pub(super) fn set(self, text: &str, currency: &str) -> Result<(), String> {
        match self {
            Self::Price(member) => *member = price(text, currency)?,
            Self::Duration(member, range) => {
                let span = if text == "0" {
                    Span(0)
                } else {
                    duration::parse(unsigned(text)?)?
                };
                *member = within(span, range)?;
            }
            Self::Percent(member) => *member = share(text, 0..=WHOLE_PPM)?,
            Self::Switch(member) => {
                *member = match &*text.trim().to_ascii_lowercase() {
                    "true" | "yes" | "on" => true,
                    "false" | "no" | "off" => false,
                    _ => return Err("expected true or false".to_owned()),
                }
            }
            Self::Line(member) => *member = printable(text, "")?,
            Self::Lines(member) => *member = printable(text, "\n")?,
            Self::Months(member) if is_none(text) || text.eq_ignore_ascii_case("all") => *member = None,
            Self::Months(member) => {
                let months = text.trim().parse().ok().filter(|months| *months > 0);
                *member = Some(months.ok_or("expected a number of months above 0, or \"all\"")?);
            }
        }
        Ok(())
    }

    /// Returns the value in TOML.
    pub(super) fn value(&self) -> String {
        match self {
            Self::Price(member) => micros(**member),
            Self::Duration(member, _) => quoted(member),
            Self::Percent(member) => quoted(percent(**member)),
            Self::Switch(member) => member.to_string(),
            Self::Line(member) | Self::Lines(member) => quoted(member),
            Self::Months(member) => member.map_or(quoted("all"), |months| months.to_string()),
        }
    }
}

/// Returns a TOML string. JSON's escapes are valid there.
pub(super) fn quoted(text: impl Display) -> String {
    serde_json::Value::from(text.to_string()).to_string()
}

/// Whether a value removes its key.
pub(super) fn is_none(text: &str) -> bool {
    text.trim().eq_ignore_ascii_case("none")
}

pub(super) fn price(text: &str, currency: &str) -> Result<u64, String> {
    let money: Money = unsigned(text)?.parse()?;
    money.check(currency)?;
    match money.micros > PRICE_MICROS_MAX {
        true => Err(format!("must be at most {}", micros(PRICE_MICROS_MAX))),
        false => Ok(money.micros),
    }
}

pub(super) fn share(text: &str, range: RangeInclusive<u32>) -> Result<u32, String> {
    let share = Some(ppm(unsigned(text)?)?).filter(|share| range.contains(share));
    share.ok_or_else(|| format!("must be {} to {}", percent(*range.start()), percent(*range.end())))
}

fn unsigned(text: &str) -> Result<&str, String> {
    let mut before_digits = text.chars().take_while(|letter| !letter.is_ascii_digit());
    match before_digits.any(|letter| "-−".contains(letter)) {
        true => Err("must not be negative".to_owned()),
        false => Ok(text),
    }
}

pub(super) fn within<T: PartialOrd + Display>(value: T, range: RangeInclusive<T>) -> Result<T, String> {
    match range.contains(&value) {
        true => Ok(value),
        false => Err(format!("must be {} to {}", range.start(), range.end())),
    }
}

fn printable(text: &str, allowed: &str) -> Result<String, String> {
    let is_plain = text
        .chars()
        .all(|letter| !letter.is_control() || allowed.contains(letter));
    match is_plain && text.len() <= TEXT_BYTES_MAX {
        true => Ok(text.to_owned()),
        false => Err(format!(
            "must be at most {TEXT_BYTES_MAX} bytes, without control characters"
        )),
    }
}
