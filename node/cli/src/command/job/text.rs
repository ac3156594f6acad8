//! Reads user-written text files: decodes them, converts TOML values, and parses `--env-file`.

use std::io::Read;
use std::path::Path;

use holdfast_base::document;
pub(in crate::command) use holdfast_base::text::decode_strictly as decode;
use holdfast_proto::setting::is_variable_name;
use toml::de::DeValue as Value;

use crate::command::error::CliError;

/// Far more than a lease's arguments and variables may take.
const BYTES_MAX: u64 = 1 << 20;

/// Reads a file in UTF-8, or in the UTF-16 that PowerShell writes, with `\n` as its line ends.
pub(in crate::command) fn read(file: &Path) -> Result<String, CliError> {
    let mut bytes = Vec::new();
    let read = std::fs::File::open(file).and_then(|opened| opened.take(BYTES_MAX + 1).read_to_end(&mut bytes));
    let invalid = |why: &str| CliError::Usage(format!("{}: {why}", file.display()));
    if read.map_err(CliError::at(file))? as u64 > BYTES_MAX {
        return Err(invalid("larger than 1 MiB"));
    }
    document::decode(&bytes).map_err(|error| invalid(&error.to_string()))
}

/// Returns a TOML value as it would be typed on the command line.
pub(in crate::command) fn scalar(value: &Value<'_>) -> Result<String, String> {
    match value {
        Value::String(text) => Ok(text.to_string()),
        Value::Integer(number) => Ok(number.to_string()),
        // As written, so that a version such as 3.10 keeps its zero.
        Value::Float(number) => Ok(number.as_str().to_owned()),
        Value::Boolean(switch) => Ok(switch.to_string()),
        Value::Datetime(time) => Ok(time.to_string()),
        Value::Array(_) | Value::Table(_) => Err("expected a single value".to_owned()),
    }
}

/// Parses `NAME=VALUE` lines in Docker or dotenv format. Nothing is expanded, and errors never include a value.
pub(super) fn variables(text: &str, shell: &dyn Fn(&str) -> Option<String>) -> Result<Vec<(String, String)>, String> {
    let (mut found, mut rest) = (Vec::new(), text.trim_start());
    while !rest.is_empty() {
        let at = format!("line {}", text[..text.len() - rest.len()].matches('\n').count() + 1);
        let line = rest.lines().next().unwrap_or_default();
        let (before, after) = line
            .split_once('=')
            .map_or((line, None), |(before, _)| (before, Some(&rest[before.len() + 1..])));
        let name = before.strip_prefix("export ").unwrap_or(before).trim();
        rest = &rest[line.len()..];
        if !line.starts_with('#') {
            if !is_variable_name(name) {
                return Err(format!("{at}: expected NAME=VALUE"));
            }
            let value = match after {
                Some(after) => value(after, &mut rest)
                    .ok_or_else(|| format!("{at}: the quotes of {name} must enclose its whole value"))?,
                None => shell(name)
                    .ok_or_else(|| format!("{at}: expected NAME=VALUE, or a variable that is set in this shell"))?,
            };
            found.push((name.to_owned(), value));
        }
        rest = rest.trim_start();
    }
    Ok(found)
}

/// Parses the value at the start of `text`. A quoted one may span lines, and then moves `rest` past them.
fn value<'a>(text: &'a str, rest: &mut &'a str) -> Option<String> {
    let trimmed = text.trim_start_matches([' ', '\t']);
    let Some(quote) = trimmed.chars().next().filter(|first| ['"', '\''].contains(first)) else {
        let line = text.lines().next().unwrap_or_default();
        let comment = [" #", "\t#"].iter().filter_map(|start| line.find(start)).min();
        return Some(line[..comment.unwrap_or(line.len())].trim().to_owned());
    };
    let (mut value, mut chars) = (String::new(), trimmed[1..].chars());
    loop {
        match chars.next()? {
            character if character == quote => break,
            '\\' if quote == '"' && chars.as_str().starts_with(['"', '\\', 'n']) => {
                value.push(
                    chars
                        .next()
                        .map(|escaped| if escaped == 'n' { '\n' } else { escaped })?,
                );
            }
            character => value.push(character),
        }
    }
    let tail = chars.as_str().lines().next().unwrap_or_default();
    *rest = &chars.as_str()[tail.len()..];
    (tail.trim().is_empty() || tail.trim().starts_with('#')).then_some(value)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_env_file_keeps_its_values_as_written() {
        let text = "# a=1\n\nexport A = plain text  # note\nB='$HOME \\n #'\nC=\"two\nlines\\n\\\"\" # note\nD=\nE=a#b=c\nINHERITED\n";
        let shell = |name: &str| (name == "INHERITED").then(|| "yes".to_owned());
        let expected = [
            ("A", "plain text"),
            ("B", "$HOME \\n #"),
            ("C", "two\nlines\n\""),
            ("D", ""),
            ("E", "a#b=c"),
            ("INHERITED", "yes"),
        ];
        assert_eq!(
            variables(text, &shell).unwrap(),
            expected.map(|(name, value)| (name.to_owned(), value.to_owned()))
        );
        for (text, line) in [
            ("A=1\nB='hunter2", 2),
            ("\n\nhunter2", 3),
            ("A='x' hunter2", 1),
            ("A hunter2=1", 1),
        ] {
            let error = variables(text, &shell).unwrap_err();
            assert!(
                error.starts_with(&format!("line {line}:")) && !error.contains("hunter2"),
                "{error}"
            );
        }
    }

    #[test]
    fn files_saved_on_windows_read_the_same() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let utf16: Vec<u8> = "\u{feff}A=é\r\n".encode_utf16().flat_map(u16::to_le_bytes).collect();
        for bytes in [&utf16, "\u{feff}A=é\r\n".as_bytes()] {
            std::fs::write(&file, bytes).unwrap();
            assert_eq!(read(file.path()).unwrap(), "A=é\n");
        }
    }
}
