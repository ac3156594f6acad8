//! Validates fine-tuning data, and turns each example into `{"messages": […]}` or `{"text": "…"}`.

mod example;
mod record;

use serde::Serialize;
use serde_json::Value;

use self::example::{CHATS, COMPLETIONS, PROMPTS};
use self::record::{Ignored, check_supported, key, quoted};
use crate::{LineError, sheet};

/// Largest file. It is held in memory, here and in the trainer.
pub const BYTES_MAX: u64 = 1 << 30;
/// One example for training and one held out for evaluation.
const EXAMPLES_MIN: usize = 2;
/// Rows of a title that may stand above the header.
const TITLE_ROWS_MAX: usize = 50;
/// Ignored fields that a warning names; it counts the rest.
const LISTED_MAX: usize = 50;

/// One turn of a conversation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Message {
    role: &'static str,
    content: String,
    /// 0 on an assistant's turn that is only context, as in OpenAI's format.
    #[serde(skip_serializing_if = "Option::is_none")]
    weight: Option<u8>,
}

impl Message {
    fn new(role: &'static str, content: String) -> Self {
        Self {
            role,
            content,
            weight: None,
        }
    }
}

/// One example.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Example {
    /// A conversation. Only the assistant's turns are trained on.
    Messages(Vec<Message>),
    /// Plain text, all of which is trained on.
    Text(String),
}

/// Valid data.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Dataset {
    /// In the file's order.
    pub examples: Vec<Example>,
    /// The legacy encoding that a CSV file was taken to have.
    pub encoding: Option<&'static str>,
    /// The number of rows marked as excluded from training.
    skipped: usize,
    ignored: Ignored,
}

impl Dataset {
    /// Reads JSON Lines, a JSON array, or CSV with a header. The content decides which.
    pub fn parse(bytes: &[u8]) -> Result<Self, LineError> {
        let start = holdfast_base::text::decode(&bytes[..bytes.len().min(1_024)]);
        let (text, encoding) = sheet::decode(bytes, !is_json(&start))?;
        let mut data = Self {
            examples: Vec::new(),
            encoding,
            skipped: 0,
            ignored: Ignored::new(),
        };
        if is_json(&text) {
            read_json(&text, &mut data)?;
        } else {
            read_csv(&text, &mut data)?;
        }
        match data.examples.len() {
            EXAMPLES_MIN.. => Ok(data),
            found => {
                let mut what = data.warnings();
                what.insert(0, format!("at least {EXAMPLES_MIN} examples are needed; found {found}"));
                Err(LineError::new(text.lines().count().max(1), what.join("; ")))
            }
        }
    }

    fn add(&mut self, line: usize, row: &Value) -> Result<(), LineError> {
        match example::convert(row, &mut self.ignored).map_err(|what| LineError::new(line, what))? {
            Some(example) => self.examples.push(example),
            None => self.skipped += 1,
        }
        Ok(())
    }

    /// Describes the rows and fields of the file that are not trained on.
    pub fn warnings(&self) -> Vec<String> {
        let mut warnings = Vec::new();
        if self.skipped > 0 {
            let (skipped, all) = (self.skipped, self.skipped + self.examples.len());
            warnings.push(format!(
                "skipped {skipped} of {all} examples, whose `label`, `weight` or `train` is false or 0"
            ));
        }
        let mut names: Vec<String> = self.ignored.iter().take(LISTED_MAX).map(|name| quoted(name)).collect();
        if self.ignored.len() > LISTED_MAX {
            names.push(format!("and {} more", self.ignored.len() - LISTED_MAX));
        }
        if !names.is_empty() {
            warnings.push(format!("ignored fields: {}", names.join(", ")));
        }
        warnings
    }

    /// The examples as JSON Lines.
    pub fn to_jsonl(&self) -> String {
        let line = |example| serde_json::json!(example).to_string() + "\n";
        self.examples.iter().map(line).collect()
    }
}

