//! Converts one row, in the OpenAI, TRL, Axolotl or LLaMA-Factory format, to an example.

use std::borrow::Cow;

use serde_json::Value;

use super::record::{Field, Ignored, Record, check_supported, key, quoted};
use super::{Example, Message};

pub(super) const CHATS: [&str; 2] = ["messages", "conversations"];
pub(super) const PROMPTS: [&str; 6] = ["prompt", "instruction", "question", "user", "query", "input"];
pub(super) const COMPLETIONS: [&str; 5] = ["completion", "response", "answer", "assistant", "output"];
/// False marks an undesirable response.
const LABELS: [&str; 2] = ["label", "kto_tag"];
/// Whether to train on a row or message.
const WEIGHTS: [&str; 5] = ["weight", "loss_weight", "sample_weight", "train", "training"];
const EXPECTED: &str = "expected `messages`, `prompt` and `completion`, or `text`";

/// Returns `None` if the row is excluded from training.
pub(super) fn convert(row: &Value, ignored: &mut Ignored) -> Result<Option<Example>, String> {
    let mut record = Record::new(row)?;
    let example = match conversation(&mut record, ignored)? {
        Some(messages) => {
            let mut responses = messages
                .iter()
                .skip_while(|message| message.role != "user")
                .filter(|message| message.role == "assistant")
                .peekable();
            responses
                .peek()
                .ok_or("a conversation needs a user's message and then an assistant's")?;
            responses
                .any(|response| response.weight.is_none())
                .then_some(Example::Messages(messages))
        }
        None => {
            let text = record.take(&["text"]).ok_or(EXPECTED)?;
            if let Some((name, _)) = record.optional(&LABELS) {
                return Err(format!(
                    "`text` with `{name}` is classification data; name them `prompt` and `completion` to learn the labels, or remove `{name}`"
                ));
            }
            Some(Example::Text(content(text, ignored)?))
        }
    };
    let is_trained_on = train_flag(&mut record)?.unwrap_or(true);
    record.finish("", ignored);
    Ok(example.filter(|_| is_trained_on))
}

fn train_flag(record: &mut Record<'_>) -> Result<Option<bool>, String> {
    Ok(record.flag(&LABELS)?.into_iter().chain(record.flag(&WEIGHTS)?).min())
}

fn conversation(record: &mut Record<'_>, ignored: &mut Ignored) -> Result<Option<Vec<Message>>, String> {
    let mut messages = match record.optional(&CHATS) {
        Some(chat) => turns(chat, ignored)?,
        None if record.has(&PROMPTS) && record.has(&COMPLETIONS) => pair(record, ignored)?,
        None => return Ok(None),
    };
    let systems = messages.iter().take_while(|message| message.role == "system").count();
    if let Some(field) = record.optional(&["history"]) {
        messages.splice(systems..systems, history(field, ignored)?);
    }
    if let Some(field) = record.optional(&["system", "system_prompt", "system_message"]) {
        let system = Message::new("system", content(field, ignored)?);
        if systems == 0 {
            messages.insert(0, system);
        } else if messages[0] != system {
            return Err(format!(
                "`{}` differs from the system message; keep one of them",
                field.0
            ));
        }
    }
    Ok(Some(messages))
}

fn pair(record: &mut Record<'_>, ignored: &mut Ignored) -> Result<Vec<Message>, String> {
    let (prompt, completion) = record.take(&PROMPTS).zip(record.take(&COMPLETIONS)).ok_or(EXPECTED)?;
    // A prompt alone may quote a conversation as text.
    if is_chat(prompt.1) && (prompt.1.is_array() || is_chat(completion.1)) {
        let mut messages = turns(prompt, ignored)?;
        // As in TRL, only the completion is learned.
        for message in messages.iter_mut().filter(|message| message.role == "assistant") {
            message.weight = Some(0);
        }
        messages.extend(turns(completion, ignored)?);
        return Ok(messages);
    }
    let mut paragraphs = vec![content(prompt, ignored)?];
    // Alpaca puts what an instruction is about into `input`, and Dolly into `context`.
    while let Some(field) = record.take(&["input", "context"]) {
        paragraphs.push(text(field, ignored)?);
    }
    paragraphs.retain(|paragraph| !paragraph.trim().is_empty());
    Ok(vec![
        Message::new("user", paragraphs.join("\n\n")),
        Message::new("assistant", content(completion, ignored)?),
    ])
}

/// Whether this is a list of messages, or a cell with one in JSON or Python syntax.
fn is_chat(value: &Value) -> bool {
    match value.as_str() {
        Some(cell) => cell.starts_with("[{") && (cell.contains("\"role\":") || cell.contains("'role':")),
        None => value[0]["role"].is_string() || value[0]["from"].is_string(),
    }
}

