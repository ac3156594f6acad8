//! Prints results without failing on a closed pipe.

pub use holdfast_base::text::print_line;

released_names!(output);
