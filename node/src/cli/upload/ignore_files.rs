//! Ignore files with CR line ends, which the `ignore` crate reads as one long pattern.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use holdfast_base::text;
use ignore::gitignore::{Gitignore, GitignoreBuilder};

/// The patterns of such files, by directory.
#[derive(Default)]
pub(super) struct CrIgnores {
    by_directory: BTreeMap<PathBuf, Gitignore>,
    /// The first invalid pattern.
    pub(super) error: Option<String>,
}

impl CrIgnores {
    /// Whether they exclude `path`. Directories above `top` have no say, and the deepest match wins.
    pub(super) fn excludes(&mut self, top: &Path, path: &Path, is_directory: bool) -> bool {
        for directory in path.ancestors().skip(1).take_while(|above| above.starts_with(top)) {
            if !self.by_directory.contains_key(directory) {
                let patterns = read(directory).unwrap_or_else(|error| {
                    self.error
                        .get_or_insert(format!("an ignore file in {}: {error}", directory.display()));
                    Gitignore::empty()
                });
                self.by_directory.insert(directory.to_owned(), patterns);
            }
            let found = self.by_directory[directory].matched(path, is_directory);
            if !found.is_none() {
                return found.is_ignore();
            }
        }
        false
    }
}

fn read(directory: &Path) -> Result<Gitignore, ignore::Error> {
    // The walk itself reports a file that cannot be read.
    let files = [".gitignore", super::IGNORE_FILE].map(|name| directory.join(name));
    let files = files.map(|file| {
        file.is_file()
            .then(|| std::fs::read(file).ok())
            .flatten()
            .unwrap_or_default()
    });
    let texts = files.map(|bytes| text::decode(text::without_bom(&bytes)).replace("\r\n", "\n"));
    let mut patterns = GitignoreBuilder::new(directory);
    // Both, so that a `!` in the second still overrides the first.
    if texts.iter().any(|text| text.contains('\r')) {
        for line in texts.iter().flat_map(|text| text.split(['\r', '\n'])) {
            patterns.add_line(None, line)?;
        }
    }
    patterns.build()
}
