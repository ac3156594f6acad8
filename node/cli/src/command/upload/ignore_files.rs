//! Parses ignore files and matches paths against them.

use std::path::Path;
use std::rc::Rc;

use holdfast_base::text;
use ignore::gitignore::{Gitignore, GitignoreBuilder};

use super::IGNORE_FILE;
use crate::command::error::CliError;

/// Git has POSIX character classes, and the `ignore` crate does not.
const CLASSES: [(&str, &str); 12] = [
    ("[:alnum:]", "0-9A-Za-z"),
    ("[:alpha:]", "A-Za-z"),
    ("[:blank:]", " \t"),
    ("[:cntrl:]", "\x01-\x1f\x7f"),
    ("[:digit:]", "0-9"),
    ("[:graph:]", "\"-~!"),
    ("[:lower:]", "a-z"),
    ("[:print:]", " -~"),
    ("[:punct:]", ":-@!-.[-`{-~"),
    ("[:space:]", " \t-\r"),
    ("[:upper:]", "A-Z"),
    ("[:xdigit:]", "0-9A-Fa-f"),
];

/// A stack of ignore files, in which the last match wins.
#[derive(Clone, Default)]
pub(super) struct Patterns {
    files: Vec<Rc<Gitignore>>,
    pub(super) ignores_case: bool,
}

impl Patterns {
    /// Whether `path` is excluded, or `None` if no pattern matches.
    pub(super) fn excludes(&self, path: &Path, is_directory: bool) -> Option<bool> {
        let mut matches = self.files.iter().rev().map(|file| file.matched(path, is_directory));
        matches.find(|found| !found.is_none()).map(|found| found.is_ignore())
    }

    /// Adds `file`, if it exists, relative to `base`. Omits patterns that match everything in the directory `exempt`.
    pub(super) fn add(&mut self, base: &Path, file: &Path, exempt: Option<&Path>) -> Result<(), CliError> {
        if !file.is_file() {
            return Ok(());
        }
        let bytes = std::fs::read(file).map_err(CliError::at(file))?;
        // Fail on an invalid pattern: skipping it would upload files that the user meant to exclude.
        let invalid = |error: ignore::Error| CliError::Usage(format!("{}: {error}", file.display()));
        let mut builder = GitignoreBuilder::new(base);
        builder.case_insensitive(self.ignores_case).map_err(invalid)?;
        for line in lines(text::decode(&bytes).trim_start_matches('\u{feff}')) {
            if exempt.is_some_and(|directory| matches_everything(base, line, directory)) {
                continue;
            }
            let line = CLASSES
                .iter()
                .fold(line.to_owned(), |line, (name, range)| line.replace(name, range));
            let added = builder.add_line(None, &line).map(drop);
            // To Git, braces are literal, and a trailing backslash matches nothing.
            if line.contains(['{', '}']) {
                let _ = builder.add_line(None, &line.replace('{', "\\{").replace('}', "\\}"));
            }
            if file.ends_with(IGNORE_FILE) || !line.contains(['{', '}', '\\']) {
                added.map_err(invalid)?;
            }
        }
        self.files.push(Rc::new(builder.build().map_err(invalid)?));
        Ok(())
    }
}

/// Splits at LF, CRLF and CR, except for the CR in the usual patterns for macOS's `Icon\r` files.
fn lines(text: &str) -> impl Iterator<Item = &str> {
    text.lines().flat_map(|line| {
        let is_whole = line == "Icon\r" || line.contains("\r]");
        line.split(move |c| c == '\r' && !is_whole)
    })
}

fn matches_everything(base: &Path, line: &str, directory: &Path) -> bool {
    let pattern = GitignoreBuilder::new(base)
        .add_line(None, line)
        .and_then(|builder| builder.build());
    // Only a wildcard matches this name.
    pattern.is_ok_and(|pattern| pattern.matched(directory.join("\0\0"), true).is_ignore())
}
