//! Selects a project's files: what Git tracks or does not ignore, overridden by `.holdfastignore`.

use std::collections::HashSet;
use std::fs::DirEntry;
use std::io;
use std::path::{Path, PathBuf};

use holdfast_proto::job::FILES_MAX;

use super::git::Git;
use super::ignore_files::Patterns;
use super::{IGNORE_FILE, Upload, describe};
use crate::command::error::CliError;

/// Maximum files to scan. Exceeds the upload limit enough to identify the largest directories, without walking a whole
/// dataset.
pub(super) const SCANNED_MAX: usize = 2 * FILES_MAX;

/// The rules in force in one directory.
#[derive(Clone, Default)]
struct Rules {
    git: Patterns,
    /// From `.holdfastignore` files, which take precedence.
    holdfast: Patterns,
    has_index: bool,
    /// Git ignores the directory, which is visited only for its tracked files.
    is_ignored: bool,
}

struct Walk<'a> {
    root: &'a Path,
    env: &'a dyn Fn(&str) -> Option<String>,
    /// Tracked paths, and the directories above them.
    tracked: HashSet<PathBuf>,
    submodules: HashSet<PathBuf>,
    /// Tracked files whose local changes Git hides. These are often secrets, so ignore patterns apply to them.
    hidden: HashSet<PathBuf>,
    /// The files in `hidden` that are excluded from the upload.
    withheld: Vec<PathBuf>,
    upload: Upload,
}

/// Lists `root`, parents first, without following symlinks.
pub(super) fn scan(root: &Path, env: &dyn Fn(&str) -> Option<String>) -> Result<Upload, CliError> {
    let mut walk = Walk {
        root,
        env,
        tracked: HashSet::new(),
        submodules: HashSet::new(),
        hidden: HashSet::new(),
        withheld: Vec::new(),
        upload: Upload::default(),
    };
    let rules = walk.root_rules()?;
    walk.visit(root, rules)?;
    if let Some(first) = walk.withheld.first() {
        walk.upload.warnings.push(format!(
            "ignored files marked skip-worktree or assume-unchanged, such as {}, are not uploaded",
            first.display()
        ));
    }
    Ok(walk.upload)
}

fn is_repository(directory: &Path) -> bool {
    directory.join(".git").exists()
}

