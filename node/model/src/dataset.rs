//! Validates fine-tuning data, and turns each example into `{"messages": […]}` or `{"text": "…"}`.

use serde::Serialize;
use serde_json::{Map, Value};

use crate::{LineError, sheet};

/// Largest file. It is held in memory, here and in the trainer.
pub const BYTES_MAX: u64 = 1 << 30;
/// One example to train on and one to hold back.
const EXAMPLES_MIN: usize = 2;
/// Rows of a title that may stand above the header.
const TITLE_ROWS_MAX: usize = 50;
const PROMPTS: [&str; 6] = ["prompt", "instruction", "question", "user", "query", "input"];
const COMPLETIONS: [&str; 5] = ["completion", "response", "answer", "assistant", "output"];
const EXPECTED: &str = "expected `messages`, `prompt` and `completion`, or `text`";

/// One turn of a conversation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Message {
    role: &'static str,
    content: String,
}

/// One example.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Example {
    /// The assistant's turns are learned.
    Messages(Vec<Message>),
    /// All of it is learned.
    Text(String),
}

/// Valid data.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Dataset {
    /// In the file's order.
    pub examples: Vec<Example>,
    /// The legacy encoding that a CSV file was taken to have.
    pub encoding: Option<&'static str>,
}

impl Dataset {
    /// Reads JSON Lines, a JSON array, or CSV with a header. The content decides which.
    pub fn parse(bytes: &[u8]) -> Result<Self, LineError> {
        let is_json = |text: &str| text.trim_start_matches('\u{feff}').trim_start().starts_with(['{', '[']);
        let start = holdfast_base::text::decode(&bytes[..bytes.len().min(1_024)]);
        let (text, encoding) = sheet::decode(bytes, !is_json(&start))?;
        let examples = if is_json(&text) {
            of_json(&text)?
        } else {
            of_csv(&text)?
        };
        match examples.len() {
            EXAMPLES_MIN.. => Ok(Self { examples, encoding }),
            found => Err(LineError::new(
                text.lines().count().max(1),
                format!("at least {EXAMPLES_MIN} examples are needed; found {found}"),
            )),
        }
    }

    /// The examples as JSON Lines.
    pub fn to_jsonl(&self) -> String {
        let line = |example| serde_json::json!(example).to_string() + "\n";
        self.examples.iter().map(line).collect()
    }
}

fn of_json(text: &str) -> Result<Vec<Example>, LineError> {
    let is_array = text.trim_start().starts_with('[');
    let (mut rest, mut line, mut examples) = (text, 1, Vec::new());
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
            None => return Ok(examples),
            Some(value) => value.map_err(|error| {
                let what = error.to_string();
                let what = what.rsplit_once(" at line ").map_or(&*what, |(what, _)| what);
                // In JSON Lines, a record that is cut short fails on the next line.
                let below = if is_array { error.line().saturating_sub(1) } else { 0 };
                LineError::new(line + below, format!("invalid JSON: {what}"))
            })?,
        };
        let record = value.as_object().ok_or_else(|| "expected a JSON object".to_owned());
        examples.push(record.and_then(example).map_err(|what| LineError::new(line, what))?);
        line += next[..values.byte_offset()].matches('\n').count();
        rest = &next[values.byte_offset()..];
    }
}

fn key(name: &str) -> String {
    name.trim().trim_matches(['"', '\u{feff}']).to_lowercase()
}

