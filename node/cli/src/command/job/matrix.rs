//! The notation of `--matrix`: `NAME=VALUE,VALUE`. Values are text, and are never read as numbers.

use holdfast_proto::array::MatrixAxis;

const UNBALANCED: &str = "a bracket is not closed; put that value in double quotes";

pub(super) fn parse(text: &str) -> Result<MatrixAxis, String> {
    let (name, list) = text
        .split_once('=')
        .ok_or("expected NAME=VALUES, such as LR=1e-3,3e-4")?;
    let (mut values, mut rest) = (Vec::new(), list.trim());
    loop {
        let (value, after) = match rest.chars().next() {
            Some(quote @ ('"' | '\'')) => quoted(&rest[1..], quote)?,
            _ => bare(rest)?,
        };
        values.push(value);
        match after.trim_start().strip_prefix(',') {
            Some(next) => rest = next.trim_start(),
            None if after.is_empty() => break,
            None => return Err("quotes must enclose a whole value".to_owned()),
        }
    }
    if values.len() == 1 && rest.starts_with(['[', '{', '(']) && rest.contains(',') {
        return Err("omit the brackets for several values, or add double quotes for one".to_owned());
    }
    Ok(MatrixAxis::new(name.trim().to_owned(), values))
}

/// Writes a value so that it is parsed unchanged.
pub(in crate::command) fn quote(value: &str) -> String {
    format!("\"{}\"", value.replace('"', "\"\""))
}

/// Splits after the closing quote. As in CSV, a doubled quote stands for itself.
fn quoted(mut text: &str, quote: char) -> Result<(String, &str), &'static str> {
    let mut value = String::new();
    loop {
        let (part, after) = text.split_once(quote).ok_or("a quote is not closed")?;
        value += part;
        let Some(more) = after.strip_prefix(quote) else {
            return Ok((value, after));
        };
        value.push(quote);
        text = more;
    }
}

/// Splits before the first comma that is neither in brackets nor after a backslash.
fn bare(text: &str) -> Result<(String, &str), &'static str> {
    let mut depth = 0_usize;
    let end = text.char_indices().find(|&(at, letter)| {
        match letter {
            '[' | '{' | '(' => depth += 1,
            ']' | '}' | ')' => depth = depth.saturating_sub(1),
            _ => {}
        }
        letter == ',' && depth == 0 && !text[..at].ends_with('\\')
    });
    let (value, after) = text.split_at(end.map_or(text.len(), |(at, _)| at));
    match value.trim() {
        _ if depth > 0 => Err(UNBALANCED),
        "" => Err("a value is missing; write an empty one as \"\""),
        value => Ok((value.replace("\\,", ","), after)),
    }
}
