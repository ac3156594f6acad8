//! CSV files with a header. Every error names its file, line and column.

use std::path::{Path, PathBuf};

use csv::StringRecord;
use holdfast_base::text;

use crate::sheet::{self, Record};

/// Maximum file size.
const FILE_BYTES_MAX: u64 = 1 << 30;

/// Lines searched for the header; more than any spreadsheet's title takes.
const TITLE_LINES_MAX: usize = 50;

/// The most frequent of these in the header is the delimiter. The last wins a tie.
const DELIMITERS: [u8; 3] = *b"\t;,";

/// A failure to read or parse a table.
#[derive(Debug, thiserror::Error)]
pub enum TableError {
    /// The file cannot be read.
    #[error("cannot read {}", path.display())]
    Read {
        /// The file.
        path: PathBuf,
        /// The I/O error.
        #[source]
        cause: std::io::Error,
    },
    /// The file exceeds the size limit.
    #[error("{} has {bytes} bytes; the limit is {FILE_BYTES_MAX}", path.display())]
    TooLarge {
        /// The file.
        path: PathBuf,
        /// Its size.
        bytes: u64,
    },
    /// The content is invalid.
    #[error("{}:{line}:{column}: {what}", path.display())]
    Wrong {
        /// The file.
        path: PathBuf,
        /// One-based line number.
        line: usize,
        /// One-based character position in the line.
        column: usize,
        /// A description of the problem.
        what: String,
    },
}

/// A table in memory.
#[derive(Debug)]
pub struct Table {
    path: PathBuf,
    text: String,
    delimiter: u8,
    columns: Vec<String>,
    /// The byte offset of the header in `text`.
    header: usize,
    /// The fields of all rows, in one allocation.
    fields: StringRecord,
    /// The byte offset of each row in `text`.
    offsets: Vec<usize>,
}

/// One row of a table.
#[derive(Debug, Clone)]
pub struct Row<'a> {
    table: &'a Table,
    index: usize,
}

/// Reads a file as text, if it is not too large.
///
/// # Errors
/// When it cannot be read, or is too large.
pub fn read(path: &Path) -> Result<String, TableError> {
    let owned_path = || path.to_owned();
    let bytes = std::fs::metadata(path)
        .map_err(|cause| TableError::Read {
            path: owned_path(),
            cause,
        })?
        .len();
    if bytes > FILE_BYTES_MAX {
        return Err(TableError::TooLarge {
            path: owned_path(),
            bytes,
        });
    }
    let bytes = std::fs::read(path).map_err(|cause| TableError::Read {
        path: owned_path(),
        cause,
    })?;
    Ok(text::with_lf(text::decode(&bytes).trim_start_matches('\u{feff}')))
}

/// Returns the trimmed records from the header on, and the header's delimiter.
///
/// The header is the first line that names two of the `expected` columns, or else the first line.
#[doc(hidden)]
pub fn records<'a>(text: &'a str, expected: &[&str]) -> (impl Iterator<Item = Record<'a>> + use<'a>, u8) {
    let is_header = |line: &str| {
        let titles = line.split(DELIMITERS.map(char::from));
        titles
            .filter(|title| expected.iter().any(|name| is_column(title, name)))
            .count()
            >= 2
    };
    let mut lines = text.split_inclusive('\n').take(TITLE_LINES_MAX + 1);
    let header_offset: usize = lines
        .position(is_header)
        .map_or(0, |at| text.split_inclusive('\n').take(at).map(str::len).sum());
    let header = text[header_offset..].trim_start().lines().next().unwrap_or_default();
    let occurrences = |delimiter: &u8| header.matches(char::from(*delimiter)).count();
    let delimiter = DELIMITERS.into_iter().max_by_key(occurrences).unwrap_or(b',');
    // Skip the title after parsing, so that offsets remain relative to the file.
    let preamble_end = text[..header_offset].trim_end().len();
    let records = sheet::records(text, delimiter).skip_while(move |record| record.offset < preamble_end);
    let trimmed = records.map(|mut record| {
        record.fields.trim();
        record
    });
    (trimmed, delimiter)
}

/// Whether a header's field names a column, in any letter case and with any separators: `CPU Milli` is `cpu_milli`.
#[doc(hidden)]
pub fn is_column(title: &str, name: &str) -> bool {
    fn letters(text: &str) -> impl Iterator<Item = char> {
        text.chars()
            .filter(|letter| letter.is_alphanumeric())
            .map(|letter| letter.to_ascii_lowercase())
    }
    letters(title).eq(letters(name))
}