impl Walk<'_> {
    fn root_rules(&mut self) -> Result<Rules, CliError> {
        let root = self.root;
        let repository = root.ancestors().find(|ancestor| is_repository(ancestor));
        let has_index = repository.is_some_and(|top| self.read_index(top));
        let mut rules = Rules {
            has_index,
            ..Rules::default()
        };
        // Outside a repository, the directories above do not count.
        let parents: Vec<_> = root.ancestors().skip(1).filter(|_| repository.is_some()).collect();
        for parent in parents.into_iter().rev() {
            rules.holdfast.add(parent, &parent.join(IGNORE_FILE), None)?;
        }
        let top = repository.unwrap_or(root);
        if self.inherit(&mut rules.git, top, root, None)? {
            self.upload.warnings.push(format!(
                "the repository at {} ignores this directory, which is uploaded nevertheless",
                top.display()
            ));
            // An unrelated repository, such as one for dotfiles that ignores `*`, must not empty the project.
            if has_index && !self.tracked.contains(root) {
                rules.git = Patterns::default();
                self.inherit(&mut rules.git, top, root, Some(root))?;
            }
        }
        Ok(rules)
    }

    /// Adds the patterns that `directory` inherits in the working tree at `top`, and returns whether they ignore it.
    fn inherit(
        &self,
        patterns: &mut Patterns,
        top: &Path,
        directory: &Path,
        exempt: Option<&Path>,
    ) -> Result<bool, CliError> {
        let git = Git { top, env: self.env };
        patterns.ignores_case = git.ignores_case();
        for file in git.exclude_files() {
            patterns.add(top, &file, exempt)?;
        }
        let (mut path, mut is_ignored) = (top.to_owned(), false);
        for name in directory.iter().skip(top.iter().count()) {
            patterns.add(&path, &path.join(".gitignore"), exempt)?;
            path.push(name);
            is_ignored |= patterns.excludes(&path, true) == Some(true);
        }
        Ok(is_ignored)
    }

    /// Records what the repository at `top` tracks, and returns whether Git could read it.
    fn read_index(&mut self, top: &Path) -> bool {
        let git = Git { top, env: self.env };
        let index = match git.index() {
            Ok(index) => index,
            Err(cause) => {
                self.upload.warnings.push(format!(
                    "committed files in {} that match an ignore pattern are not uploaded: {cause}",
                    top.display()
                ));
                return false;
            }
        };
        let mut absent = None;
        for entry in index.iter().filter(|entry| entry.path.starts_with(self.root)) {
            for path in entry.path.ancestors() {
                if !self.tracked.insert(path.to_owned()) {
                    break;
                }
            }
            if entry.is_submodule {
                self.submodules.insert(entry.path.clone());
            }
            if entry.hides_changes {
                self.hidden.insert(entry.path.clone());
            }
            if entry.is_sparse && absent.is_none() && entry.path.symlink_metadata().is_err() {
                absent = Some(self.relative(&entry.path).display());
            }
        }
        let warning = absent.map(|path| format!("files outside the sparse checkout, such as {path}, are not uploaded"));
        self.upload.warnings.extend(warning);
        true
    }

    fn relative<'a>(&self, local: &'a Path) -> &'a Path {
        local.strip_prefix(self.root).unwrap_or(local)
    }

    fn visit(&mut self, directory: &Path, mut rules: Rules) -> Result<(), CliError> {
        if directory != self.root && is_repository(directory) {
            // If either repository is missing or unreadable, the outer patterns may be all that keeps a private file out.
            if self.read_index(directory) && rules.has_index {
                (rules.git, rules.is_ignored) = (Patterns::default(), false);
            }
            self.inherit(&mut rules.git, directory, directory, None)?;
        }
        rules.git.add(directory, &directory.join(".gitignore"), None)?;
        rules.holdfast.add(directory, &directory.join(IGNORE_FILE), None)?;
        let children: io::Result<Vec<_>> = directory.read_dir().and_then(Iterator::collect);
        let mut children = children.map_err(CliError::at(directory))?;
        if children.is_empty() && self.submodules.contains(directory) {
            let name = self.relative(directory).display();
            self.upload.warnings.push(format!(
                "submodule {name} is empty; run `git submodule update --init --recursive`"
            ));
        }
        children.retain(|child| child.file_name() != ".git");
        children.sort_by_cached_key(DirEntry::file_name);
        for child in &children {
            if self.upload.files.len() >= SCANNED_MAX {
                break;
            }
            let local = child.path();
            let is_directory = child.file_type().map_err(CliError::at(&local))?.is_dir();
            let by_holdfast = rules.holdfast.excludes(&local, is_directory);
            let is_ignored =
                rules.is_ignored || by_holdfast.or_else(|| rules.git.excludes(&local, is_directory)) == Some(true);
            if by_holdfast == Some(true) || (is_ignored && !self.tracked.contains(&local)) {
                continue;
            }
            let path = self.relative(&local).to_owned();
            if is_ignored && by_holdfast.is_none() && self.hidden.contains(&local) {
                self.withheld.push(path);
                continue;
            }
            let described = child.metadata().and_then(|metadata| describe(&local, path, &metadata));
            self.upload.files.extend(described.map_err(CliError::at(&local))?);
            if is_directory {
                self.visit(
                    &local,
                    Rules {
                        is_ignored,
                        ..rules.clone()
                    },
                )?;
            }
        }
        if self.upload.is_empty() && !children.is_empty() {
            self.upload
                .warnings
                .push("every file in this directory is ignored, so nothing is uploaded".to_owned());
        }
        Ok(())
    }
}
