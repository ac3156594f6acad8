//! The single-valued keys of a tariff file, and the syntax and range of each kind of value.
//!
//! The state machine checks the same ranges; checking here too lets an error name the line and the key.

use std::fmt::Display;
use std::ops::RangeInclusive;

use holdfast_base::duration;
use holdfast_base::money::Money;
use holdfast_client::history::micros;
use holdfast_proto::billing::cpu::LEASES_DEFAULT;
use holdfast_proto::billing::money::WHOLE_PPM;
use holdfast_proto::billing::policy::{
    DUE_DAYS_MAX, FREE_GRACE, LOST_WORK_MAX, Language, Policy, SLA_OBJECTIVE_PPM, split_invoice_number,
};
use holdfast_proto::billing::terms::{SERVICE_NOTICE_DEFAULT, SERVICE_NOTICE_MAX};
use holdfast_proto::limits::{CAP_MICROS_MAX, STORAGE_BYTES_MAX, TEXT_BYTES_MAX};
use holdfast_proto::reservation::{AHEAD_MS_MAX, RESERVATIONS_MAX, WINDOW_MS_MAX, WINDOW_MS_MIN};
use holdfast_proto::time::Span;
use holdfast_proto::volume::KEEP_UNPAID;
use jiff::tz::TimeZone;

use crate::command::amount::{percent, ppm};

const PRICE_MICROS_MAX: u64 = 1_000_000_000_000;
const HOUR: Span = Span::seconds(3_600);
const DAY: Span = Span::seconds(86_400);

