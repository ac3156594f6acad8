//! Reads the token counts that an engine reports in its response, without parsing or keeping the response.

use std::sync::LazyLock;

use holdfast_proto::service::RequestCounts;
use memchr::memmem::Finder;

/// Bytes kept from the end of a chunk, enough to parse a JSON field that spans two chunks.
const OVERLAP_BYTES: usize = 64;

/// Inside a JSON string the quote would be escaped, so generated text cannot pass for a count.
static COUNT: LazyLock<Finder<'static>> = LazyLock::new(|| Finder::new(b"_tokens\""));
static EVENT: LazyLock<Finder<'static>> = LazyLock::new(|| Finder::new(b"data: {"));

#[derive(Debug, Default)]
pub(crate) struct TokenScanner {
    tail: Vec<u8>,
    prompt: Option<u64>,
    /// The parts of the prompt, which Anthropic's API reports apart: uncached, read from the cache, and written to it.
    input: [Option<u64>; 3],
    output: Option<u64>,
    /// Counted for a stream of server-sent events only.
    events: Option<u64>,
}

impl TokenScanner {
    /// Returns a scanner for the kinds of response that carry counts.
    pub(crate) fn of(content_type: &[u8]) -> Option<Self> {
        let is_stream = content_type.starts_with(b"text/event-stream");
        (is_stream || content_type.starts_with(b"application/json")).then(|| Self {
            events: is_stream.then_some(0),
            ..Self::default()
        })
    }

    pub(crate) fn feed(&mut self, chunk: &[u8]) {
        let mut boundary = std::mem::take(&mut self.tail);
        let is_first = boundary.is_empty();
        boundary.extend_from_slice(&chunk[..chunk.len().min(OVERLAP_BYTES)]);
        if !is_first {
            self.scan(&boundary);
        }
        self.scan(chunk);
        if chunk.len() > OVERLAP_BYTES {
            boundary.clear();
            boundary.extend_from_slice(&chunk[chunk.len() - OVERLAP_BYTES..]);
        }
        boundary.drain(..boundary.len().saturating_sub(OVERLAP_BYTES));
        self.tail = boundary;
        if let Some(events) = &mut self.events {
            *events += EVENT.find_iter(chunk).count() as u64;
        }
    }

    /// Keeps the largest of each count, because streams report running totals and a chunk may end inside a number.
    fn scan(&mut self, text: &[u8]) {
        for at in COUNT.find_iter(text) {
            let (name, rest) = (&text[..at], text[at + COUNT.needle().len()..].trim_ascii_start());
            let count = match name {
                _ if name.ends_with(b"\"prompt") => &mut self.prompt,
                _ if name.ends_with(b"\"input") => &mut self.input[0],
                _ if name.ends_with(b"\"cache_read_input") => &mut self.input[1],
                _ if name.ends_with(b"\"cache_creation_input") => &mut self.input[2],
                _ if name.ends_with(b"\"completion") || name.ends_with(b"\"output") => &mut self.output,
                _ => continue,
            };
            let value = rest.strip_prefix(b":").unwrap_or_default().trim_ascii_start();
            let digits = &value[..value.iter().take_while(|byte| byte.is_ascii_digit()).count()];
            let number = std::str::from_utf8(digits)
                .ok()
                .and_then(|digits| digits.parse::<u32>().ok());
            *count = (*count).max(number.map(u64::from));
        }
    }

    /// Writes the token counts. For a stream that reported none, estimates one output token per event and `prompt`
    /// input tokens.
    pub(crate) fn finish(&self, prompt: u64, counts: &mut RequestCounts) {
        let input = self.prompt.or(self.input[0].map(|_| self.input.iter().flatten().sum()));
        (counts.input_tokens, counts.output_tokens, counts.estimated) = match (input, self.output, self.events) {
            (None, None, Some(events @ 1..)) => (prompt, events, 1),
            (input, output, _) => (input.unwrap_or(0), output.unwrap_or(0), 0),
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn counted(content_type: &str, text: &str, chunk_bytes: usize) -> Option<[u64; 3]> {
        let (mut scanner, mut counts) = (TokenScanner::of(content_type.as_bytes())?, RequestCounts::default());
        text.as_bytes()
            .chunks(chunk_bytes)
            .for_each(|chunk| scanner.feed(chunk));
        scanner.finish(7, &mut counts);
        Some([counts.input_tokens, counts.output_tokens, counts.estimated])
    }

    #[test]
    fn counts_are_found_wherever_the_chunks_end() {
        let text = r#"{"content":"say \"prompt_tokens\":999999","usage":{"prompt_tokens": 1234,"completion_tokens":56,"total_tokens":1290}}"#;
        for chunk_bytes in 1..=text.len() {
            assert_eq!(
                counted("application/json; charset=utf-8", text, chunk_bytes),
                Some([1_234, 56, 0])
            );
        }
    }

    #[test]
    fn cached_input_is_counted_once() {
        for usage in [r#""input_tokens":1"#, r#""prompt_tokens":35"#] {
            let text = format!(r#"{{{usage},"cache_read_input_tokens":30,"cache_creation_input_tokens":4}}"#);
            assert_eq!(counted("application/json", &text, 3), Some([35, 0, 0]));
        }
    }

    #[test]
    fn only_a_stream_without_counts_is_estimated() {
        let events = "data: {}\n\n".repeat(3);
        assert_eq!(
            counted("text/event-stream", &(events.clone() + "data: [DONE]\n\n"), 10),
            Some([7, 3, 1])
        );
        let usage = r#"data: {"usage":{"input_tokens":2,"output_tokens":9}}"#;
        assert_eq!(counted("text/event-stream", &(events + usage), 10), Some([2, 9, 0]));
        assert_eq!(counted("application/json", "{}", 1), Some([0; 3]));
        assert_eq!(counted("text/html", usage, 1), None);
    }
}