/// Looks past comments and Markdown fences, so that they are reported as invalid JSON rather than as a CSV header.
fn is_json(text: &str) -> bool {
    let mut lines = text.trim_start_matches('\u{feff}').lines().map(str::trim_start);
    let first = lines.find(|line| !(line.is_empty() || line.starts_with(['#', '`']) || line.starts_with("//")));
    first.is_some_and(|line| line.starts_with(['{', '[']))
}

fn read_json(text: &str, data: &mut Dataset) -> Result<(), LineError> {
    let is_array = text.trim_start().starts_with('[');
    let (mut rest, mut line) = (text, 1);
    loop {
        let next = rest.trim_start_matches(|c: char| {
            c.is_whitespace() || c == '\u{feff}' || (is_array && matches!(c, '[' | ',' | ']'))
        });
        line += rest[..rest.len() - next.len()].matches('\n').count();
        let mut values = serde_json::Deserializer::from_str(next).into_iter::<Value>();
        let value = match values.next() {
            None if is_array && !text.trim_end().ends_with(']') => {
                return Err(LineError::new(line, "the array is not closed"));
            }
            None => return Ok(()),
            Some(value) => value.map_err(|error| {
                let what = error.to_string();
                let what = what.rsplit_once(" at line ").map_or(&*what, |(what, _)| what);
                // In JSON Lines, a record that is cut short fails on the next line.
                let below = if is_array { error.line().saturating_sub(1) } else { 0 };
                LineError::new(line + below, format!("invalid JSON: {what}"))
            })?,
        };
        data.add(line, &value)?;
        line += next[..values.byte_offset()].matches('\n').count();
        rest = &next[values.byte_offset()..];
    }
}

fn read_csv(text: &str, data: &mut Dataset) -> Result<(), LineError> {
    let is_header = |cells: &[String]| {
        let has = |names: &[&str]| cells.iter().any(|cell| names.contains(&&*key(cell)));
        has(&["text"]) || has(&CHATS) || (has(&PROMPTS) && has(&COMPLETIONS))
    };
    let rows = sheet::rows(text, is_header)?;
    let Some(at) = rows.iter().take(TITLE_ROWS_MAX).position(|(_, cells)| is_header(cells)) else {
        let line = rows.first().map_or(1, |(line, _)| *line);
        let cells = rows.iter().take(1).flat_map(|(_, cells)| cells);
        for name in cells.flat_map(|cell| cell.split([';', '\t', '|'])) {
            check_supported(&key(name)).map_err(|what| LineError::new(line, what))?;
        }
        return Err(LineError::new(
            line,
            "expected a header with the columns `prompt` and `completion`, or `text`",
        ));
    };
    let (header_line, header) = &rows[at];
    let names: Vec<String> = header.iter().map(|name| key(name)).collect();
    if let Some(twice) = (1..names.len()).find(|at| !names[*at].is_empty() && names[..*at].contains(&names[*at])) {
        return Err(LineError::new(
            *header_line,
            format!("two columns are named `{}`", names[twice]),
        ));
    }
    let field = |(name, number): (&String, usize)| match name.is_empty() {
        true => format!("column_{number}"),
        false => name.clone(),
    };
    let fields: Vec<String> = names.iter().zip(1..).map(field).collect();
    // A leading space is part of a completion, unless the header shows that one follows every delimiter.
    let is_padded = header.len() > 1 && header[1..].iter().all(|name| name.starts_with(' '));
    let add = |(line, cells): &sheet::Row| {
        if cells.len() > names.len() {
            let what = format!(
                "{} cells, but the header has {}; quote a cell that contains the delimiter",
                cells.len(),
                names.len()
            );
            return Err(LineError::new(*line, what));
        }
        let values = cells
            .iter()
            .map(|cell| Value::from(cell.strip_prefix(' ').filter(|_| is_padded).unwrap_or(cell)))
            .chain(std::iter::repeat(Value::from("")));
        data.add(*line, &fields.iter().cloned().zip(values).collect())
    };
    // Exports that were concatenated repeat their header.
    rows[at + 1..]
        .iter()
        .filter(|(_, cells)| !cells.iter().map(|cell| key(cell)).eq(names.iter().cloned()))
        .try_for_each(add)
}

#[cfg(test)]
mod tests;