/// A mutable reference to a policy field, tagged with its kind of value.
pub(super) enum Setting<'a> {
    Price(&'a mut u64),
    CpuPrice(&'a mut Option<u64>),
    CpuLeases(&'a mut Option<u32>),
    Duration(&'a mut Span, RangeInclusive<Span>),
    Percent(&'a mut u32),
    Switch(&'a mut bool),
    Line(&'a mut String),
    Lines(&'a mut String),
    Months(&'a mut Option<u32>),
    Days(&'a mut Option<u32>),
    Quota(&'a mut Option<u32>),
    Storage(&'a mut Option<u64>),
    CreditLimit(&'a mut Option<u64>),
    Credit(&'a mut Option<u64>),
    Objective(&'a mut Option<u32>),
    Zone(&'a mut Option<String>),
    Locale(&'a mut Option<Language>),
    InvoiceNumber(&'a mut Option<String>),
    TaxId(&'a mut Option<String>),
    LostWork(&'a mut Option<Span>),
    Retention(&'a mut Option<Span>),
    /// A limit whose default depends on the tenant.
    Window(&'a mut Option<Span>, RangeInclusive<Span>),
    Reservations(&'a mut Option<u32>),
    ServiceNotice(&'a mut Option<Span>),
}

/// Returns the table, key and policy field of each setting, in file order.
#[rustfmt::skip]
pub(super) fn settings(policy: &mut Policy) -> [(&'static str, &'static str, Setting<'_>); 38] {
    use Setting::*;
    [
        ("fees", "storage_per_gb_month", Price(&mut policy.storage_micros_per_gb_month)),
        ("fees", "transfer_per_gb", Price(&mut policy.transfer_micros_per_gb)),
        ("fees", "minimum", Duration(&mut policy.minimum, Span(0)..=DAY)),
        ("fees", "grace_max", Duration(&mut policy.grace_max, FREE_GRACE..=HOUR)),
        ("cpu", "per_core_hour", CpuPrice(&mut policy.cpu.core_micros_per_hour)),
        ("cpu", "per_gib_hour", CpuPrice(&mut policy.cpu.gib_micros_per_hour)),
        ("cpu", "leases_per_tenant", CpuLeases(&mut policy.cpu.leases_max)),
        ("spot", "floating", Switch(&mut policy.spot_floating)),
        ("spot", "price_notice", Duration(&mut policy.spot_notice, Span::seconds(1)..=DAY)),
        ("spot", "reclaim_notice", Duration(&mut policy.reclaim_notice, Span(0)..=HOUR)),
        ("spot", "free_first_hour", Switch(&mut policy.free_first_hour)),
        ("billing", "seller", Lines(&mut policy.seller)),
        ("billing", "sla_credits", Switch(&mut policy.sla_credits)),
        ("billing", "stop_notice", Duration(&mut policy.stop_notice, Span(0)..=DAY)),
        ("billing", "service_notice", ServiceNotice(&mut policy.service_notice)),
        ("billing", "keep_months", Months(&mut policy.keep_months)),
        ("billing", "keep_unpaid", Retention(&mut policy.keep_unpaid)),
        ("billing", "lost_work_max", LostWork(&mut policy.lost_work_max)),
        ("billing", "time_zone", Zone(&mut policy.time_zone)),
        ("invoice", "language", Locale(&mut policy.language)),
        ("invoice", "first_number", InvoiceNumber(&mut policy.first_invoice_number)),
        ("invoice", "due_days", Days(&mut policy.due_days)),
        ("invoice", "credit_notes", Switch(&mut policy.credit_notes)),
        ("invoice", "gpu_hours", Switch(&mut policy.gpu_hours)),
        ("invoice", "csv_bom", Switch(&mut policy.csv_bom)),
        ("sla", "objective", Objective(&mut policy.sla_objective_ppm)),
        ("new_tenants", "credit_limit", CreditLimit(&mut policy.new_tenant_credit_limit_micros)),
        ("new_tenants", "devices", Quota(&mut policy.new_tenant_devices_max)),
        ("new_tenants", "storage", Storage(&mut policy.new_tenant_storage_bytes_max)),
        ("new_tenants", "trial_credit", Credit(&mut policy.trial_credit_micros)),
        ("reservations", "shortest", Window(&mut policy.reservations.shortest, Span(WINDOW_MS_MIN)..=Span(WINDOW_MS_MAX))),
        ("reservations", "ahead_max", Window(&mut policy.reservations.ahead_max, Span(0)..=Span(AHEAD_MS_MAX))),
        ("reservations", "per_tenant", Reservations(&mut policy.reservations.per_tenant)),
        ("reservations", "trial_credit", Switch(&mut policy.reservations.trial_credit)),
        ("tax", "name", Line(&mut policy.tax_name)),
        ("tax", "rate", Percent(&mut policy.tax_ppm)),
        ("tax", "included", Switch(&mut policy.tax_included)),
        ("tax", "seller_id", TaxId(&mut policy.seller_tax_id)),
    ]
}

impl Setting<'_> {
    pub(super) fn set(self, text: &str, currency: &str) -> Result<(), String> {
        match self {
            Self::Price(field) => *field = price(text, currency)?,
            Self::CpuPrice(field) => *field = cpu_price(text, currency)?,
            Self::CpuLeases(field) => {
                let max = text.trim().parse().map_err(|_| "expected a number of leases")?;
                *field = Some(max).filter(|max| *max != LEASES_DEFAULT);
            }
            Self::Duration(field, range) => *field = parse_duration(text, range)?,
            Self::LostWork(field) => {
                *field = Some(parse_duration(text, Span(0)..=LOST_WORK_MAX)?).filter(|max| max.0 > 0)
            }
            Self::Retention(field) => *field = retention(text)?,
            Self::Window(field, _) | Self::ServiceNotice(field) if is_default(text) => *field = None,
            Self::Window(field, range) => *field = Some(parse_duration(text, range)?),
            Self::ServiceNotice(field) => {
                *field = Some(parse_duration(text, Span(0)..=SERVICE_NOTICE_MAX)?)
                    .filter(|notice| *notice != SERVICE_NOTICE_DEFAULT)
            }
            Self::Reservations(field) => *field = reservations(text)?,
            Self::Percent(field) => *field = tax_rate(text)?,
            Self::Switch(field) => {
                *field = match &*text.trim().to_ascii_lowercase() {
                    "true" | "yes" | "on" => true,
                    "false" | "no" | "off" => false,
                    _ => return Err("expected true or false".to_owned()),
                }
            }
            Self::Line(field) => *field = printable(text, "")?,
            Self::Lines(field) => *field = printable(text, "\n")?,
            Self::Months(field) if is_none(text) || text.eq_ignore_ascii_case("all") => *field = None,
            Self::Months(field) => {
                let months = text.trim().parse().ok().filter(|months| *months > 0);
                *field = Some(months.ok_or("expected a number of months above 0, or \"all\"")?);
            }
            Self::Days(field) if is_none(text) => *field = None,
            Self::Days(field) => {
                let lower = text.trim().to_lowercase();
                let number = ["days", "day", "d"].iter().find_map(|unit| lower.strip_suffix(unit));
                let days = number.unwrap_or(&lower).trim_start_matches("net").trim().parse();
                let days = days.map_err(|_| "expected a number of days, or \"none\"")?;
                *field = Some(check_range(days, 0..=DUE_DAYS_MAX)?);
            }
            Self::Quota(field) if is_unlimited(text) => *field = None,
            Self::Quota(field) => {
                *field = Some(
                    text.trim()
                        .parse()
                        .map_err(|_| "expected a number of GPUs, or \"none\"")?,
                )
            }
            Self::Storage(field) => *field = storage(text)?,
            Self::CreditLimit(field) if is_unlimited(text) => *field = None,
            Self::CreditLimit(field) if text.trim().eq_ignore_ascii_case("prepaid") => *field = Some(0),
            Self::CreditLimit(field) => *field = Some(amount(text, currency, CAP_MICROS_MAX)?),
            Self::Credit(field) if is_none(text) => *field = None,
            Self::Credit(field) => *field = Some(amount(text, currency, CAP_MICROS_MAX)?).filter(|micros| *micros > 0),
            Self::Objective(field) => {
                *field = Some(parse_percent(text, 0..=WHOLE_PPM)?).filter(|ppm| *ppm != SLA_OBJECTIVE_PPM)
            }
            Self::Zone(field) => *field = zone(text)?.iana_name().filter(|name| *name != "UTC").map(str::to_owned),
            Self::Locale(field) => *field = Some(language(text)?).filter(|chosen| *chosen != Language::En),
            Self::InvoiceNumber(field) | Self::TaxId(field) if is_none(text) || text.trim().is_empty() => *field = None,
            Self::TaxId(field) => *field = Some(printable(text.trim(), "")?),
            Self::InvoiceNumber(field) => {
                let expected = "expected up to 40 letters, digits and -_./ that end in digits, such as INV-000001";
                split_invoice_number(text.trim()).ok_or(expected)?;
                *field = Some(text.trim().to_owned());
            }
        }
        Ok(())
    }

    /// Returns the value in TOML.
    pub(super) fn value(&self) -> String {
        match self {
            Self::Price(field) => micros(**field),
            Self::CpuPrice(field) => field.map_or(quoted("default"), micros),
            Self::CpuLeases(field) => field.unwrap_or(LEASES_DEFAULT).to_string(),
            Self::Duration(field, _) => quoted(field),
            Self::Percent(field) => quoted(percent(**field)),
            Self::Switch(field) => field.to_string(),
            Self::LostWork(field) => quoted(field.unwrap_or_default()),
            Self::Retention(field) => field.map_or(quoted("forever"), quoted),
            Self::Window(field, _) => field.map_or(quoted("default"), quoted),
            Self::Reservations(field) => field.map_or(quoted("default"), |count| count.to_string()),
            Self::ServiceNotice(field) => quoted(field.unwrap_or(SERVICE_NOTICE_DEFAULT)),
            Self::Zone(field) => quoted(field.as_deref().unwrap_or("UTC")),
            Self::InvoiceNumber(field) | Self::TaxId(field) => quoted(field.as_deref().unwrap_or("none")),
            Self::Line(field) | Self::Lines(field) => quoted(field),
            Self::Days(field) | Self::Quota(field) => field.map_or(quoted("none"), |count| count.to_string()),
            Self::Storage(None) => quoted("default"),
            Self::Storage(Some(STORAGE_BYTES_MAX)) => quoted("none"),
            Self::Storage(Some(bytes)) => quoted(exact_size(*bytes)),
            Self::CreditLimit(Some(0)) => quoted("prepaid"),
            Self::CreditLimit(field) | Self::Credit(field) => field.map_or(quoted("none"), micros),
            Self::Objective(field) => quoted(percent(field.unwrap_or(SLA_OBJECTIVE_PPM))),
            Self::Locale(field) => serde_json::json!(field.unwrap_or_default()).to_string(),
            Self::Months(field) => field.map_or(quoted("all"), |months| months.to_string()),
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

fn is_default(text: &str) -> bool {
    text.trim().eq_ignore_ascii_case("default")
}

fn reservations(text: &str) -> Result<Option<u32>, String> {
    if is_default(text) {
        return Ok(None);
    }
    let count = text
        .trim()
        .parse()
        .map_err(|_| "expected a number of reservations, or \"default\"")?;
    check_range(count, 0..=RESERVATIONS_MAX).map(|count| u32::try_from(count).ok())
}

fn parse_duration(text: &str, range: RangeInclusive<Span>) -> Result<Span, String> {
    match text == "0" || is_none(text) {
        true => check_range(Span(0), range),
        false => check_range(duration::parse(reject_negative(text)?)?, range),
    }
}

fn retention(text: &str) -> Result<Option<Span>, String> {
    if is_unlimited(text) || text.replace(' ', "").eq_ignore_ascii_case("forever") {
        return Ok(None);
    }
    // Require at least a day, although the API accepts less: "3m" may have been meant as months.
    parse_duration(text, DAY..=*KEEP_UNPAID.end())
        .map(Some)
        .map_err(|error| format!("{error}; for example \"30d\" or \"forever\""))
}

fn storage(text: &str) -> Result<Option<u64>, String> {
    match &*text.trim().to_lowercase() {
        "default" => Ok(None),
        word if word == "any" || is_unlimited(word) => Ok(Some(STORAGE_BYTES_MAX)),
        "0" => Ok(Some(0)),
        _ => {
            let bytes =
                crate::command::amount::bytes(text.trim()).map_err(|why| format!("{why}, \"none\" or \"default\""))?;
            check_range(bytes, 0..=STORAGE_BYTES_MAX).map(Some)
        }
    }
}

/// Writes a size in the largest unit that divides it.
fn exact_size(bytes: u64) -> String {
    let units = [
        (1 << 40, "TiB"),
        (1_000_000_000_000, "TB"),
        (1 << 30, "GiB"),
        (1_000_000_000, "GB"),
        (1 << 20, "MiB"),
        (1_000_000, "MB"),
    ];
    let unit = units.into_iter().find(|(size, _)| bytes.is_multiple_of(*size));
    match unit {
        _ if bytes == 0 => "0".to_owned(),
        Some((size, name)) => format!("{}{name}", bytes / size),
        None => format!("{bytes}B"),
    }
}

fn is_unlimited(text: &str) -> bool {
    is_none(text) || text.trim().eq_ignore_ascii_case("unlimited")
}

/// Looks up a time zone, ignoring case. An empty name means UTC.
pub(super) fn zone(name: &str) -> Result<TimeZone, String> {
    match name.trim().replace(' ', "_") {
        name if name.is_empty() => Ok(TimeZone::UTC),
        name => TimeZone::get(&name)
            .ok()
            .filter(|zone| !zone.is_unknown())
            .ok_or_else(|| {
                format!("{name:.64} is not in this machine's tz database; expected an IANA name such as Asia/Shanghai")
            }),
    }
}

fn language(text: &str) -> Result<Language, String> {
    match &*text.trim().to_lowercase().replace('_', "-") {
        "en" | "en-us" | "en-gb" | "english" => Ok(Language::En),
        "zh" | "zh-cn" | "zh-hans" | "chinese" | "中文" | "简体中文" => Ok(Language::Zh),
        _ => Err("expected \"en\" for English or \"zh\" for Simplified Chinese".to_owned()),
    }
}

pub(super) fn price(text: &str, currency: &str) -> Result<u64, String> {
    amount(text, currency, PRICE_MICROS_MAX)
}

fn cpu_price(text: &str, currency: &str) -> Result<Option<u64>, String> {
    match &*text.trim().to_ascii_lowercase() {
        "default" => Ok(None),
        "none" => Err("expected a price or \"default\"; leases_per_tenant = 0 turns these leases off".to_owned()),
        _ => price(text, currency).map(Some),
    }
}

fn amount(text: &str, currency: &str, max: u64) -> Result<u64, String> {
    let money: Money = reject_negative(text)?.parse()?;
    money.check(currency)?;
    match money.micros > max {
        true => Err(format!("must be at most {}", micros(max))),
        false => Ok(money.micros),
    }
}

pub(super) fn parse_percent(text: &str, range: RangeInclusive<u32>) -> Result<u32, String> {
    let share = Some(ppm(reject_negative(text)?)?).filter(|share| range.contains(share));
    share.ok_or_else(|| format!("must be {} to {}", percent(*range.start()), percent(*range.end())))
}

pub(in crate::command) fn tax_rate(text: &str) -> Result<u32, String> {
    parse_percent(text, 0..=WHOLE_PPM)
}

fn reject_negative(text: &str) -> Result<&str, String> {
    let mut before_digits = text.chars().take_while(|letter| !letter.is_ascii_digit());
    match before_digits.any(|letter| "-−".contains(letter)) {
        true => Err("must not be negative".to_owned()),
        false => Ok(text),
    }
}

pub(super) fn check_range<T: PartialOrd + Display>(value: T, range: RangeInclusive<T>) -> Result<T, String> {
    match range.contains(&value) {
        true => Ok(value),
        false => Err(format!("must be {} to {}", range.start(), range.end())),
    }
}

pub(super) fn printable(text: &str, allowed: &str) -> Result<String, String> {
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
