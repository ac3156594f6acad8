//! Reads a repository's index and ignore settings, through `git` where it is installed.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

/// Runs Git in `top`, which is the root of a working tree, or a directory outside any repository.
pub(super) struct Git<'a> {
    pub(super) top: &'a Path,
    pub(super) env: &'a dyn Fn(&str) -> Option<String>,
}

/// An entry of the index.
pub(super) struct IndexEntry {
    pub(super) path: PathBuf,
    pub(super) is_submodule: bool,
    pub(super) is_sparse: bool,
    /// Marked skip-worktree or assume-unchanged, so Git does not show its local changes.
    pub(super) hides_changes: bool,
}

impl Git<'_> {
    fn run(&self, arguments: &[&str]) -> Result<Vec<u8>, String> {
        let mut git = Command::new("git");
        // Reading the index would otherwise start a program that the repository configures.
        git.args(["-c", "core.fsmonitor="])
            .args(arguments)
            .current_dir(self.top);
        git.env("GIT_CEILING_DIRECTORIES", self.top.parent().unwrap_or(self.top));
        // A hook sets these for its own repository.
        for name in ["GIT_DIR", "GIT_WORK_TREE", "GIT_INDEX_FILE", "GIT_COMMON_DIR"] {
            git.env_remove(name);
        }
        let output = git.output().map_err(|error| format!("cannot run git: {error}"))?;
        if output.status.success() {
            return Ok(output.stdout);
        }
        let error = String::from_utf8_lossy(&output.stderr);
        Err(error.split_whitespace().collect::<Vec<_>>().join(" "))
    }

    pub(super) fn index(&self) -> Result<Vec<IndexEntry>, String> {
        let listing = self.run(&["ls-files", "-z", "-v", "--stage"])?;
        // Each record is `TAG MODE OBJECT STAGE\tPATH`. Assume-unchanged makes the tag lowercase.
        let parse = |record: &[u8]| {
            let path = record.splitn(2, |byte| *byte == b'\t').nth(1)?;
            Some(IndexEntry {
                path: self.top.join(path_of(path)),
                is_submodule: record.get(2..)?.starts_with(b"160000"),
                is_sparse: matches!(record.first()?, b'S' | b's'),
                hides_changes: matches!(record.first()?, b'S' | b'a'..=b'z'),
            })
        };
        Ok(listing.split(|byte| *byte == 0).filter_map(parse).collect())
    }

    /// Lists the files that have LF in the index, and CRLF in the working tree only because of this machine's settings.
    pub(super) fn converted_to_crlf(&self) -> Vec<PathBuf> {
        // The index is read first, and has warned if Git cannot run.
        let listing = self.run(&["ls-files", "-z", "--eol"]).unwrap_or_default();
        // Each record is `i/INDEX w/WORKING attr/ATTRIBUTES\tPATH`.
        let parse = |record: &[u8]| {
            let (info, path) = str::from_utf8(record).ok()?.split_once('\t')?;
            let is_converted = info.split_whitespace().take(2).eq(["i/lf", "w/crlf"])
                && !info.contains("eol=crlf")
                && !info.contains("-text");
            is_converted.then(|| self.top.join(path))
        };
        listing.split(|byte| *byte == 0).filter_map(parse).collect()
    }

    pub(super) fn ignores_case(&self) -> bool {
        self.run(&["config", "--bool", "core.ignoreCase"])
            .is_ok_and(|value| value == b"true\n")
    }

    /// The ignore files outside the working tree, lowest precedence first.
    pub(super) fn exclude_files(&self) -> impl Iterator<Item = PathBuf> + use<> {
        // In a submodule or a linked worktree, `.git` is a file that points to the real directory.
        let follow = |base: &Path, file: &str, prefix: &str| {
            let text = fs::read_to_string(base.join(file)).ok()?;
            Some(base.join(text.strip_prefix(prefix)?.trim_end_matches(['\r', '\n'])))
        };
        let git_dir = follow(self.top, ".git", "gitdir: ").unwrap_or_else(|| self.top.join(".git"));
        let common = follow(&git_dir, "commondir", "").unwrap_or(git_dir);
        self.global_excludes(&common)
            .into_iter()
            .chain([common.join("info/exclude")])
    }

    fn global_excludes(&self, common: &Path) -> Option<PathBuf> {
        let variable = |name: &str| (self.env)(name).filter(|value| !value.is_empty()).map(PathBuf::from);
        let home = variable("HOME").unwrap_or_default();
        let xdg = variable("XDG_CONFIG_HOME").unwrap_or_else(|| home.join(".config"));
        if let Ok(value) = self.run(&["config", "--path", "core.excludesFile"]) {
            return Some(self.top.join(path_of(value.strip_suffix(b"\n")?)));
        }
        // Without Git, the setting must still keep private files out.
        let configs = [common.join("config"), home.join(".gitconfig"), xdg.join("git/config")];
        let configured = configs.iter().find_map(|config| excludes_setting(config));
        Some(match configured.filter(|_| self.run(&["config", "--list"]).is_err()) {
            Some(value) => value
                .strip_prefix("~/")
                .map_or_else(|| self.top.join(&value), |rest| home.join(rest)),
            None => xdg.join("git/ignore"),
        })
    }
}

/// Git prints a path's own bytes on Unix, and UTF-8 on Windows.
fn path_of(printed: &[u8]) -> PathBuf {
    cfg_select! {
        unix => holdfast_base::tree::local_path(printed),
        _ => String::from_utf8_lossy(printed).as_ref().into(),
    }
}

fn excludes_setting(config: &Path) -> Option<String> {
    let bytes = fs::read(config).ok()?;
    String::from_utf8_lossy(&bytes).lines().rev().find_map(|line| {
        let (key, value) = line.split(['#', ';']).next()?.split_once('=')?;
        key.trim()
            .eq_ignore_ascii_case("excludesfile")
            .then(|| value.trim().replace('"', ""))
    })
}
