//! Describes an upload: its listing for `--dry-run`, its warnings, and what takes it past a limit.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::path::Path;

use holdfast_base::tree::{Entry, Kind, remote_path};
use holdfast_proto::job::{FILES_MAX, UPLOAD_BYTES_MAX};
use serde_json::json;

use super::project::SCANNED_MAX;
use super::{Upload, bytes_of};
use crate::command::error::CliError;
use crate::command::render;
use crate::command::terminal::Console;

/// Maximum warnings to print, so that a dataset made of symlinks does not fill the screen.
const WARNINGS_MAX: usize = 10;

impl Upload {
    /// Prints what would be sent.
    pub(in crate::command) fn list(&self, console: &mut Console<'_>) -> Result<(), CliError> {
        let entries = self.files.iter().map(|(_, entry)| entry);
        if console.json {
            let entries = entries.map(|entry| match &entry.kind {
                Kind::File(bytes) => json!({ "path": entry.path, "type": "file", "bytes": bytes }),
                Kind::Directory => json!({ "path": entry.path, "type": "directory" }),
                Kind::Link(target) => {
                    json!({ "path": entry.path, "type": "symlink", "target": target.to_string_lossy() })
                }
            });
            let entries: Vec<_> = entries.collect();
            return console
                .print_json(&json!({ "entries": entries, "bytes": self.bytes(), "warnings": self.warnings }));
        }
        let lines = entries.map(|entry| {
            let (size, suffix) = match &entry.kind {
                Kind::File(bytes) => (render::size(*bytes), String::new()),
                Kind::Directory => (String::new(), "/".to_owned()),
                Kind::Link(target) => (String::new(), format!(" -> {}", remote_path(target).display())),
            };
            render::plain(&format!("{size:>10}  {}{suffix}", remote_path(&entry.path).display())) + "\n"
        });
        console.print(&lines.collect::<String>())?;
        for warning in &self.warnings {
            console.note(&format!("warning: {warning}"));
        }
        console.note(&format!(
            "Would upload {} ({})",
            self.file_count(),
            render::size(self.bytes())
        ));
        Ok(())
    }

    /// Prints the warnings to stderr, even with `--json`: the workload is about to be paid for.
    pub(in crate::command) fn warn(&self, console: &mut Console<'_>) {
        let more = self.warnings.len().saturating_sub(WARNINGS_MAX);
        let more = (more > 0).then(|| format!("and {more} more; `holdfast run --dry-run` lists them"));
        for warning in self.warnings.iter().take(WARNINGS_MAX).chain(&more) {
            let _ = writeln!(console.err, "warning: {}", render::plain(warning));
        }
    }

    pub(super) fn file_count(&self) -> String {
        match self
            .files
            .iter()
            .filter(|(_, entry)| entry.kind != Kind::Directory)
            .count()
        {
            1 => "1 file".to_owned(),
            count => format!("{count} files"),
        }
    }

    pub(super) fn within_limits(self, advice: &str) -> Result<Self, CliError> {
        let problem = match self.files.iter().max_by_key(|(_, entry)| bytes_of(entry)) {
            _ if self.files.len() > FILES_MAX => {
                let bound = if self.files.len() < SCANNED_MAX {
                    ""
                } else {
                    "at least "
                };
                let directories = self.heaviest(|_| 1, |count| format!("{bound}{count}"));
                format!("has more than {FILES_MAX} files ({directories})")
            }
            Some((largest, _)) if self.bytes() > UPLOAD_BYTES_MAX => {
                let (bytes, limit) = (render::size(self.bytes()), render::size(UPLOAD_BYTES_MAX));
                let directories = (self.files.len() > 1).then(|| self.heaviest(bytes_of, render::size) + "; ");
                let (directories, largest) = (directories.unwrap_or_default(), largest.display());
                format!("is {bytes}, and the limit is {limit} ({directories}largest file: {largest})")
            }
            _ => return Ok(self),
        };
        Err(CliError::Usage(format!(
            "the upload {}; {advice}",
            render::plain(&problem)
        )))
    }

    /// Names the three heaviest top-level directories, each narrowed to a subdirectory that has 90 % of its weight.
    fn heaviest(&self, weight: fn(&Entry) -> u64, unit: impl Fn(u64) -> String) -> String {
        let mut totals = BTreeMap::<&str, u64>::new();
        for (_, entry) in &self.files {
            let path = entry.path.to_str().unwrap_or_default();
            let parents = path.match_indices('/').map(|(end, _)| &path[..end]);
            for directory in parents.chain((!path.contains('/')).then_some(".")) {
                *totals.entry(directory).or_default() += weight(entry);
            }
        }
        let mut tops: Vec<_> = totals.iter().filter(|(path, _)| !path.contains('/')).collect();
        tops.sort_by_key(|(_, total)| Reverse(**total));
        // Omit directories with at most 5 % of the heaviest one's weight.
        let significant = tops.iter().take(3).filter(|(_, total)| **total > tops[0].1 / 20);
        let named = significant.filter_map(|&(top, total)| {
            let (path, part) = totals
                .iter()
                .rfind(|(path, part)| **part >= total - total / 10 && Path::new(path).starts_with(top))?;
            Some(format!("{} in {path}/", unit(*part)))
        });
        named.collect::<Vec<_>>().join(", ")
    }
}