fn of_csv(text: &str) -> Result<Vec<Example>, LineError> {
    let is_header = |cells: &[String]| {
        let has = |names: &[&str]| cells.iter().any(|cell| names.contains(&&*key(cell)));
        has(&["text", "messages"]) || (has(&PROMPTS) && has(&COMPLETIONS))
    };
    let rows = sheet::rows(text, is_header)?;
    let Some(at) = rows.iter().take(TITLE_ROWS_MAX).position(|(_, cells)| is_header(cells)) else {
        let line = rows.first().map_or(1, |(line, _)| *line);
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
    let convert = |(line, cells): &sheet::Row| {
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
            .map(|cell| Value::from(&**cell))
            .chain(std::iter::repeat(Value::from("")));
        example(&names.iter().cloned().zip(values).collect()).map_err(|what| LineError::new(*line, what))
    };
    // Exports that were concatenated repeat their header.
    rows[at + 1..]
        .iter()
        .filter(|(_, cells)| !cells.iter().map(|cell| key(cell)).eq(names.iter().cloned()))
        .map(convert)
        .collect()
}

fn field<'a>(record: &'a Map<String, Value>, names: &[&'static str]) -> Option<(&'static str, &'a Value)> {
    let find = |name: &&'static str| {
        record
            .iter()
            .find(|(known, _)| key(known) == *name)
            .map(|(_, value)| (*name, value))
    };
    names.iter().find_map(find)
}

/// A string, a number, or OpenAI's list of text parts.
fn content((name, value): (&str, &Value)) -> Result<String, String> {
    let text = match value {
        Value::String(text) => Some(text.clone()),
        Value::Number(number) => Some(number.to_string()),
        Value::Array(parts) => parts.iter().map(|part| part["text"].as_str()).collect(),
        Value::Null => Some(String::new()),
        _ => None,
    };
    match text.ok_or_else(|| format!("`{name}` must be text"))? {
        text if text.trim().is_empty() => Err(format!("`{name}` is empty")),
        text => Ok(text),
    }
}

fn example(record: &Map<String, Value>) -> Result<Example, String> {
    let optional = |name| field(record, &[name]).and_then(|found| content(found).ok());
    let messages = match (
        field(record, &["messages", "conversations"]),
        field(record, &PROMPTS),
        field(record, &COMPLETIONS),
    ) {
        (Some((_, Value::String(cell))), ..) => {
            turns(&serde_json::from_str(cell).map_err(|_| "`messages` is not a JSON list")?)?
        }
        (Some((_, list)), ..) => turns(list)?,
        (None, Some((_, prompt)), Some((_, completion))) if prompt[0]["role"].is_string() => {
            [turns(prompt)?, turns(completion)?].concat()
        }
        (None, Some(prompt), Some(completion)) => {
            // Alpaca puts what an instruction is about into `input`.
            let about = optional("input")
                .filter(|_| prompt.0 != "input")
                .or_else(|| optional("context"));
            let asked = content(prompt)? + &about.map(|about| format!("\n\n{about}")).unwrap_or_default();
            let all = [
                ("system", optional("system")),
                ("user", Some(asked)),
                ("assistant", Some(content(completion)?)),
            ];
            all.into_iter()
                .filter_map(|(role, content)| {
                    Some(Message {
                        role,
                        content: content?,
                    })
                })
                .collect()
        }
        _ => return Ok(Example::Text(content(field(record, &["text"]).ok_or(EXPECTED)?)?)),
    };
    let position = |role| messages.iter().position(|message| message.role == role);
    match (
        position("user"),
        messages.iter().rposition(|message| message.role == "assistant"),
    ) {
        (Some(user), Some(assistant)) if user < assistant => Ok(Example::Messages(messages)),
        _ => Err("a conversation needs a user's message and then an assistant's".to_owned()),
    }
}