/// A warning that names the columns of `header` outside the positions `used`, if there are any.
#[doc(hidden)]
pub fn ignored<'a>(path: &Path, header: impl Iterator<Item = &'a str>, used: &[usize]) -> Option<String> {
    let name = |(at, title): (usize, &str)| match title {
        "" => format!("column {}", at + 1),
        _ => quote_field(title),
    };
    let names: Vec<String> = header
        .enumerate()
        .filter(|(at, _)| !used.contains(at))
        .map(name)
        .collect();
    (!names.is_empty()).then(|| format!("warning: {}: ignored columns: {}", path.display(), names.join(", ")))
}

impl Table {
    /// Reads a file; its first line names the columns.
    ///
    /// # Errors
    /// When it cannot be read, is malformed or has no rows.
    pub fn open(path: &Path) -> Result<Self, TableError> {
        Self::open_with(path, &[])
    }

    /// Reads a file that may have a title above the header with the `expected` columns.
    #[doc(hidden)]
    pub fn open_with(path: &Path, expected: &[&str]) -> Result<Self, TableError> {
        Self::parse(path, read(path)?, expected)
    }

    fn parse(path: &Path, text: String, expected: &[&str]) -> Result<Self, TableError> {
        let (records, delimiter) = records(&text, expected);
        let mut table = Self {
            path: path.to_owned(),
            text: text.clone(),
            delimiter,
            columns: Vec::new(),
            header: 0,
            fields: StringRecord::new(),
            offsets: Vec::new(),
        };
        for record in records {
            let (offset, raw, record) = (record.offset, record.raw.trim(), record.fields);
            let (field_count, column_count) = (record.len(), table.columns.len());
            if raw.contains('\n') && raw.matches('"').count() % 2 == 1 {
                return Err(table.field_error(offset, field_count - 1, "unclosed quote"));
            } else if record.iter().all(str::is_empty) {
                continue;
            } else if column_count == 0 {
                table.columns = record.iter().map(str::to_owned).collect();
                table.header = offset;
            } else if field_count >= column_count && record.iter().skip(column_count).all(str::is_empty) {
                table.fields.extend(record.iter().take(column_count));
                table.offsets.push(offset);
            } else {
                return Err(table.field_error(
                    offset,
                    column_count,
                    format!("{field_count} fields, the header has {column_count}"),
                ));
            }
        }
        match (table.columns.len(), table.offsets.len()) {
            (0, _) => Err(table.error_at(1, 1, "expected a header row")),
            (_, 0) => Err(table.error_at(2, 1, "no rows follow the header")),
            _ => Ok(table),
        }
    }

    /// Returns the index of a required column.
    ///
    /// # Errors
    /// The column is missing.
    pub fn column(&self, name: &str) -> Result<usize, TableError> {
        let missing = || format!("no column {name}; found {}", self.columns.join(", "));
        self.find(name)
            .ok_or_else(|| self.field_error(self.header, 0, missing()))
    }

    /// Returns the index of an optional column.
    #[must_use]
    pub fn find(&self, name: &str) -> Option<usize> {
        let exact = self.columns.iter().position(|column| column.eq_ignore_ascii_case(name));
        exact.or_else(|| self.columns.iter().position(|column| is_column(column, name)))
    }

    /// Returns a warning that lists the non-empty columns outside `names`, if there are any.
    #[doc(hidden)]
    #[must_use]
    pub fn ignored(&self, names: &[&str]) -> Option<String> {
        let blank = (0..self.columns.len()).filter(|at| self.rows().flatten().all(|row| row.text(*at).is_empty()));
        let used: Vec<usize> = names.iter().filter_map(|name| self.find(name)).chain(blank).collect();
        ignored(&self.path, self.columns.iter().map(String::as_str), &used)
    }

    /// Returns the non-empty rows after the header.
    pub fn rows(&self) -> impl Iterator<Item = Result<Row<'_>, TableError>> {
        (0..self.offsets.len()).map(|index| Ok(Row { table: self, index }))
    }

    /// Builds an error at a field of the row at `offset`, or at the row's end if it has fewer fields.
    fn field_error(&self, offset: usize, field: usize, what: impl Into<String>) -> TableError {
        let row = self.text[offset..].trim_start_matches(['\r', '\n']);
        let line = self.text[..self.text.len() - row.len()].matches('\n').count();
        let mut quoted = false;
        let fields = row.lines().next().unwrap_or_default().split_inclusive(|letter| {
            quoted ^= letter == '"';
            !quoted && letter == char::from(self.delimiter)
        });
        self.error_at(line + 1, fields.take(field).flat_map(str::chars).count() + 1, what)
    }

    fn error_at(&self, line: usize, column: usize, what: impl Into<String>) -> TableError {
        TableError::Wrong {
            path: self.path.clone(),
            line,
            column,
            what: what.into(),
        }
    }
}

