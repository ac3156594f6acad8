//! Finds the commit of a source tree.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

/// Git's shortest abbreviation.
const DIGITS_MIN: usize = 7;
/// Fixed, because Git's own choice depends on the size of the clone.
const DIGITS_SHOWN: usize = 9;
/// `git archive` writes the commit into this file.
pub(crate) const ARCHIVED: &str = "node/commit/archived.txt";

#[derive(Default)]
pub(crate) struct Source {
    pub(crate) commit: Option<String>,
    /// At least one of these changes or disappears whenever the commit changes.
    pub(crate) files: Vec<PathBuf>,
}

#[derive(Debug)]
pub(crate) struct NotAHash;

/// Returns `given` unless it is empty, and otherwise the commit of the workspace at `root`.
pub(crate) fn find(root: &Path, given: &str) -> Result<Source, NotAHash> {
    if !given.is_empty() {
        return Ok(Source {
            commit: Some(abbreviate(given).ok_or(NotAHash)?),
            files: Vec::new(),
        });
    }
    // Git would otherwise search upwards, and find any repository in which an archive was unpacked.
    let found = match root.join(".git").exists() {
        true => checkout(root),
        false => archive(root),
    };
    Ok(found.unwrap_or_default())
}

fn abbreviate(hash: &str) -> Option<String> {
    let hash = hash.trim().to_ascii_lowercase();
    let is_hash = hash.len() >= DIGITS_MIN && hash.bytes().all(|digit| digit.is_ascii_hexdigit());
    is_hash.then(|| hash.chars().take(DIGITS_SHOWN).collect())
}

fn archive(root: &Path) -> Option<Source> {
    let file = root.join(ARCHIVED);
    Some(Source {
        commit: abbreviate(&fs::read_to_string(&file).ok()?),
        files: vec![file],
    })
}

fn checkout(root: &Path) -> Option<Source> {
    let existing = |option: &[&str], suffix: &str| {
        let path = root.join(git(root, &[&["rev-parse"], option].concat())? + suffix);
        path.is_file().then_some(path)
    };
    let file = |name: &str| existing(&["--git-path", name], "");
    let mut files = vec![file("HEAD")?];
    files.extend(file("reftable/tables.list"));
    if let Some(branch) = git(root, &["symbolic-ref", "--quiet", "HEAD"]) {
        // A packed branch has no file of its own. Without its reflog, nothing would reveal the next commit, and no
        // commit is better than a stale one.
        let tip = file(&branch)
            .or_else(|| file(&format!("logs/{branch}")))
            .or_else(|| existing(&["--git-common-dir"], "/reftable/tables.list"))?;
        files.push(tip);
    }
    let commit = abbreviate(&git(root, &["rev-parse", "HEAD"])?);
    Some(Source { commit, files })
}

fn git(root: &Path, arguments: &[&str]) -> Option<String> {
    let mut command = Command::new("git");
    // Git sets these for hooks, which may build another checkout.
    command.env_remove("GIT_DIR").env_remove("GIT_INDEX_FILE");
    let output = command.current_dir(root).args(arguments).output().ok()?;
    let text = String::from_utf8(output.stdout).ok()?;
    output.status.success().then(|| text.trim().to_owned())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    const COMMIT: &str = "commit --allow-empty --message=change";

    fn run(root: &Path, line: &str) -> String {
        let line = format!("-c user.name=test -c user.email=test@example.com -c commit.gpgSign=false {line}");
        git(root, &Vec::from_iter(line.split(' '))).expect(&line)
    }

    fn repository(root: &Path) {
        fs::create_dir_all(root.join("node/commit")).unwrap();
        fs::write(root.join(ARCHIVED), "$Format:%H$\n").unwrap();
        let attributes = include_str!("../.gitattributes");
        fs::write(root.join("node/commit/.gitattributes"), attributes).unwrap();
        for line in ["init", "add .", COMMIT] {
            run(root, line);
        }
    }

    fn head(root: &Path) -> Option<String> {
        Some(run(root, "rev-parse HEAD")[..9].to_owned())
    }

    #[test]
    fn every_move_of_head_changes_a_tracked_file() {
        let directory = tempfile::tempdir().unwrap();
        let [main, worktree] = ["main", "worktree"].map(|name| directory.path().join(name));
        repository(&main);
        run(&main, "worktree add ../worktree");
        for (root, new_branch) in [(main, "switch -c one HEAD~"), (worktree, "switch -c two HEAD~")] {
            for (prepare, change) in [
                ("status", COMMIT),
                ("pack-refs --all", COMMIT),
                ("pack-refs --all", "reset --soft HEAD~"),
                ("status", new_branch),
                ("switch --detach", COMMIT),
            ] {
                run(&root, prepare);
                let before = find(&root, "").unwrap();
                let contents = || Vec::from_iter(before.files.iter().map(|file| fs::read(file).ok()));
                let old = contents();
                assert_eq!(before.commit, head(&root), "{prepare}");
                run(&root, change);
                assert_ne!(contents(), old, "{prepare}; {change}");
            }
        }
    }

    #[test]
    fn a_branch_that_cannot_be_tracked_has_no_commit() {
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path();
        repository(root);
        run(root, "-c core.logAllRefUpdates=false switch -c unlogged");
        run(root, "pack-refs --all");
        let is_reftable = root.join(".git/reftable").exists();
        assert_eq!(find(root, "").unwrap().commit.is_some(), is_reftable);
    }

    #[test]
    fn a_tree_inside_another_repository_has_only_the_commit_of_its_archive() {
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path();
        repository(root);
        let archived = head(root);
        run(root, "archive --prefix=unpacked/ --output=source.tar HEAD");
        let unpack = Command::new("tar")
            .current_dir(root)
            .args(["xf", "source.tar"])
            .status();
        assert!(unpack.unwrap().success());
        run(root, COMMIT);
        let unpacked = root.join("unpacked");
        assert_eq!(find(&unpacked, "").unwrap().commit, archived);
        fs::copy(root.join(ARCHIVED), unpacked.join(ARCHIVED)).unwrap();
        assert_eq!(find(&unpacked, "").unwrap().commit, None);
    }

    #[test]
    fn a_given_commit_must_be_a_hash() {
        let given = |text| find(Path::new("."), text).ok().and_then(|source| source.commit);
        assert_eq!(given("1A2B3C4D5E6F").as_deref(), Some("1a2b3c4d5"));
        assert_eq!(["main", "1a2b3c", "1a2b3c4.rules.9"].map(given), [None, None, None]);
    }
}
