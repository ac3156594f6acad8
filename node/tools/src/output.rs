//! Prints results without failing on a closed pipe.

use std::fmt::Display;
use std::io::Write;

/// Prints a line to stdout, ignoring errors such as the closed pipe in `holdfast bench … | head -n 1`.
pub fn print_line(line: impl Display) {
    let _ = writeln!(std::io::stdout(), "{line}");
}

released_names!(output);