/// A list, or a CSV cell with one.
fn list((name, value): Field<'_>) -> Result<Cow<'_, [Value]>, String> {
    let items = match value {
        Value::Array(items) => Some(Cow::from(items)),
        Value::String(cell) => serde_json::from_str(cell).ok().map(Cow::Owned),
        _ => None,
    };
    items.ok_or_else(|| format!("`{name}` is not a JSON list"))
}

fn history(field: Field<'_>, ignored: &mut Ignored) -> Result<Vec<Message>, String> {
    if is_chat(field.1) {
        return turns(field, ignored);
    }
    let mut messages = Vec::new();
    for pair in list(field)?.iter() {
        let pair = pair.as_array().filter(|pair| pair.len() == 2);
        let pair = pair.ok_or("`history` must hold [prompt, response] pairs or messages")?;
        for (role, value) in ["user", "assistant"].into_iter().zip(pair) {
            messages.push(Message::new(role, content(("history[]", value), ignored)?));
        }
    }
    Ok(messages)
}

fn turns(field: Field<'_>, ignored: &mut Ignored) -> Result<Vec<Message>, String> {
    let prefix = format!("{}[].", field.0);
    let numbered = |(one, number)| turn(one, &prefix, ignored).map_err(|why| format!("message {number}: {why}"));
    list(field)?.iter().zip(1..).map(numbered).collect()
}

fn turn(value: &Value, prefix: &str, ignored: &mut Ignored) -> Result<Message, String> {
    let mut record = Record::new(value)?;
    // Errors use the names of the file's own format.
    let is_share_gpt = record.has(&["from", "value"]) && !record.has(&["role", "content"]);
    let missing = |name, in_share_gpt| format!("`{}` is missing", if is_share_gpt { in_share_gpt } else { name });
    let speaker = record.take(&["role", "from"]).ok_or_else(|| missing("role", "from"))?;
    let name = key(&content(speaker, ignored)?);
    let role = match &*name {
        "system" | "developer" => "system",
        "user" | "human" => "user",
        "assistant" | "gpt" | "model" => "assistant",
        "tool" | "function" | "observation" | "ipython" => {
            return Err(format!("`{name}` holds tool results, which finetune does not support"));
        }
        _ => {
            check_supported(&name)?;
            let expected = match speaker.0 {
                "from" => "system, human or gpt",
                _ => "system, user or assistant",
            };
            return Err(format!("`{}` must be {expected}, not {}", speaker.0, quoted(&name)));
        }
    };
    let field = record
        .take(&["content", "value"])
        .ok_or_else(|| missing("content", "value"))?;
    let mut message = Message::new(role, content(field, ignored)?);
    match (role == "assistant", train_flag(&mut record)?) {
        (true, Some(false)) => message.weight = Some(0),
        (false, Some(true)) => {
            return Err(format!(
                "a {role} message has a weight or label that trains on it, but only assistant messages are learned"
            ));
        }
        _ => {}
    }
    record.finish(prefix, ignored);
    Ok(message)
}

fn content(field: Field<'_>, ignored: &mut Ignored) -> Result<String, String> {
    match text(field, ignored)? {
        text if text.trim().is_empty() => Err(format!("`{}` is empty", field.0)),
        text => Ok(text),
    }
}

/// A string, a number, or a list of text parts.
fn text((name, value): Field<'_>, ignored: &mut Ignored) -> Result<String, String> {
    match value {
        Value::String(text) => Ok(text.clone()),
        Value::Number(number) => Ok(number.to_string()),
        Value::Null => Ok(String::new()),
        Value::Array(parts) if parts.iter().all(Value::is_object) => {
            parts.iter().map(|one| part((name, one), ignored)).collect()
        }
        _ => Err(format!("`{name}` must be text")),
    }
}

fn part((name, value): Field<'_>, ignored: &mut Ignored) -> Result<String, String> {
    let kind = value["type"].as_str().unwrap_or("text");
    if !matches!(kind, "text" | "input_text" | "output_text") {
        check_supported(kind)?;
        return Err(format!(
            "`{name}` must be text, but has a part of type {}",
            quoted(kind)
        ));
    }
    let mut record = Record::new(value)?;
    record.take(&["type"]);
    if train_flag(&mut record)?.is_some() {
        return Err(format!(
            "a part of `{name}` has its own weight or label; only a whole message may have one"
        ));
    }
    let text = record.take(&["text", "value"]).and_then(|(_, text)| text.as_str());
    record.finish(&format!("{name}[]."), ignored);
    text.map(str::to_owned).ok_or_else(|| format!("`{name}` must be text"))
}
