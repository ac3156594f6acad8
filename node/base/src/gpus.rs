//! GPU requests as people write them: `8xh100`, `H100:8`, `4x(a100|h100)`, `2xany`, `2-8xh100`, `1xa100:40%`, `2xa100:1g.10gb`.
//!
//! This is syntax only. Whether `rtx-4090` means the model `rtx4090` depends on the cluster; see the device catalog's `resolve`.

use std::collections::BTreeMap;
use std::str::FromStr;

use holdfast_proto::id::Name;
use holdfast_proto::limits::{LEASE_DEVICES_MAX, NAME_BYTES_MAX};
use serde::de::{Deserialize, Deserializer, Error as _};

const ONE_REQUEST: &str = "one request per lease: 2x(h100|t4) takes either model, two leases take both";

/// A parsed GPU request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Devices {
    /// Number of GPUs, or the minimum of an elastic range.
    pub count: u32,
    /// The maximum of an elastic range.
    pub most: Option<u32>,
    /// Accepted models, best first; empty accepts any.
    pub models: Vec<Name>,
    /// Size of a fractional GPU, in thousandths. `None` means whole GPUs.
    pub share_milli: Option<u16>,
}

impl Devices {
    /// No GPU at all. No text parses to it.
    pub const NONE: Self = Self {
        count: 0,
        most: None,
        models: Vec::new(),
        share_milli: None,
    };
}

impl FromStr for Devices {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (count, models) = split_count(text);
        let (count, most) = match count.map(|count| count.split_once('-').ok_or(count)) {
            Some(Ok((min, max))) => (parse_count(text, min)?, Some(parse_count(text, max)?)),
            Some(Err(count)) => (parse_count(text, count)?, None),
            None => match missing_x_error(models) {
                Some(why) => return Err(error_at(text, text, &why)),
                None => (1, None),
            },
        };
        if most.is_some_and(|most| most <= count) {
            return Err(error_at(text, text, "the minimum count must come before the maximum"));
        }
        let (models, suffix) = models
            .split_once(':')
            .map_or((models, None), |(models, part)| (models, Some(part)));
        let instance = suffix.and_then(mig_suffix);
        let share_milli = match suffix.filter(|_| instance.is_none()) {
            Some(more) if more.contains([',', '|']) && !more.ends_with('%') => {
                return Err(error_at(text, more, ONE_REQUEST));
            }
            Some(share) => Some(parse_fraction(text, most.unwrap_or(count), share)?),
            None => None,
        };
        Ok(Self {
            count,
            most,
            models: alternatives(text, models, instance.as_deref())?,
            share_milli,
        })
    }
}

/// Splits `8xh100`, `h100:8` or Slurm's `gpu:h100:8` into the count, which is not checked, and the rest.
pub fn split_count(text: &str) -> (Option<&str>, &str) {
    let text = text.trim();
    let in_count = |letter: char| letter.is_ascii_digit() || "+- ".contains(letter);
    let rest = text.trim_start_matches(in_count);
    if let Some(models) = rest.strip_prefix(['x', 'X', '×', '*']) {
        return (Some(text[..text.len() - rest.len()].trim_end()), models.trim_start());
    }
    let (count, models) = match text.rsplit_once(':') {
        Some((models, count)) if count.chars().all(in_count) => (Some(count.trim_start()), models.trim_end()),
        _ => (None, text),
    };
    match models.split_once(':').unwrap_or((models, "any")) {
        (gres, models) if gres.eq_ignore_ascii_case("gpu") => (count, models),
        _ => (count, models),
    }
}

/// Explains a count that lacks its `x`. Numbers too large for a count are models, such as 4090.
fn missing_x_error(text: &str) -> Option<String> {
    let (count, rest) = text.split_at(text.bytes().take_while(u8::is_ascii_digit).count());
    let count = count.parse().ok().filter(|count: &u32| *count <= LEASE_DEVICES_MAX)?;
    Some(match name(rest) {
        Ok(model) => format!("missing x between count and model: {count}x{model}"),
        Err(_) if rest.is_empty() => format!("a number alone is ambiguous: write {count}xany for GPUs of any model"),
        Err(_) => "missing x between count and model".to_owned(),
    })
}

/// Parses `any`, or models between `|` or commas, and appends a MIG profile to each.
fn alternatives(text: &str, models: &str, instance: Option<&str>) -> Result<Vec<Name>, String> {
    let inner = match models.strip_prefix('(') {
        Some(open) => open
            .strip_suffix(')')
            .ok_or_else(|| error_at(text, models, "unclosed parenthesis"))?,
        None => models,
    };
    match (inner.eq_ignore_ascii_case("any"), instance) {
        (true, None) => return Ok(Vec::new()),
        (true, Some(_)) => {
            return Err(error_at(
                text,
                inner,
                "a MIG profile requires a model, such as a100:1g.10gb",
            ));
        }
        (false, _) => {}
    }
    let mut models = Vec::new();
    for word in inner.split(['|', ',']) {
        // Users may copy this form from `--simulate 4xa100,4xt4`, where it is valid.
        if word.len() <= NAME_BYTES_MAX && is_request(word.trim()) {
            return Err(error_at(text, word, ONE_REQUEST));
        }
        let name = name(&format!("{}{}", word.trim(), instance.unwrap_or_default()));
        let name = name.map_err(|why| error_at(text, word, &why))?;
        if models.contains(&name) {
            return Err(error_at(text, word, &format!("{name} is listed twice")));
        }
        models.push(name);
    }
    Ok(models)
}

