//! Text and CSV as editors and spreadsheets save them.

use holdfast_base::text;

use crate::LineError;

/// Lines that are searched for the delimiter.
const SAMPLE_LINES: usize = 60;

/// Decodes UTF-8 or UTF-16, with LF line ends. With `guess`, a legacy encoding is detected, and its name returned too.
pub(crate) fn decode(bytes: &[u8], guess: bool) -> Result<(String, Option<&'static str>), LineError> {
    if let Some(text) = text::decode_strictly(bytes) {
        return Ok((text::with_lf(&text), None));
    }
    if bytes.starts_with(b"PK\x03\x04") || bytes.starts_with(b"PAR1") || bytes.contains(&0) {
        return Err(LineError::new(1, "this is not a text file; save it as CSV or JSONL"));
    }
    let valid: usize = bytes
        .utf8_chunks()
        .map(|chunk| chunk.valid().chars().filter(|c| !c.is_ascii()).count())
        .sum();
    // Text that is mostly UTF-8 is damaged, not in another encoding.
    if guess && valid < bytes.utf8_chunks().filter(|chunk| !chunk.invalid().is_empty()).count() {
        let mut detector = chardetng::EncodingDetector::new(chardetng::Iso2022JpDetection::Deny);
        detector.feed(bytes, true);
        let encoding: &encoding_rs::Encoding = detector.guess(None, chardetng::Utf8Detection::Deny);
        if let Some(text) = encoding.decode_without_bom_handling_and_without_replacement(bytes) {
            return Ok((text::with_lf(&text), Some(encoding.name())));
        }
    }
    let before = bytes.utf8_chunks().next().map_or("", |chunk| chunk.valid());
    Err(LineError::new(
        text::with_lf(before).matches('\n').count() + 1,
        "invalid UTF-8; save the file as UTF-8",
    ))
}

/// A row's first line, and its cells without the empty ones at its end.
pub(crate) type Row = (usize, Vec<String>);

/// Returns the rows that are not empty. Unless Excel's `sep=` line declares the delimiter, it is the one that yields
/// the most cells in those of the first rows that satisfy `is_expected_row`.
pub(crate) fn rows(text: &str, is_expected_row: impl Fn(&[String]) -> bool) -> Result<Vec<Row>, LineError> {
    let declared = text
        .lines()
        .next()
        .and_then(|line| line.trim_matches('"').strip_prefix("sep=")?.bytes().next());
    let sample: String = text.split_inclusive('\n').take(SAMPLE_LINES).collect();
    let score = |delimiter: &u8| {
        let expected = checked_rows(&sample, *delimiter)
            .filter_map(Result::ok)
            .filter(|(_, cells)| is_expected_row(cells));
        expected.map(|(_, cells)| cells.len()).sum::<usize>()
    };
    let delimiter = declared.or(b"|\t;,".iter().copied().max_by_key(score)).unwrap_or(b',');
    checked_rows(text, delimiter)
        .filter(|row| declared.is_none() || !matches!(row, Ok((1, _))))
        .collect()
}

/// A CSV record and its position in the text.
pub struct Record<'a> {
    /// The byte offset of `raw`.
    pub offset: usize,
    /// The line of the first field, from 1.
    pub line: usize,
    /// The source text, with any blank lines before it.
    pub raw: &'a str,
    /// Unquoted, but not trimmed.
    pub fields: csv::StringRecord,
}

/// Splits text into records of any length. An unclosed quote swallows the rows after it, which callers detect in `raw`.
pub fn records(text: &str, delimiter: u8) -> impl Iterator<Item = Record<'_>> {
    let mut reader = csv::ReaderBuilder::new()
        .delimiter(delimiter)
        .has_headers(false)
        .flexible(true)
        .from_reader(text.as_bytes());
    let mut fields = csv::StringRecord::new();
    std::iter::from_fn(move || {
        let (offset, line) = (reader.position().byte() as usize, reader.position().line() as usize);
        reader.read_record(&mut fields).ok().filter(|more| *more)?;
        let raw = &text[offset..reader.position().byte() as usize];
        let line = line + raw.bytes().take_while(|byte| *byte == b'\n').count();
        Some(Record {
            offset,
            line,
            raw,
            fields: fields.clone(),
        })
    })
}

fn checked_rows(text: &str, delimiter: u8) -> impl Iterator<Item = Result<Row, LineError>> {
    let all = records(text, delimiter).map(move |record| {
        let raw = record.raw;
        let is_open = raw.trim().contains('\n') || record.offset + raw.len() == text.len() && raw.starts_with('"');
        if is_open && !is_well_quoted(raw.trim_matches('\n'), delimiter) {
            let what = "a quote is not closed, or not doubled inside a quoted cell";
            return Err(LineError::new(record.line, what));
        }
        let mut cells: Vec<String> = record.fields.iter().map(str::to_owned).collect();
        while cells.pop_if(|cell| cell.trim().is_empty()).is_some() {}
        Ok((record.line, cells))
    });
    all.filter(|row| !matches!(row, Ok((_, cells)) if cells.is_empty()))
}

/// Whether each quoted cell ends at a delimiter or at the end of the row.
fn is_well_quoted(row: &str, delimiter: u8) -> bool {
    let (mut bytes, mut is_inside, mut previous) = (row.bytes().peekable(), false, delimiter);
    while let Some(byte) = bytes.next() {
        match (byte, is_inside) {
            (b'"', false) => is_inside = previous == delimiter,
            (b'"', true) if bytes.next_if_eq(&b'"').is_some() => {}
            (b'"', true) if bytes.peek().is_none_or(|next| *next == delimiter || *next == b' ') => is_inside = false,
            (b'"', true) => return false,
            _ => {}
        }
        previous = byte;
    }
    !is_inside
}
