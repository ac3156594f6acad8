//! Formats rows as an aligned table or as CSV. Cells are escaped so that neither terminals nor spreadsheets interpret
//! them.

use holdfast_base::text::plain;
use holdfast_proto::billing::policy::{Language, Policy};
use unicode_width::UnicodeWidthStr;

/// A column's title and content.
#[derive(Debug, Clone, Copy)]
pub(super) enum Column<'a> {
    Text(&'a str),
    /// Written by this crate, so it needs no escaping. Aligned right.
    Number(&'a str),
}

impl<'a> Column<'a> {
    pub(super) fn title(self) -> &'a str {
        let (Self::Text(title) | Self::Number(title)) = self;
        title
    }
}

/// Aligns rows under their titles. A column that is empty in every row is left out.
pub(super) fn table(columns: &[Column<'_>], rows: impl IntoIterator<Item = Vec<String>>) -> String {
    let mut all = vec![
        columns
            .iter()
            .map(|column| column.title().to_uppercase().replace('_', " "))
            .collect(),
    ];
    let escaped = |row: Vec<String>| row.iter().map(|cell| plain(cell)).collect::<Vec<_>>();
    all.extend(rows.into_iter().map(escaped));
    let used = |at: &usize| all.len() == 1 || all[1..].iter().any(|row| !row[*at].is_empty());
    let width = |at: usize| (at, all.iter().map(|row| row[at].width()).max().unwrap_or(0));
    let widths: Vec<(usize, usize)> = (0..columns.len()).filter(used).map(width).collect();
    let mut text = String::new();
    for row in &all {
        let mut line = String::new();
        for &(at, width) in &widths {
            let (cell, padding) = (row[at].as_str(), " ".repeat(width - row[at].width()));
            line.extend(match columns[at] {
                Column::Text(_) => [cell, &padding, "  "],
                Column::Number(_) => [&padding, cell, "  "],
            });
        }
        text.extend([line.trim_end(), "\n"]);
    }
    text
}

/// Writes RFC 4180 CSV with a header.
pub(super) fn csv(columns: &[Column<'_>], rows: impl IntoIterator<Item = Vec<String>>) -> String {
    let mut writer = csv::Writer::from_writer(Vec::new());
    let mut write = |row: Vec<String>| writer.write_record(row).expect("every row has all columns");
    write(columns.iter().map(|column| column.title().to_owned()).collect());
    for row in rows {
        let cells = row.into_iter().zip(columns).map(|(cell, column)| match column {
            Column::Text(_) => escape_formulas(&cell),
            Column::Number(_) => cell,
        });
        write(cells.collect());
    }
    let bytes = writer.into_inner().expect("writing to memory cannot fail");
    String::from_utf8_lossy(&bytes).into_owned()
}

/// Prepends a byte-order mark if the policy requires one. Without it, Excel assumes the system's code page.
pub(super) fn with_bom(mut csv: String, policy: &Policy) -> String {
    if policy.csv_bom || policy.language == Some(Language::Zh) {
        csv.insert(0, '\u{feff}');
    }
    csv
}

/// Puts an apostrophe before whatever a spreadsheet could take for a formula, also in locales that split cells at `;`.
fn escape_formulas(text: &str) -> String {
    let (mut safe, mut starts_cell) = (String::with_capacity(text.len()), true);
    for letter in plain(text).chars() {
        if starts_cell && matches!(letter, '=' | '+' | '-' | '@' | '＝' | '＋' | '－' | '＠') {
            safe.push('\'');
        }
        starts_cell = letter == ';' || (starts_cell && (letter.is_whitespace() || letter == '"'));
        safe.push(letter);
    }
    safe
}

#[cfg(test)]
mod tests {
    use super::Column::{Number, Text};
    use super::*;

    #[test]
    fn csv_escapes_formulas_but_not_negative_numbers() {
        for (text, cell) in [
            ("=1+1", "'=1+1"),
            (" @SUM(A1)", " '@SUM(A1)"),
            ("-5", "'-5"),
            ("\t+1", "\u{fffd}+1"),
            ("a;=1+1", "a;'=1+1"),
            ("a, \"b\"", "\"a, \"\"b\"\"\""),
            ("a-b=c", "a-b=c"),
        ] {
            let written = csv(&[Text("t"), Number("n")], [vec![text.to_owned(), "-1.50".to_owned()]]);
            assert_eq!(written, format!("t,n\n{cell},-1.50\n"));
        }
    }

    #[test]
    fn a_table_aligns_wide_text_and_drops_empty_columns() {
        let rows = [["研发部", "", "1.00"], ["a\u{1b}[2J", "", "-10.00"]].map(|row| row.map(str::to_owned).to_vec());
        assert_eq!(
            table(&[Text("name"), Text("none"), Number("sum")], rows),
            "NAME       SUM\n研发部    1.00\na\u{fffd}[2J   -10.00\n"
        );
    }
}
