//! The fields of a row, a message or a content part. Each is taken, rejected or reported as ignored.

use std::collections::BTreeSet;

use serde_json::Value;

/// Unsupported kinds of data, each with the field names, roles and part types that indicate it.
const UNSUPPORTED: [(&str, &str); 13] = [
    (
        "preference pairs",
        "chosen rejected chosen_messages rejected_messages chosen_response rejected_response preferred_output non_preferred_output",
    ),
    ("tool definitions", "tools functions"),
    ("tool calls", "tool_calls tool_call function_call tool_use"),
    ("tool results", "tool_call_id tool_result tool_response"),
    ("images", "image images image_url image_urls image_path input_image"),
    ("audio", "audio audios audio_url audio_path input_audio"),
    ("video", "video videos video_url video_path"),
    ("separate reasoning", "reasoning reasoning_content thinking"),
    ("a separate refusal", "refusal"),
    ("token IDs", "input_ids"),
    (
        "labels for tokens, spans or steps",
        "labels segments train_detail training_detail loss_mask completion_mask assistant_masks",
    ),
    ("several candidate answers", "choices completions responses"),
    ("chat template arguments", "chat_template_kwargs documents"),
];

/// A field's normalized name, and its value.
pub(super) type Field<'a> = (&'static str, &'a Value);
/// The names of the fields that have a value and no effect.
pub(super) type Ignored = BTreeSet<String>;

/// The fields that have not been taken yet.
pub(super) struct Record<'a>(Vec<(String, &'a Value)>);

impl<'a> Record<'a> {
    /// Rejects unsupported fields first, because they explain why others are missing.
    pub(super) fn new(value: &'a Value) -> Result<Self, String> {
        let object = value.as_object().ok_or("expected a JSON object")?;
        let fields: Vec<_> = object.iter().map(|(name, value)| (key(name), value)).collect();
        for (name, _) in fields.iter().filter(|(_, value)| !is_blank(value)) {
            check_supported(name).map_err(|why| format!("{why}; to train without the field, rename or remove it"))?;
        }
        Ok(Self(fields))
    }

    pub(super) fn has(&self, names: &[&str]) -> bool {
        self.0.iter().any(|(name, _)| names.contains(&&**name))
    }

    /// Takes the first of `names` that is present, even if blank.
    pub(super) fn take(&mut self, names: &[&'static str]) -> Option<Field<'a>> {
        names.iter().find_map(|name| {
            let at = self.0.iter().position(|(known, _)| known == name)?;
            Some((*name, self.0.remove(at).1))
        })
    }

    /// Takes the first of `names` that has a value.
    pub(super) fn optional(&mut self, names: &[&'static str]) -> Option<Field<'a>> {
        std::iter::from_fn(|| self.take(names)).find(|(_, value)| !is_blank(value))
    }

    /// Takes all of `names` as Booleans, and returns their conjunction.
    pub(super) fn flag(&mut self, names: &[&'static str]) -> Result<Option<bool>, String> {
        let mut all = None;
        while let Some((name, value)) = self.optional(names) {
            let word = value
                .as_str()
                .map_or_else(|| value.to_string(), |word| word.trim().to_lowercase());
            let is_set = match (&*word, word.replace(',', ".").parse::<f64>()) {
                ("true" | "yes", _) | (_, Ok(1.0)) => true,
                ("false" | "no", _) | (_, Ok(0.0)) => false,
                _ => {
                    return Err(format!(
                        "`{name}` is {}, but must be true, false, 1 or 0: classes, scores and other weights are not supported; \
                         to train without the field, rename or remove it",
                        quoted(&word)
                    ));
                }
            };
            all = Some(is_set && all.unwrap_or(true));
        }
        Ok(all)
    }

    /// Reports the remaining fields, with `prefix` before their names.
    pub(super) fn finish(self, prefix: &str, ignored: &mut Ignored) {
        let rest = self.0.into_iter().filter(|(_, value)| !is_blank(value));
        ignored.extend(rest.map(|(name, _)| format!("{prefix}{name}")));
    }
}

/// Normalizes a name: `System Prompt` is `system_prompt`.
pub(super) fn key(name: &str) -> String {
    name.trim()
        .trim_matches(['"', '\u{feff}'])
        .to_lowercase()
        .replace([' ', '-'], "_")
}

/// Text from the file, short and safe to print.
pub(super) fn quoted(text: &str) -> String {
    format!("`{:.60}`", text.replace(char::is_control, " "))
}

pub(super) fn check_supported(name: &str) -> Result<(), String> {
    match UNSUPPORTED
        .iter()
        .find(|(_, names)| names.contains(name) && names.split(' ').any(|known| known == name))
    {
        Some((what, _)) => Err(format!("`{name}` holds {what}, which finetune does not support")),
        None => Ok(()),
    }
}

/// Whether a value is empty. Exports give every row every column, and fill the unused ones with such values.
fn is_blank(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::String(text) => matches!(text.trim(), "" | "[]" | "{}"),
        Value::Array(items) => items.is_empty(),
        Value::Object(fields) => fields.is_empty(),
        _ => false,
    }
}