impl<'a> Row<'a> {
    /// Returns a field's trimmed text.
    #[must_use]
    pub fn text(&self, column: usize) -> &'a str {
        &self.table.fields[self.index * self.table.columns.len() + column]
    }

    /// Parses a field as an integer in `range`.
    ///
    /// # Errors
    /// The field is not an integer or is out of range.
    pub fn number(&self, column: usize, range: std::ops::RangeInclusive<u64>) -> Result<u64, TableError> {
        let number = integer(self.text(column)).filter(|number| range.contains(number));
        let what = || {
            let (name, shown) = (&self.table.columns[column], quote_field(self.text(column)));
            let bare = self
                .text(column)
                .replace([',', '.', '\'', ' ', '\u{a0}', '\u{202f}'], "");
            let separated = integer(self.text(column)).is_none() && bare.parse::<u64>().is_ok();
            let hint = if separated {
                ", without decimals or thousands separators"
            } else {
                ""
            };
            format!(
                "{name} is {shown}, expected an integer from {} to {}{hint}",
                range.start(),
                range.end()
            )
        };
        number.ok_or_else(|| self.error(column, what()))
    }

    /// Builds an error located at a field of this row.
    #[must_use]
    pub fn error(&self, column: usize, what: impl Into<String>) -> TableError {
        self.table.field_error(self.table.offsets[self.index], column, what)
    }
}

/// Also accepts `2.0` and `6.4e4`, as pandas and spreadsheets write integers, but not `64.000`, which may mean 64,000.
#[doc(hidden)]
pub fn integer(text: &str) -> Option<u64> {
    let exact = |value: &f64| value.fract() == 0.0 && (0.0..1e15).contains(value) && !text.ends_with(".000");
    text.parse()
        .ok()
        .or_else(|| Some(text.parse().ok().filter(exact)? as u64))
}

/// Quotes a field for a message, truncating it and replacing control characters.
#[doc(hidden)]
pub fn quote_field(text: &str) -> String {
    let plain: String = text
        .chars()
        .take(40)
        .map(|c| if c.is_control() { '\u{fffd}' } else { c })
        .collect();
    format!("`{plain}`")
}

impl<'a> Row<'a> {
    /// Released name of [`Self::error`].
    #[doc(hidden)]
    #[must_use]
    pub fn wrong(&self, column: usize, what: impl Into<String>) -> TableError {
        self.error(column, what)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn parse_error(text: &str) -> String {
        let table = Table::parse(Path::new("t.csv"), text.to_owned(), &[]);
        let numbers = |table: Table| -> Result<(), TableError> {
            let column = table.column("n")?;
            for row in table.rows() {
                row?.number(column, 1..=9)?;
            }
            Ok(())
        };
        table.and_then(numbers).unwrap_err().to_string()
    }

    #[test]
    fn integers_may_be_spelled_as_floats() {
        assert_eq!(["2", "2.0", "6.400E+04"].map(integer), [2, 2, 64_000].map(Some));
        assert_eq!(["64.000", "2.5", "-1", "NaN", "inf"].map(integer), [None; 5]);
    }

    #[test]
    fn spreadsheet_exports_are_read() {
        for text in [
            "\"a\",\"n\"\r\n\"x,y\",\"2\"\r\n,\r\n",
            "A;N\nx,y; 2",
            "\na\tn\nx,y\t2\n",
        ] {
            let table = Table::parse(Path::new("t.csv"), text.to_owned(), &[]).unwrap();
            let rows = table
                .rows()
                .flatten()
                .map(|row| ["a", "n"].map(|name| row.text(table.column(name).unwrap())));
            assert_eq!(rows.collect::<Vec<_>>(), [["x,y", "2"]], "{text}");
        }
    }

    #[test]
    fn errors_report_line_and_column() {
        for (text, expected) in [
            ("", "t.csv:1:1: expected a header row"),
            ("a,n\n\n", "t.csv:2:1: no rows follow the header"),
            ("a,b\n1,2\n", "t.csv:1:1: no column n; found a, b"),
            ("a,n\nü,x\n", "t.csv:2:3: n is `x`, expected an integer from 1 to 9"),
            (
                "a,n\nü,3\n\nü,10\n",
                "t.csv:4:3: n is `10`, expected an integer from 1 to 9",
            ),
            (
                "a;n\n1;1,000\n",
                "t.csv:2:3: n is `1,000`, expected an integer from 1 to 9, without decimals or thousands separators",
            ),
            ("a,n\n1\n", "t.csv:2:2: 1 fields, the header has 2"),
            ("a,n\n1,2,3\n", "t.csv:2:5: 3 fields, the header has 2"),
            ("a,n\r\n\"x,y\",2,3\r\n", "t.csv:2:9: 3 fields, the header has 2"),
            ("n,a\n1,\"x\n2,y\n", "t.csv:2:3: unclosed quote"),
            (
                "a,n\n1,18446744073709551616\n",
                "t.csv:2:3: n is `18446744073709551616`, expected an integer from 1 to 9",
            ),
        ] {
            assert_eq!(parse_error(text), expected);
        }
    }
}
