//! Resolves `tail` and `since` to a position in one rank's log, on the node that holds it.

use std::ops::Range;

use holdfast_client::wire::log::LogOptions;
use holdfast_proto::id::{Epoch, LeaseId};
use serde::{Deserialize, Serialize};

use crate::backend::{LogError, LogRequest, Logs};

/// Bytes searched for newlines at a time.
const BLOCK_BYTES: u64 = 64 * 1_024;

/// Where the requested part of a log starts.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Start {
    pub(super) position: u64,
    /// Lines from there on, when a tail was requested.
    pub(super) lines: u64,
    /// Nothing follows that position yet.
    pub(super) empty: bool,
}

/// Finds the first line that both filters select.
pub(super) async fn locate(
    logs: &dyn Logs,
    lease: LeaseId,
    epoch: Epoch,
    options: LogOptions,
) -> Result<Start, LogError> {
    let mut range = logs.extent(lease, epoch, options.since_ms)?;
    if !range.is_empty() {
        // The time may fall in the middle of a line.
        (range.start, _) = last_lines(logs, lease, epoch, 0..range.start + 1, 1).await?;
    }
    let (position, lines) = match options.tail {
        Some(wanted) => last_lines(logs, lease, epoch, range.clone(), wanted).await?,
        None => (range.start, 0),
    };
    Ok(Start {
        position,
        lines,
        empty: position == range.end,
    })
}

/// Where the last `wanted` lines of a range start, and how many there are. Reads backwards from its end.
async fn last_lines(
    logs: &dyn Logs,
    lease: LeaseId,
    epoch: Epoch,
    range: Range<u64>,
    wanted: u64,
) -> Result<(u64, u64), LogError> {
    if wanted == 0 || range.is_empty() {
        return Ok((range.end, 0));
    }
    // The last byte belongs to the last line, whether or not it is a newline.
    let (mut end, mut found) = (range.end - 1, 0);
    while end > range.start {
        let begin = end.saturating_sub(BLOCK_BYTES).max(range.start);
        let (mut after, mut starts, mut gap_end) = (begin, Vec::new(), None);
        while after < end {
            let request = LogRequest {
                lease,
                epoch,
                after,
                bytes_max: BLOCK_BYTES as usize,
                wait: false,
            };
            let chunk = logs.read(request).await?;
            if chunk.from > after {
                gap_end = Some(chunk.from.min(end));
                starts.clear();
            }
            let newlines = (chunk.from..end).zip(&chunk.bytes).filter(|(_, byte)| **byte == b'\n');
            starts.extend(newlines.map(|(at, _)| at + 1));
            after = if chunk.bytes.is_empty() {
                end
            } else {
                chunk.from + chunk.bytes.len() as u64
            };
        }
        for start in starts.into_iter().rev() {
            found += 1;
            if found == wanted {
                return Ok((start, found));
            }
        }
        if let Some(position) = gap_end {
            // The other lines were rotated away; those of an earlier attempt or epoch must not take their place.
            return Ok((position, wanted));
        }
        end = begin;
        tokio::task::yield_now().await;
    }
    Ok((range.start, found + 1))
}

#[cfg(test)]
mod tests {
    use futures_util::future::BoxFuture;

    use super::*;
    use crate::backend::LogChunk;

    /// One byte a millisecond, read three at a time; leading `#`s were rotated away.
    struct Text(&'static str);

    impl Logs for Text {
        fn read(&self, request: LogRequest) -> BoxFuture<'_, Result<LogChunk, LogError>> {
            let from = request.after.max(self.0.matches('#').count() as u64);
            let bytes = self.0.bytes().skip(from as usize).take(3).collect();
            Box::pin(async move {
                Ok(LogChunk {
                    from,
                    bytes,
                    ended: false,
                })
            })
        }

        fn extent(&self, _: LeaseId, _: Epoch, since_ms: Option<u64>) -> Result<Range<u64>, LogError> {
            Ok(since_ms.unwrap_or(0)..self.0.len() as u64)
        }
    }

    #[tokio::test]
    async fn tail_and_since_select_whole_lines() -> Result<(), LogError> {
        for (log, tail, since_ms, selected, lines) in [
            ("", Some(3), None, "", 0),
            ("one\ntwo\n", Some(0), None, "", 0),
            ("one\ntwo\n", Some(1), None, "two\n", 1),
            ("one\n\n1%\r2%", Some(2), None, "\n1%\r2%", 2),
            ("one\ntwo\n", Some(u64::MAX), None, "one\ntwo\n", 2),
            ("one\ntwo\n", None, Some(4), "two\n", 0),
            ("one\ntwo\n", Some(5), Some(6), "two\n", 1),
            ("one\ntwo\n", None, Some(8), "", 0),
            ("##e\ntwo\n", Some(5), None, "e\ntwo\n", 5),
        ] {
            let options = LogOptions {
                stream: None,
                raw: false,
                tail,
                since_ms,
            };
            let start = locate(&Text(log), LeaseId::from_index(1), Epoch(1), options).await?;
            let found = (&log[start.position as usize..], start.lines, start.empty);
            assert_eq!(found, (selected, lines, selected.is_empty()), "{log:?} {options:?}");
        }
        Ok(())
    }
}
