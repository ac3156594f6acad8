//! Names that people choose for tenants, nodes, zones, leases and labels.

use std::fmt;
use std::ops::RangeInclusive;
use std::str::FromStr;

use compact_str::CompactString;

use super::ParseIdError;
use crate::limits::NAME_BYTES_MAX;

/// Letters and digits beyond ASCII, without the spaces, fillers and direction marks between them.
///
/// `char::is_alphanumeric` follows the compiler's Unicode version, on which replicas could disagree. Extending this list needs a
/// new cluster version.
const LETTERS: [RangeInclusive<char>; 14] = [
    // Latin
    '\u{c0}'..='\u{d6}',
    '\u{d8}'..='\u{f6}',
    '\u{f8}'..='\u{24f}',
    '\u{1e00}'..='\u{1eff}',
    // Greek, Cyrillic, Armenian, Hebrew
    '\u{386}'..='\u{5f2}',
    // Arabic
    '\u{620}'..='\u{6d3}',
    // Indic and South-East Asian scripts, Georgian
    '\u{900}'..='\u{10ff}',
    // Ethiopic
    '\u{1200}'..='\u{135a}',
    // Chinese, Japanese, Korean
    '\u{3005}'..='\u{3007}',
    '\u{3041}'..='\u{3096}',
    '\u{30a1}'..='\u{30ff}',
    '\u{3400}'..='\u{4dbf}',
    '\u{4e00}'..='\u{9fff}',
    '\u{ac00}'..='\u{d7a3}',
];

/// A name such as `team_a`, `llama-3.1-8b` or `研发部`: letters, digits, `_`, and inner `-` and `.`, in at most 63 bytes.
///
/// Case matters. The alphabet keeps control characters, quotes and path separators out of screens, paths and metrics. Up to 24
/// bytes are stored inline, because names are copied with every command and event.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
#[rkyv(derive(Debug, PartialEq, Eq, PartialOrd, Ord))]
pub struct Name(CompactString);

impl Name {
    /// Returns the text.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Whether the name's characters and length are valid; false only for forged bytes.
    #[must_use]
    pub fn is_valid(&self) -> bool {
        is_valid_name(&self.0)
    }

    /// Reports whether it is a DNS label: `a-z`, `0-9` and inner hyphens. GPU models must be, and so must
    /// every name below cluster version [`crate::version::FLEETS`].
    #[must_use]
    pub fn is_dns_label(&self) -> bool {
        let plain = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
        self.0.bytes().all(plain) && has_valid_length_and_ends(&self.0)
    }
}

fn has_valid_length_and_ends(text: &str) -> bool {
    (1..=NAME_BYTES_MAX).contains(&text.len()) && !text.starts_with(['-', '.']) && !text.ends_with(['-', '.'])
}

fn is_valid_name(text: &str) -> bool {
    let allowed = |c: char| {
        c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.') || LETTERS.iter().any(|range| range.contains(&c))
    };
    has_valid_length_and_ends(text) && text.chars().all(allowed)
}

impl fmt::Display for Name {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(&self.0)
    }
}

impl FromStr for Name {
    type Err = ParseIdError;

    fn from_str(text: &str) -> Result<Self, ParseIdError> {
        if is_valid_name(text) {
            return Ok(Self(text.into()));
        }
        let printable = |c: char| if c.is_control() { '\u{fffd}' } else { c };
        Err(ParseIdError {
            what: match text.len() > NAME_BYTES_MAX {
                true => "a name: it is longer than 63 bytes (21 Chinese characters)",
                false => "a name: use letters, digits and `_`, with `-` or `.` between them, and no spaces",
            },
            text: text.chars().take(64).map(printable).collect(),
        })
    }
}

impl serde::Serialize for Name {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&self.0)
    }
}

impl<'de> serde::Deserialize<'de> for Name {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = <String as serde::Deserialize>::deserialize(deserializer)?;
        text.parse().map_err(serde::de::Error::custom)
    }
}

#[cfg(feature = "schema")]
impl utoipa::PartialSchema for Name {
    fn schema() -> utoipa::openapi::RefOr<utoipa::openapi::Schema> {
        // Regex dialects differ in their escapes, so the ranges are written as they are.
        let letters: String = LETTERS
            .iter()
            .flat_map(|range| [*range.start(), '-', *range.end()])
            .collect();
        let edge = format!("A-Za-z0-9_{letters}");
        utoipa::openapi::ObjectBuilder::new()
            .schema_type(utoipa::openapi::schema::Type::String)
            .description(Some(
                "Letters, digits, `_`, and inner `-` and `.`; at most 63 bytes of UTF-8.",
            ))
            .pattern(Some(format!("^[{edge}]([{edge}.-]*[{edge}])?$")))
            .min_length(Some(1))
            .max_length(Some(NAME_BYTES_MAX))
            .into()
    }
}

#[cfg(feature = "schema")]
impl utoipa::ToSchema for Name {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_accepted_as_people_write_them() {
        for text in ["a", "0", "team-blue", &"x".repeat(63)] {
            assert!(text.parse::<Name>().unwrap().is_dns_label(), "{text:?}");
        }
        let others = "llama-3.1-8b team_a _tmp ACME 12.4 研发部 北京 データ 연구소 München Москва हिन्दी";
        for text in others.split(' ') {
            let name: Name = text.parse().unwrap();
            assert!(name.is_valid() && !name.is_dns_label(), "{text:?}");
            assert_eq!(name.as_str(), text);
        }
    }

    #[test]
    fn names_unsafe_for_terminals_or_paths_are_rejected() {
        let ascii = "|-a|a-|.|..|.a|a.|a/b|a\\b|a\nb|a\0b|\u{1b}[2J|a b|a,b|a=b|a\"b|a&b|a%b|=1+1|@a";
        let invisible = [
            "a\u{202e}b",
            "a\u{200b}b",
            "a\u{a0}b",
            "a\u{3000}b",
            "\u{feff}a",
            "a\u{61c}b",
            "a\u{85}b",
        ];
        let long = ["x".repeat(64), "研".repeat(22)];
        for text in ascii.split('|').chain(invisible).chain(long.iter().map(String::as_str)) {
            assert!(text.parse::<Name>().is_err(), "{text:?}");
        }
    }

    #[test]
    fn no_letter_is_a_space_or_a_control_character() {
        let mut letters = LETTERS.into_iter().flatten();
        assert!(letters.all(|c| !c.is_whitespace() && !c.is_control()));
    }
}
