//! Devices as people ask for them: `8xh100`, `4x(a100|h100)`, `2xany`, `2-8xh100`, `1xa100:40%`, `2xa100:1g.10gb`.

use std::str::FromStr;

use holdfast_proto::id::Name;
use holdfast_proto::limits::LEASE_DEVICES_MAX;

/// How many devices, of which models.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Devices {
    /// How many; the fewest that will do when more are of use.
    pub count: u32,
    /// Most that are of use, when that is more.
    pub most: Option<u32>,
    /// Accepted models, best first; empty accepts any.
    pub models: Vec<Name>,
    /// How much of the one device, in thousandths; all of it when absent.
    pub share_milli: Option<u16>,
}

impl FromStr for Devices {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if let Some(meant) = meant(text) {
            return Err(wrong(
                text,
                text,
                &format!("missing x between count and model: {meant}"),
            ));
        }
        let (count, models) = text
            .split_once('x')
            .ok_or_else(|| wrong(text, text, "invalid device request"))?;
        let (count, most) = match count.split_once('-') {
            Some((least, most)) => (number(text, least)?, Some(number(text, most)?)),
            None => (number(text, count)?, None),
        };
        if most.is_some_and(|most| most <= count) {
            return Err(wrong(text, text, "the minimum count must come before the maximum"));
        }
        let (models, part_of) = models
            .split_once(':')
            .map_or((models, None), |(models, part)| (models, Some(part)));
        let instance = part_of.and_then(instance);
        let share_milli = match part_of.filter(|_| instance.is_none()) {
            Some(share) => Some(part(text, most.unwrap_or(count), share)?),
            None => None,
        };
        let inner = match models.strip_prefix('(') {
            Some(open) => open
                .strip_suffix(')')
                .ok_or_else(|| wrong(text, models, "unclosed parenthesis"))?,
            None => models,
        };
        if let ("any", Some(_)) = (inner, &instance) {
            return Err(wrong(
                text,
                inner,
                "a MIG profile requires a model, such as a100:1g.10gb",
            ));
        }
        if inner == "any" {
            return Ok(Self {
                count,
                most,
                models: Vec::new(),
                share_milli,
            });
        }
        let mut models = Vec::new();
        for word in inner.split(['|', ',']) {
            // Nodes are given several kinds of cards so (`--simulate 4xa100,4xt4`); a lease is of one shape.
            if word.parse::<Self>().is_ok() {
                let either = "one request per lease: 2x(h100|t4) takes either model, two leases take both";
                return Err(wrong(text, word, either));
            }
            let name: Name = format!(
                "{}{}",
                word.to_ascii_lowercase(),
                instance.as_deref().unwrap_or_default()
            )
            .parse()
            .map_err(|error| wrong(text, word, &format!("{error}")))?;
            if models.contains(&name) {
                return Err(wrong(text, word, &format!("{name} is listed twice")));
            }
            models.push(name);
        }
        Ok(Self {
            count,
            most,
            models,
            share_milli,
        })
    }
}

/// Reads a MIG profile such as `1g.10gb` into the end of its instances' model: they are devices of their own.
fn instance(profile: &str) -> Option<String> {
    let profile = profile.to_ascii_lowercase();
    let (size, extension) = profile.split_once("gb")?;
    let (slices, memory) = size.split_once("g.")?;
    // Such as `+me`, for media engines.
    let extension = (extension.is_empty() || extension.starts_with('+')).then(|| extension.replace(['+', '.'], "-"))?;
    let digits = |text: &str| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
    (digits(slices) && digits(memory)).then(|| format!("-{slices}g-{memory}gb{extension}"))
}

/// Reads one model, as it is named in a request.
///
/// # Errors
/// What is wrong with it.
pub fn model(text: &str) -> Result<Name, String> {
    let devices: Devices = format!("1x{text}").parse()?;
    match (devices.models.as_slice(), devices.share_milli) {
        ([model], None) => Ok(model.clone()),
        _ => Err("expected one model, such as h100 or a100:1g.10gb".to_owned()),
    }
}

