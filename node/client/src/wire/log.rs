//! Options of a log request, and the exact bytes of a log record.

use std::borrow::Cow;

use base64::prelude::{BASE64_STANDARD, Engine};

use super::lease::LogLine;

/// Wire format: a log note reports lost output if it contains this. Released clients match it.
#[doc(hidden)]
pub const GAP_MARKER: &str = "bytes are missing";

/// Response header of nodes that support `tail` and `since`; older ones ignore unknown parameters.
pub const FILTERS: &str = "holdfast-log-filters";

/// Which part of a log is requested, and in what form.
#[derive(Debug, Clone, Copy, Default)]
pub struct LogOptions {
    /// Exact bytes as soon as they are written, instead of whole lines of text.
    pub raw: bool,
    /// Only the last lines of each rank.
    pub tail: Option<u64>,
    /// Only lines written at or after this time.
    pub since_ms: Option<u64>,
    /// Only this stream, of a lease that records them separately.
    pub stream: Option<Stream>,
}

/// One of a workload's output streams.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Stream {
    /// Standard output.
    Stdout,
    /// Standard error.
    Stderr,
}

impl Stream {
    /// Its name in a query.
    pub fn name(self) -> &'static str {
        match self {
            Self::Stdout => "stdout",
            Self::Stderr => "stderr",
        }
    }
}

impl LogOptions {
    pub fn filters(self) -> bool {
        self.tail.is_some() || self.since_ms.is_some()
    }

    /// The query parameters, each with a leading `&`.
    pub fn query(self) -> String {
        let parameters = [
            self.raw.then(|| "&raw=true".to_owned()),
            self.stream.map(|stream| format!("&stream={}", stream.name())),
            self.tail.map(|lines| format!("&tail={lines}")),
            self.since_ms.map(|ms| format!("&since_ms={ms}")),
        ];
        parameters.into_iter().flatten().collect()
    }
}

impl LogLine {
    /// A record of output that ends at `position`.
    pub fn output(rank: u32, epoch: u32, position: u64, bytes: &[u8]) -> Self {
        let text = String::from_utf8_lossy(bytes);
        let base64 = matches!(text, Cow::Owned(_)).then(|| BASE64_STANDARD.encode(bytes));
        Self {
            rank,
            epoch,
            position,
            text: text.into_owned(),
            note: None,
            base64,
        }
    }

    /// The bytes that the workload wrote.
    pub fn bytes(&self) -> Cow<'_, [u8]> {
        let exact = self
            .base64
            .as_ref()
            .and_then(|encoded| BASE64_STANDARD.decode(encoded).ok());
        exact.map_or(Cow::Borrowed(self.text.as_bytes()), Cow::Owned)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_gap_marker_is_the_released_one() {
        assert_eq!(GAP_MARKER, "bytes are missing");
    }
}
