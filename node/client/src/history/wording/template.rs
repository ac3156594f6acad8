//! Matches a whole text against a template, and copies its values into another.
//!
//! | Placeholder | Matches | Copied as |
//! |---|---|---|
//! | `{name}` | one word | it is |
//! | `{name*}` | any text | it is |
//! | `{name!}` | another stored text | its translation |
//! | `{name#}` | `2 devices` | `2 GPUs` |
//!
//! No template starts with `{name*}` or `{name!}`, so none matches inside a message that quotes a user or a workload.

/// Pairs of a stored template and its replacement. The first match wins.
pub(super) type Table = &'static [(&'static str, &'static str)];

pub(super) fn translate(tables: &[Table], text: &str) -> String {
    let mut rows = tables.iter().flat_map(|table| table.iter());
    rows.find_map(|(stored, shown)| fill(tables, shown, &capture(stored, text)?))
        .unwrap_or_else(|| text.to_owned())
}

/// Splits a template into the text before its first placeholder, that placeholder, and the rest.
pub(super) fn split(template: &str) -> Option<(&str, &str, &str)> {
    let (literal, rest) = template.split_once('{')?;
    let (placeholder, rest) = rest.split_once('}')?;
    Some((literal, placeholder, rest))
}

/// Returns each placeholder with its value, which ends at the first occurrence of the next literal.
fn capture<'a>(mut template: &'a str, mut text: &'a str) -> Option<Vec<(&'a str, &'a str)>> {
    let mut values = Vec::new();
    while let Some((literal, placeholder, rest)) = split(template) {
        text = text.strip_prefix(literal)?;
        let end = match split(rest) {
            Some((next, ..)) => text.find(next)?,
            None => text.strip_suffix(rest)?.len(),
        };
        let (value, after) = text.split_at(end);
        if value.contains(' ') && !placeholder.ends_with(['*', '!', '#']) {
            return None;
        }
        values.push((placeholder, value));
        (template, text) = (rest, after);
    }
    (template == text).then_some(values)
}

fn fill(tables: &[Table], mut template: &str, values: &[(&str, &str)]) -> Option<String> {
    let mut text = String::new();
    while let Some((literal, name, rest)) = split(template) {
        let &(placeholder, value) = values
            .iter()
            .find(|(placeholder, _)| placeholder.trim_end_matches(['*', '!', '#']) == name)?;
        text.push_str(literal);
        match placeholder.chars().next_back() {
            Some('!') => text.push_str(&translate(tables, value)),
            Some('#') => text.push_str(&gpus(value)?),
            _ => text.push_str(value),
        }
        template = rest;
    }
    text.push_str(template);
    Some(text)
}

fn gpus(devices: &str) -> Option<String> {
    match devices.split_once(' ')? {
        (count, "device") => Some(format!("{count} GPU")),
        (count, "devices") => Some(format!("{count} GPUs")),
        _ => None,
    }
}