fn turns(list: &Value) -> Result<Vec<Message>, String> {
    let turn = |turn: &Value| {
        let turn = turn.as_object().ok_or("expected an object with `role` and `content`")?;
        let role = match &*key(&content(field(turn, &["role", "from"]).ok_or("`role` is missing")?)?) {
            "system" | "developer" => "system",
            "user" | "human" => "user",
            "assistant" | "gpt" | "model" => "assistant",
            _ => return Err("`role` must be system, user or assistant".to_owned()),
        };
        if turn.get("tool_calls").is_some_and(|calls| calls.get(0).is_some()) {
            return Err("tool calls are not supported".to_owned());
        }
        let content = content(field(turn, &["content", "value"]).ok_or("`content` is missing")?)?;
        Ok(Message { role, content })
    };
    let numbered = list.as_array().ok_or("`messages` must be a list")?.iter().zip(1..);
    numbered
        .map(|(one, number)| turn(one).map_err(|why: String| format!("message {number}: {why}")))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const PAIRS: &str = concat!(
        r#"{"messages":[{"content":"Café, s'il vous plaît?","role":"user"},{"content":"Très \"bien\"\nmerci","role":"assistant"}]}"#,
        "\n",
        r#"{"messages":[{"content":"2+2","role":"user"},{"content":"4","role":"assistant"}]}"#,
        "\n",
    );

    #[test]
    fn every_spelling_of_the_same_examples_reads_alike() {
        let csv = "prompt,completion\n\"Café, s'il vous plaît?\",\"Très \"\"bien\"\"\nmerci\"\n2+2,4\n";
        let excel = "sep=;\r\nSupport log;\r\n;\r\nID; Question ;ANSWER;\r\n1;Café, s'il vous plaît?;\"Très \"\"bien\"\"\nmerci\";\r\n2;2+2;4;\r\n;;\r\n";
        let utf16 = format!("\u{feff}{}", excel[7..].replace(';', "\t"));
        let array = r#"[{"instruction": "Café, s'il vous plaît?", "input": "", "output": "Très \"bien\"\nmerci"},
            {"conversations": [{"from": "human", "value": "2+2"}, {"from": "gpt", "value": 4}]}]"#;
        let expected = Dataset::parse(PAIRS.as_bytes()).unwrap().examples;
        for bytes in [
            csv.as_bytes().to_vec(),
            format!("\u{feff}{}", csv.replace('\n', "\r")).into_bytes(),
            excel.chars().map(|c| c as u8).collect(),
            utf16.encode_utf16().flat_map(u16::to_le_bytes).collect(),
            array.as_bytes().to_vec(),
            Dataset::parse(csv.as_bytes()).unwrap().to_jsonl().into_bytes(),
        ] {
            let shown = String::from_utf8_lossy(&bytes);
            assert_eq!(
                Dataset::parse(&bytes).map(|data| data.examples).as_ref(),
                Ok(&expected),
                "{shown}"
            );
        }
    }

    #[test]
    fn a_mistake_is_located() {
        for (bytes, error) in [
            (
                &b"{\"text\": \"a\"}\n\n{\"text\": \"b\n{\"text\": \"c\"}"[..],
                "line 3: invalid JSON",
            ),
            (
                b"{\"text\": \"a\"}\n{\"text\": \"b\"\n{\"text\": \"c\"}",
                "line 2: invalid JSON",
            ),
            (b"{\"text\": \"a\"}\n{\"text\": \"\xe9\"}", "line 2: invalid UTF-8"),
            (b"{\"text\": \"a\"}\n{\"prompt\": \"b\"}", "line 2: expected `messages`"),
            (
                b"[{\"text\": \"a\"},\n{\"text\": \"b\"}",
                "line 2: the array is not closed",
            ),
            (
                br#"{"messages": [{"role": "user", "content": "a"}]}"#,
                "line 1: a conversation needs",
            ),
            (
                br#"{"messages": [{"role": "bot", "content": "a"}]}"#,
                "line 1: message 1: `role` must be",
            ),
            (
                b"prompt,completion\n\"a\nb\",c\n\nd,\n",
                "line 5: `completion` is empty",
            ),
            (b"prompt,completion\na,b\nc, d,e\n", "line 3: 3 cells"),
            (
                b"prompt,completion\na,\"b\nc,d\ne,\"f\"\n",
                "line 2: a quote is not closed",
            ),
            (b"a,b\n1,2\n", "line 1: expected a header"),
            (b"text\nonly one\n", "line 2: at least 2 examples"),
            (b"PK\x03\x04\xff", "line 1: this is not a text file"),
        ] {
            let told = Dataset::parse(bytes).unwrap_err().to_string();
            assert!(told.starts_with(error), "{told}, not {error}");
        }
    }
}
