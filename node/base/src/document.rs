//! Parses TOML and JSON in UTF-8 or UTF-16, with any line endings. Errors name the line and the key.

use std::fmt;

use serde::de::DeserializeOwned;

use crate::text;

/// Longer text before an equals sign is more likely a pasted secret than a key.
const KEY_BYTES_MAX: usize = 32;

/// An error in a document.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Error {
    /// The line, from 1.
    pub line: usize,
    /// The key's dotted path, if the error belongs to a key.
    pub key: Option<String>,
    /// The error message.
    pub what: String,
}

impl std::error::Error for Error {}

impl fmt::Display for Error {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "line {}: {}", self.line, self.detail())
    }
}

impl Error {
    /// Locates an error at a byte offset of TOML text, under the key that its line sets.
    pub fn at(text: &str, offset: usize, what: impl Into<String>) -> Self {
        let line = text.bytes().take(offset).filter(|byte| *byte == b'\n').count();
        let assigned = text.lines().nth(line).and_then(|line| line.split_once('='));
        let is_bare = |byte: u8| byte.is_ascii_alphanumeric() || b"_-.".contains(&byte);
        let key = assigned.map(|(key, _)| key.trim());
        let key = key.filter(|key| (1..=KEY_BYTES_MAX).contains(&key.len()) && key.bytes().all(is_bare));
        Self {
            line: line + 1,
            key: key.map(str::to_owned),
            what: what.into(),
        }
    }

    /// Locates an error of the TOML parser.
    pub fn of_toml(text: &str, error: &toml::de::Error) -> Self {
        let offset = error.span().map_or(0, |span| span.start);
        let mut located = Self::at(text, offset, error.message().replace('\n', " "));
        // Text pasted from a web page or a word processor often has these look-alike characters.
        let line = text.lines().nth(located.line - 1).unwrap_or_default();
        if line.contains(['\u{a0}', '\u{3000}', '“', '”', '‘', '’']) {
            located
                .what
                .push_str("; this line has a space or a quotation mark that is not ASCII");
        }
        located
    }

    /// The key and the error, without the line.
    pub fn detail(&self) -> String {
        let names_key = self.what.starts_with("unknown field") || self.what.starts_with("unknown key");
        let lacks_quotes = self.what.ends_with("expected a string") || self.what.starts_with("invalid unquoted key");
        let hint = if lacks_quotes { "; put it in double quotes" } else { "" };
        match &self.key {
            Some(key) if !names_key => format!("`{key}`: {}{hint}", self.what),
            _ => format!("{}{hint}", self.what),
        }
    }

    /// Removes the value that the parser quotes, for files that hold secrets.
    #[must_use]
    pub fn without_value(mut self) -> Self {
        let quotes = ["invalid type", "invalid value", "unknown variant", "`"];
        if quotes.iter().any(|start| self.what.starts_with(start)) {
            let expected = [", expected ", "` is not "]
                .iter()
                .find_map(|lead| self.what.rsplit_once(lead));
            self.what = expected.map_or("invalid value".to_owned(), |(_, expected)| {
                format!("expected {expected}")
            });
        }
        self
    }

    fn with_key_path(mut self, path: &serde_path_to_error::Path) -> Self {
        // The root is `.`, and a key that could not be read is `?`.
        let path = path.to_string();
        let path = path.trim_end_matches(['.', '?']);
        if !path.is_empty() {
            self.key = Some(path.to_owned());
        }
        self
    }
}

/// Decodes UTF-8 or UTF-16, with any byte order mark and line ends.
///
/// # Errors
/// When it is in another encoding.
pub fn decode(bytes: &[u8]) -> Result<String, Error> {
    text::decode_strictly(bytes)
        .map(|text| text::with_lf(&text))
        .ok_or_else(|| {
            let lossy = text::with_lf(&text::decode(bytes));
            let offset = lossy.find(['\u{fffd}', '\0']).unwrap_or(0);
            Error::at(&lossy, offset, "not text in UTF-8; save it in that encoding")
        })
}

/// Parses a TOML file.
///
/// # Errors
/// When it is not TOML, or not a `T`.
pub fn from_toml<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, Error> {
    let text = decode(bytes)?;
    let parsed = toml::Deserializer::parse(&text).map_err(|error| Error::of_toml(&text, &error))?;
    serde_path_to_error::deserialize(parsed).map_err(|error| {
        let mut located = Error::of_toml(&text, error.inner());
        // A missing key is reported at the start of its table, and that line may set an unrelated key.
        located.key = None;
        located.with_key_path(error.path())
    })
}

/// Parses a JSON file.
///
/// # Errors
/// When it is not JSON, or not a `T`.
pub fn from_json<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, Error> {
    let located = |error: &serde_json::Error| {
        let message = error.to_string();
        Error {
            line: error.line(),
            key: None,
            what: message
                .rsplit_once(" at line ")
                .map_or(&*message, |(what, _)| what)
                .to_owned(),
        }
    };
    // The parser tolerates another encoding in values that `T` ignores.
    let text = decode(bytes);
    let mut parser = serde_json::Deserializer::from_slice(text.as_ref().map_or(bytes, String::as_bytes));
    let value = serde_path_to_error::deserialize(&mut parser);
    let value = value.map_err(|error| located(error.inner()).with_key_path(error.path()))?;
    parser.end().map_err(|error| located(&error))?;
    Ok(value)
}

#[cfg(test)]
mod tests {
    use holdfast_proto::id::ClusterId;

    use super::*;

    #[derive(Debug, serde::Deserialize)]
    #[serde(deny_unknown_fields)]
    #[expect(dead_code)]
    struct File {
        cluster: Option<ClusterId>,
        node: Node,
    }

    #[derive(Debug, serde::Deserialize)]
    #[expect(dead_code)]
    struct Node {
        ports: Vec<u16>,
    }

    #[test]
    fn an_error_names_its_line_and_key() {
        for (text, start) in [
            (
                &b"[node]\r\nports = [1,\r\n'x']"[..],
                "line 3: `node.ports[1]`: invalid type",
            ),
            (b"[node]\rports = 1 2", "line 2: `ports`: "),
            (b"\n\nnoed = 1", "line 3: unknown field `noed`"),
            (b"\n[node]", "line 2: `node`: missing field `ports`"),
            (b"\n# caf\xe9", "line 2: not text in UTF-8"),
        ] {
            let error = from_toml::<File>(text).unwrap_err().to_string();
            assert!(error.starts_with(start), "{error}");
        }
        let pasted = from_toml::<File>("node.ports =\u{a0}[1]".as_bytes()).unwrap_err();
        assert!(pasted.what.ends_with("not ASCII"), "{pasted}");
        for (text, message) in [
            (
                "\u{feff}{\"node\":\n{\"ports\": 1}}",
                "line 2: `node.ports`: invalid type: integer `1`, expected a sequence",
            ),
            ("{\"node\": {\"ports\": []}}\n,", "line 2: trailing characters"),
        ] {
            assert_eq!(from_json::<File>(text.as_bytes()).unwrap_err().to_string(), message);
        }
    }

    #[test]
    fn an_error_can_omit_the_value() {
        for (text, message) in [
            (
                "cluster = 'hunter2'",
                "line 1: `cluster`: expected a cluster id: 32 hexadecimal digits",
            ),
            ("node.ports = 'hunter2'", "line 1: `node.ports`: expected a sequence"),
        ] {
            let error = from_toml::<File>(text.as_bytes()).unwrap_err().without_value();
            assert_eq!(error.to_string(), message);
        }
    }
}
