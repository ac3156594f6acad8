//! The formats of `squeue` and `sinfo`, such as `%.18i %j` and `JobID,Name:8`.

use std::fmt::Write;

use crate::Error;
use crate::options::Options;

/// The width of a field of `--Format` that names none.
const LONG_WIDTH: usize = 20;

/// A command's fields, each as its letter or `-`, its long name, its heading, and any other long names.
pub(super) struct Fields(pub(super) &'static str);

impl Fields {
    fn find(&self, is_wanted: impl Fn(&[&str]) -> bool) -> Option<(&'static str, &'static str)> {
        let mut entries = self.0.split_whitespace().map(|entry| Vec::from_iter(entry.split('|')));
        entries.find(|entry| is_wanted(entry)).map(|entry| (entry[1], entry[2]))
    }

    pub(super) fn of_letter(&self, letter: char) -> Option<(&'static str, &'static str)> {
        self.find(|entry| letter != '-' && entry[0].chars().eq([letter]))
    }
}

pub(super) struct Column {
    pub(super) field: &'static str,
    heading: &'static str,
    /// Unset if it is as wide as its value.
    pub(super) width: Option<usize>,
    is_right: bool,
    suffix: String,
}

pub(super) struct Layout {
    prefix: String,
    pub(super) columns: Vec<Column>,
}

/// Splits `.12rest`.
fn split_width(text: &str) -> (bool, Option<usize>, &str) {
    let (is_right, text) = text
        .strip_prefix('.')
        .map_or((false, text.trim_start_matches('-')), |rest| (true, rest));
    let (digits, rest) = text.split_at(text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len()));
    (is_right, digits.parse::<u16>().ok().map(usize::from), rest)
}

impl Layout {
    pub(super) fn read(options: &Options, fields: &Fields, default: &str) -> Result<Self, Error> {
        let unknown = |text: &str| Error::failed(format!("Invalid format specification: {text}"));
        let mut layout = Self {
            prefix: String::new(),
            columns: Vec::new(),
        };
        let mut push = |(field, heading), (is_right, width, suffix): (bool, Option<usize>, &str)| {
            let (width, suffix) = (width.filter(|width| *width > 0), suffix.to_owned());
            layout.columns.push(Column {
                field,
                heading,
                width,
                is_right,
                suffix,
            });
        };
        match options.last_of(&["format", "Format"]).unwrap_or(("format", default)) {
            ("Format", list) => {
                for item in list.split(',').filter(|item| !item.is_empty()) {
                    let (name, shape) = item
                        .split_once(':')
                        .map_or((item, (false, Some(LONG_WIDTH), "")), |(name, rest)| {
                            (name, split_width(rest))
                        });
                    let found = fields.find(|entry| {
                        entry[3..]
                            .iter()
                            .chain([&entry[1]])
                            .any(|long| long.eq_ignore_ascii_case(name))
                    });
                    push(found.ok_or_else(|| unknown(name))?, shape);
                }
            }
            (_, format) => {
                let mut items = format.split('%');
                layout.prefix = items.next().unwrap_or_default().to_owned();
                for item in items {
                    let (is_right, width, rest) = split_width(item);
                    let mut letters = rest.chars();
                    let found = letters.next().and_then(|letter| fields.of_letter(letter));
                    push(
                        found.ok_or_else(|| unknown(&format!("%{item}")))?,
                        (is_right, width, letters.as_str()),
                    );
                }
            }
        }
        Ok(layout)
    }

    pub(super) fn heading(&self, options: &Options) -> String {
        let mut text = String::new();
        if !options.has("noheader") {
            self.write(&mut text, |at| self.columns[at].heading.to_owned());
        }
        text
    }

    /// Appends a line with the value of each column.
    pub(super) fn write(&self, text: &mut String, value: impl Fn(usize) -> String) {
        self.write_cells(text, |text, at| self.columns[at].write(text, value(at)));
    }

    pub(super) fn write_cells(&self, text: &mut String, cell: impl Fn(&mut String, usize)) {
        *text += &self.prefix;
        (0..self.columns.len()).for_each(|at| cell(text, at));
        text.push('\n');
    }
}

impl Column {
    pub(super) fn write(&self, text: &mut String, value: String) {
        let (value, suffix) = (printable(value), &self.suffix);
        // Writing to a string cannot fail.
        let _ = match (self.width, self.is_right) {
            (None, _) => write!(text, "{value}{suffix}"),
            (Some(width), true) => write!(text, "{value:>width$.width$}{suffix}"),
            (Some(width), false) => write!(text, "{value:<width$.width$}{suffix}"),
        };
    }
}

/// Keeps a colleague's job name from controlling the terminal, or from adding a line.
pub(super) fn printable(text: String) -> String {
    if text.contains(char::is_control) {
        text.replace(char::is_control, "?")
    } else {
        text
    }
}
