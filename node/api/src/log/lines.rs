//! Splits a log into lines, tracking byte positions.

/// Longer lines are split, so that output without newlines cannot exhaust memory.
const LINE_BYTES_MAX: usize = 64 * 1_024;

/// Buffers arbitrary chunks of bytes and splits them into lines.
#[derive(Debug)]
pub struct Lines {
    position: u64,
    buffer: Vec<u8>,
    bytes_max: usize,
}

impl Lines {
    /// Starts at a byte position.
    pub fn from(position: u64) -> Self {
        Self {
            position,
            buffer: Vec::new(),
            bytes_max: LINE_BYTES_MAX,
        }
    }

    /// Creates a splitter for JSON-encoded lines, with a higher limit to allow for escapes.
    pub fn of_json() -> Self {
        Self {
            bytes_max: 8 * LINE_BYTES_MAX,
            ..Self::from(0)
        }
    }

    /// Returns the position after the last byte pushed.
    pub fn end(&self) -> u64 {
        self.position.saturating_add(self.buffer.len() as u64)
    }

    /// Discards the buffer and skips over a gap left by log rotation.
    pub fn skip_to(&mut self, position: u64) {
        self.buffer.clear();
        self.position = position;
    }

    /// Appends bytes, and returns each completed line with its end position.
    pub fn push(&mut self, bytes: &[u8]) -> Vec<(u64, String)> {
        self.buffer.extend_from_slice(bytes);
        let mut lines = Vec::new();
        let mut begin = 0;
        while let Some(length) = line_length(&self.buffer[begin..], self.bytes_max) {
            lines.push(self.cut(begin, length));
            begin += length;
        }
        self.buffer.drain(..begin);
        lines
    }

    /// Appends bytes, and returns the buffer without waiting for a newline. Holds back an incomplete character unless
    /// `last` is set.
    pub(super) fn push_raw(&mut self, bytes: &[u8], last: bool) -> Option<(u64, Vec<u8>)> {
        self.buffer.extend_from_slice(bytes);
        let length = if last {
            self.buffer.len()
        } else {
            whole_characters(&self.buffer)
        };
        self.position = self.position.saturating_add(length as u64);
        let rest = self.buffer.split_off(length);
        let taken = std::mem::replace(&mut self.buffer, rest);
        (length > 0).then_some((self.position, taken))
    }

    /// Returns the final, unterminated line, if any.
    pub fn finish(&mut self) -> Option<(u64, String)> {
        let length = self.buffer.len();
        let line = (length > 0).then(|| self.cut(0, length));
        self.buffer.clear();
        line
    }

    fn cut(&mut self, begin: usize, length: usize) -> (u64, String) {
        self.position = self.position.saturating_add(length as u64);
        (
            self.position,
            String::from_utf8_lossy(&self.buffer[begin..begin + length]).into_owned(),
        )
    }
}

fn line_length(bytes: &[u8], bytes_max: usize) -> Option<usize> {
    match bytes.iter().take(bytes_max).position(|byte| *byte == b'\n') {
        Some(end) => Some(end + 1),
        None => (bytes.len() >= bytes_max).then(|| whole_characters(&bytes[..bytes_max])),
    }
}

/// The length of `bytes` without a final UTF-8 sequence that further bytes may complete.
fn whole_characters(bytes: &[u8]) -> usize {
    let incomplete = |at: &usize| {
        std::str::from_utf8(&bytes[*at..]).is_err_and(|error| error.valid_up_to() == 0 && error.error_len().is_none())
    };
    (bytes.len().saturating_sub(3)..bytes.len())
        .find(incomplete)
        .unwrap_or(bytes.len())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_are_independent_of_chunk_boundaries() {
        let text = b"one\ntwo\n\nthr";
        for size in 1..text.len() {
            let mut lines = Lines::from(100);
            let mut out: Vec<(u64, String)> = text.chunks(size).flat_map(|chunk| lines.push(chunk)).collect();
            assert_eq!(lines.end(), 112);
            out.extend(lines.finish());
            let expected = [(104, "one\n"), (108, "two\n"), (109, "\n"), (112, "thr")];
            assert_eq!(out, expected.map(|(position, line)| (position, line.to_owned())));
        }
    }

    #[test]
    fn long_line_is_split_at_the_limit() {
        let mut lines = Lines::from(0);
        let out = lines.push(&vec![b'x'; LINE_BYTES_MAX + 5]);
        assert_eq!(out.len(), 1);
        assert_eq!(lines.finish(), Some((LINE_BYTES_MAX as u64 + 5, "xxxxx".to_owned())));
    }

    #[test]
    fn no_character_is_split_by_a_chunk_or_the_line_limit() {
        for padding in 0..9 {
            let text = "x".repeat(padding) + &"é█🚀".repeat(LINE_BYTES_MAX / 8) + "\n";
            let lines = Lines::from(0).push(text.as_bytes());
            assert_eq!(lines.into_iter().map(|(_, text)| text).collect::<String>(), text);
            let mut raw = Lines::from(0);
            let pieces = text
                .as_bytes()
                .chunks(padding + 1)
                .filter_map(|chunk| raw.push_raw(chunk, false));
            let pieces = pieces.map(|(_, bytes)| String::from_utf8(bytes));
            assert_eq!(pieces.collect::<Result<String, _>>(), Ok(text));
        }
    }

    #[test]
    fn invalid_utf8_is_replaced() {
        let mut lines = Lines::from(0);
        assert_eq!(lines.push(b"a\xffb\n"), [(4, "a\u{fffd}b\n".to_owned())]);
    }
}