/// Reads how many devices.
fn number(text: &str, count: &str) -> Result<u32, String> {
    let digits = !count.is_empty() && count.bytes().all(|byte| byte.is_ascii_digit());
    let number = digits.then(|| count.parse().ok()).flatten();
    number
        .filter(|number| (1..=LEASE_DEVICES_MAX).contains(number))
        .ok_or_else(|| wrong(text, count, &format!("the count must be 1 to {LEASE_DEVICES_MAX}")))
}

/// Reads `40%` or `12.5%`, a part of one device, in thousandths.
fn part(text: &str, count: u32, share: &str) -> Result<u16, String> {
    if count != 1 {
        return Err(wrong(text, share, "a fractional GPU requires a count of 1"));
    }
    let range = || wrong(text, share, "the fraction must be 0.1% to 99.9%, such as 40%");
    let (whole, tenth) = share
        .strip_suffix('%')
        .map(|share| share.split_once('.').unwrap_or((share, "0")))
        .ok_or_else(range)?;
    let number = |digits: &str, most: usize| match digits.bytes().all(|byte| byte.is_ascii_digit()) {
        true if (1..=most).contains(&digits.len()) => digits.parse::<u16>().map_err(|_| range()),
        _ => Err(range()),
    };
    match number(whole, 2)? * 10 + number(tenth, 1)? {
        0 => Err(range()),
        milli => Ok(milli),
    }
}

/// Thousandths of a device as they are written: `40%`, `12.5%`.
pub fn percent(milli: u16) -> String {
    match milli % 10 {
        0 => format!("{}%", milli / 10),
        tenth => format!("{}.{tenth}%", milli / 10),
    }
}

/// What was meant by a count and a model that stand together: 8h100.
fn meant(text: &str) -> Option<String> {
    let (count, model) = text.split_at(text.bytes().take_while(u8::is_ascii_digit).count());
    let begins = model.chars().next()?;
    (!count.is_empty() && begins.is_ascii_alphabetic() && begins != 'x' && model.parse::<Name>().is_ok())
        .then(|| format!("{count}x{model}"))
}

