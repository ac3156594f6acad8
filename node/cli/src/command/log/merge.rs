//! Merges the output of a gang's ranks into one stream, with the rank in front of each line.
//!
//! A partial line is printed at once, and the other ranks are held back until it ends or the caller breaks it.

use std::collections::VecDeque;

/// Maximum buffered output. Above this, an unfinished line is terminated so that other ranks can print.
const HELD_BYTES_MAX: usize = 64 << 20;

#[derive(Debug, Default)]
pub(super) struct Merge {
    /// The rank whose line has no newline yet.
    open: Option<u32>,
    /// Whether the open line's prefix is intact, with no carriage return after it.
    prefixed: bool,
    /// Output by rank, longest waiting first.
    held: VecDeque<(u32, Vec<u8>)>,
}

impl Merge {
    /// Takes a rank's output; returns what to print now.
    pub(super) fn push(&mut self, rank: u32, mut bytes: &[u8]) -> Vec<u8> {
        let mut out = Vec::new();
        if self.open == Some(rank) {
            let line = bytes.split_inclusive(|byte| *byte == b'\n').next().unwrap_or_default();
            self.write(rank, line, &mut out);
            bytes = &bytes[line.len()..];
        }
        match self.held.iter_mut().find(|(other, _)| *other == rank) {
            Some((_, held)) => held.extend_from_slice(bytes),
            None if bytes.is_empty() => {}
            None => self.held.push_back((rank, bytes.to_vec())),
        }
        while self.open.is_none()
            && let Some((rank, bytes)) = self.held.pop_front()
        {
            self.write(rank, &bytes, &mut out);
        }
        if self.held.iter().map(|(_, held)| held.len()).sum::<usize>() > HELD_BYTES_MAX {
            out.extend(self.flush());
        }
        out
    }

    /// The rank whose open line holds others back.
    pub(super) fn blocker(&self) -> Option<u32> {
        self.open.filter(|_| !self.held.is_empty())
    }

    /// Returns all output that is held back, breaking open lines as needed.
    pub(super) fn flush(&mut self) -> Vec<u8> {
        let mut out = Vec::new();
        while let Some((rank, bytes)) = self.held.pop_front() {
            if let Some(open) = self.open {
                self.write(open, b"\n", &mut out);
            }
            self.write(rank, &bytes, &mut out);
        }
        out
    }

    fn write(&mut self, rank: u32, bytes: &[u8], out: &mut Vec<u8>) {
        let prefix = format!("[{rank}] ");
        for part in bytes.split_inclusive(|byte| matches!(byte, b'\n' | b'\r')) {
            // A progress bar overwrites the prefix, so repeat it after each CR, except within CRLF.
            if self.open.is_none() || !(self.prefixed || matches!(part, b"\r" | b"\n")) {
                out.extend_from_slice(prefix.as_bytes());
            }
            out.extend_from_slice(part);
            self.prefixed = !part.ends_with(b"\r");
            self.open = (!part.ends_with(b"\n")).then_some(rank);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_of_interleaved_ranks_stay_whole_for_every_chunk_size() {
        let text = "é█🚀\n\n1%\r2%\r\nend\n";
        for size in 1..=text.len() {
            let mut merge = Merge::default();
            let chunks = text.as_bytes().chunks(size);
            let out: Vec<u8> = chunks
                .flat_map(|chunk| [0, 1, 2].map(|rank| merge.push(rank, chunk)))
                .flatten()
                .collect();
            let out = String::from_utf8_lossy(&out);
            for rank in ["[0] ", "[1] ", "[2] "] {
                let own: String = out
                    .split_inclusive('\n')
                    .filter(|line| line.starts_with(rank))
                    .collect();
                assert_eq!(own, format!("{rank}é█🚀\n{rank}\n{rank}1%\r{rank}2%\r\n{rank}end\n"));
            }
        }
    }

    #[test]
    fn a_partial_line_is_printed_at_once_and_can_be_broken() {
        let mut merge = Merge::default();
        assert_eq!(merge.push(0, b"loading"), b"[0] loading");
        assert_eq!((merge.push(1, b"ready\n"), merge.blocker()), (Vec::new(), Some(0)));
        assert_eq!(merge.flush(), b"\n[1] ready\n");
        assert_eq!(merge.push(0, b"done\n"), b"[0] done\n");
    }
}