/// Whether a word among the models is itself a count and a model, unlike `7900xtx`. Its length bounds the recursion.
fn is_request(word: &str) -> bool {
    word.starts_with(|first: char| first.is_ascii_digit())
        && split_count(word).0.is_some()
        && word.parse::<Devices>().is_ok()
}

/// Normalizes a product name to a model name. A valid name is unchanged.
fn name(text: &str) -> Result<Name, String> {
    let words = text.split([' ', '_', '.', '+']).filter(|word| !word.is_empty());
    let joined = words.collect::<Vec<_>>().join("-").to_ascii_lowercase();
    let plain = joined.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-');
    let name = joined.parse().ok().filter(|_| plain && !text.starts_with('+'));
    name.ok_or_else(|| "a model has 1 to 63 letters, digits, and spaces or hyphens between them".to_owned())
}

/// Converts a MIG profile such as `1g.10gb` to a model suffix, since MIG instances are devices with their own model.
fn mig_suffix(profile: &str) -> Option<String> {
    let profile = profile.to_ascii_lowercase();
    let (size, extension) = profile.split_once("gb")?;
    let (slices, memory) = size.split_once("g.")?;
    // Such as `+me`, for media engines.
    let extension = (extension.is_empty() || extension.starts_with('+')).then(|| extension.replace(['+', '.'], "-"))?;
    let digits = |text: &str| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
    (digits(slices) && digits(memory)).then(|| format!("-{slices}g-{memory}gb{extension}"))
}

/// Parses one model, such as `RTX 4090` or `a100:1g.10gb`.
///
/// # Errors
/// A message that gives an example.
pub fn model(text: &str) -> Result<Name, String> {
    let (model, profile) = text
        .trim()
        .split_once(':')
        .map_or((text.trim(), Some(String::new())), |(model, profile)| {
            (model, mig_suffix(profile))
        });
    let name = profile.and_then(|profile| name(&format!("{model}{profile}")).ok());
    name.ok_or_else(|| "expected one model, such as h100, 'RTX 4090' or a100:1g.10gb".to_owned())
}

/// A field that [`model`] parses.
struct Model(Name);

impl<'de> Deserialize<'de> for Model {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        model(&String::deserialize(from)?).map(Self).map_err(D::Error::custom)
    }
}

/// Deserializes a [`model`].
///
/// # Errors
/// When the value is not a valid model.
pub fn deserialize_model<'de, D: Deserializer<'de>>(from: D) -> Result<Name, D::Error> {
    Ok(Model::deserialize(from)?.0)
}

/// Deserializes a list of [`model`]s.
///
/// # Errors
/// When an item is not a valid model.
pub fn deserialize_models<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<Name>, D::Error> {
    Ok(Vec::deserialize(from)?.into_iter().map(|Model(name)| name).collect())
}

/// Deserializes a map whose keys are [`model`]s.
///
/// # Errors
/// When a key is not a valid model.
pub fn deserialize_by_model<'de, D: Deserializer<'de>, T: Deserialize<'de>>(
    from: D,
) -> Result<BTreeMap<Name, T>, D::Error> {
    let entries = BTreeMap::<String, T>::deserialize(from)?.into_iter();
    entries
        .map(|(key, value)| Ok((model(&key).map_err(D::Error::custom)?, value)))
        .collect()
}

fn parse_count(text: &str, count: &str) -> Result<u32, String> {
    let digits = !count.is_empty() && count.bytes().all(|byte| byte.is_ascii_digit());
    let number = digits.then(|| count.parse().ok()).flatten();
    number
        .filter(|number| (1..=LEASE_DEVICES_MAX).contains(number))
        .ok_or_else(|| error_at(text, count, &format!("the count must be 1 to {LEASE_DEVICES_MAX}")))
}

/// Parses a GPU fraction such as `40%` or `12.5%` into thousandths.
fn parse_fraction(text: &str, count: u32, share: &str) -> Result<u16, String> {
    if count != 1 {
        return Err(error_at(text, share, "a fractional GPU requires a count of 1"));
    }
    let range = || error_at(text, share, "the fraction must be 0.1% to 99.9%, such as 40%");
    let (whole, tenth) = share
        .strip_suffix('%')
        .map(|share| share.split_once('.').unwrap_or((share, "0")))
        .ok_or_else(range)?;
    let number = |digits: &str, max_digits: usize| match digits.bytes().all(|byte| byte.is_ascii_digit()) {
        true if (1..=max_digits).contains(&digits.len()) => digits.parse::<u16>().map_err(|_| range()),
        _ => Err(range()),
    };
    match number(whole, 2)? * 10 + number(tenth, 1)? {
        0 => Err(range()),
        milli => Ok(milli),
    }
}

/// Formats thousandths of a GPU as a percentage: `40%`, `12.5%`.
pub fn percent(milli: u16) -> String {
    match milli % 10 {
        0 => format!("{}%", milli / 10),
        tenth => format!("{}.{tenth}%", milli / 10),
    }
}

/// Formats an error with the position of `part`, which must be a subslice of `text`.
fn error_at(text: &str, part: &str, why: &str) -> String {
    let before = (part.as_ptr() as usize).saturating_sub(text.as_ptr() as usize);
    let at = text.get(..before).map_or(0, |before| before.chars().count()) + 1;
    format!(
        "at character {at}: {why}; expected COUNTxMODEL, such as 8xh100, h100:8, '4x(a100|h100)', 2xany, 2-8xh100 or 1xa100:40%"
    )
}

#[cfg(test)]
mod tests;