/// What is wrong with `part`, a piece of `text`, and at which character it begins.
fn wrong(text: &str, part: &str, why: &str) -> String {
    let before = (part.as_ptr() as usize).saturating_sub(text.as_ptr() as usize);
    let at = text.get(..before).map_or(0, |before| before.chars().count()) + 1;
    format!(
        "at character {at}: {why}; expected COUNTxMODEL, such as 8xh100, '4x(a100|h100)', 2xany, 2-8xh100 or 1xa100:40%"
    )
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn read(text: &str) -> Result<(u32, Vec<String>), String> {
        text.parse()
            .map(|devices: Devices| (devices.count, devices.models.iter().map(ToString::to_string).collect()))
    }

    #[test]
    fn devices_read_as_they_are_written() {
        for (text, count, models) in [
            ("8xh100", 8, vec!["h100"]),
            ("1xH100", 1, vec!["h100"]),
            ("4x(a100|h100)", 4, vec!["a100", "h100"]),
            ("4xa100,h100", 4, vec!["a100", "h100"]),
            ("2xany", 2, vec![]),
            ("1xrtx-4090", 1, vec!["rtx-4090"]),
            ("1024xany", 1024, vec![]),
            ("2xa100:1g.10gb", 2, vec!["a100-1g-10gb"]),
            ("1xh100-pcie:1g.10gb+me", 1, vec!["h100-pcie-1g-10gb-me"]),
            ("1x(h100|a100):3g.40GB", 1, vec!["h100-3g-40gb", "a100-3g-40gb"]),
        ] {
            assert_eq!(
                read(text),
                Ok((count, models.into_iter().map(str::to_owned).collect())),
                "{text}"
            );
        }
    }

    #[test]
    fn an_elastic_count_has_a_fewest_and_a_most() {
        let devices: Devices = "2-8xh100".parse().unwrap();
        assert_eq!((devices.count, devices.most), (2, Some(8)));
        for text in [
            "8-2xh100",
            "2-2xh100",
            "2-xh100",
            "-8xh100",
            "2-8-9xh100",
            "1-2xh100:40%",
        ] {
            assert!(read(text).is_err(), "{text}");
        }
    }

    #[test]
    fn several_shapes_are_no_models() {
        for text in ["2xh100,2xt4", "4x(a100|2xh100)"] {
            let told = read(text).unwrap_err();
            assert!(told.contains("one request per lease"), "{told}");
        }
    }

    #[test]
    fn a_part_of_a_device_reads_in_per_cent() {
        for (text, milli) in [
            ("1xa100:40%", 400),
            ("1xany:12.5%", 125),
            ("1x(a100|h100):0.1%", 1),
            ("1xh100:99.9%", 999),
        ] {
            let devices: Devices = text.parse().unwrap();
            assert_eq!((devices.count, devices.share_milli), (1, Some(milli)), "{text}");
            assert!(text.ends_with(&percent(milli)));
        }
    }

    #[test]
    fn a_mistake_is_told_with_its_place() {
        for (text, told) in [
            ("h100", "at character 1: invalid device request"),
            ("8h100", "at character 1: missing x between count and model: 8xh100;"),
            (
                "1rtx4090",
                "at character 1: missing x between count and model: 1xrtx4090;",
            ),
            ("0xh100", "at character 1: the count must be 1 to 1024"),
            ("4x(a100|h100", "at character 3: unclosed parenthesis"),
            ("4x(a100|h_100)", "at character 9: "),
            ("4x(a100|H100|h100)", "at character 14: h100 is listed twice"),
            ("8xa||b", "at character 5: "),
            ("2xa100:40%", "at character 8: a fractional GPU requires a count of 1"),
            ("1xa100:", "at character 8: the fraction must be 0.1% to 99.9%"),
            ("2xany:1g.10gb", "at character 3: a MIG profile requires a model"),
            ("1xa100:40", "at character 8: the fraction must be 0.1% to 99.9%"),
            ("1xa100:0%", "at character 8: the fraction must be 0.1% to 99.9%"),
            ("1xa100:0.0%", "at character 8: the fraction must be 0.1% to 99.9%"),
            ("1xa100:100%", "at character 8: the fraction must be 0.1% to 99.9%"),
            ("1xa100:-4%", "at character 8: the fraction must be 0.1% to 99.9%"),
            ("1xa100:4.25%", "at character 8: the fraction must be 0.1% to 99.9%"),
            ("1xa100:99999999%", "at character 8: the fraction must be 0.1% to 99.9%"),
            ("1xa_100:40%", "at character 3: "),
        ] {
            let error = read(text).unwrap_err();
            assert!(error.starts_with(told), "{text}: {error}");
        }
    }

    #[test]
    fn what_is_out_of_range_or_no_request_is_told() {
        for text in [
            "0xh100",
            "1025xany",
            "2147483648xany",
            "4294967296xany",
            "9223372036854775807xany",
            "18446744073709551616xany",
            "-1xany",
            "+1xany",
            "xany",
        ] {
            assert!(read(text).unwrap_err().contains("1 to 1024"), "{text}");
        }
        for text in [
            "",
            "8",
            "h100",
            "8xh100\0",
            "8x\u{1b}[2J",
            "8x(a100|h100",
            "8x",
            "8xa||b",
            "8xä",
            &format!("1x{}", "a".repeat(10_000)),
        ] {
            let told = read(text).unwrap_err();
            assert!(
                told.contains("such as 8xh100") && !told.contains(['\0', '\u{1b}']) && told.len() < 400,
                "{text:?}: {told}"
            );
        }
    }
}
