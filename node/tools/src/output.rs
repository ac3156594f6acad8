//! Prints results without failing on a closed pipe.

use std::fmt::Display;
use std::io::Write;

/// Prints a line for whoever still reads: `holdfast bench … | head -n 1` has read enough.
pub fn tell(line: impl Display) {
    let _ = writeln!(std::io::stdout(), "{line}");
}
