//! Keeps each record of the text log on one line, so that a file name or an error from a tenant cannot pose as another record.

use std::io::{self, Write};

use holdfast_base::text::plain;

/// `tracing` passes each record in one write.
pub(super) struct OneLine<W>(pub(super) W);

impl<W: Write> Write for OneLine<W> {
    fn write(&mut self, record: &[u8]) -> io::Result<usize> {
        let line = plain(&String::from_utf8_lossy(record).trim_end().replace('\n', "\\n")) + "\n";
        self.0.write_all(line.as_bytes()).map(|()| record.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_characters_cannot_start_or_overwrite_a_line() -> io::Result<()> {
        let mut log = OneLine(Vec::new());
        log.write_all("WARN é\nERROR b\r\u{1b}[2K\u{2028}c\n".as_bytes())?;
        assert_eq!(log.0, "WARN é\\nERROR b\u{fffd}\u{fffd}[2K\u{fffd}c\n".as_bytes());
        Ok(())
    }
}
