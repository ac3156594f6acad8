//! Gives a project on Windows the line ends that it would have on Linux, where a script with CRLF does not run.

use std::collections::HashSet;
use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, BufWriter, Write};
use std::path::{Path, PathBuf};

use holdfast_base::tree::Kind;

use super::git::Git;
use super::{Upload, bytes_of};
use crate::command::error::CliError;

/// A larger file that begins with `#!` is an installer with an archive appended.
const SCRIPT_BYTES_MAX: u64 = 1 << 20;

impl Upload {
    /// Substitutes a copy with LF for each file that Git converted at checkout, and for each script whose `#!` line ends in CRLF.
    pub(super) fn restore_line_ends(
        &mut self,
        root: &Path,
        env: &dyn Fn(&str) -> Option<String>,
    ) -> Result<(), CliError> {
        let has_repository = |directory: &&Path| directory.join(".git").exists();
        let directories = self.files.iter().filter(|(_, entry)| entry.kind == Kind::Directory);
        let nested = directories.map(|(local, _)| local.as_path()).filter(has_repository);
        let tops = root.ancestors().find(has_repository).into_iter().chain(nested);
        let by_git: HashSet<PathBuf> = tops.flat_map(|top| Git { top, env }.converted_to_crlf()).collect();
        let copies = self.converted.insert(tempfile::tempdir().map_err(CliError::Io)?);
        for (index, (local, entry)) in self.files.iter_mut().enumerate() {
            let is_script = || match (1..=SCRIPT_BYTES_MAX).contains(&bytes_of(entry)) && entry.mode & 0o100 != 0 {
                true => fs::read(&local).map(|bytes| is_script_with_crlf(&bytes)),
                false => Ok(false),
            };
            if (bytes_of(entry) > 0 && by_git.contains(local)) || is_script().map_err(CliError::at(local))? {
                let copy = copies.path().join(index.to_string());
                entry.kind = Kind::File(copy_with_lf(local, &copy).map_err(CliError::at(local))?);
                *local = copy;
            }
        }
        Ok(())
    }
}

fn is_script_with_crlf(bytes: &[u8]) -> bool {
    let first_line = str::from_utf8(bytes)
        .ok()
        .and_then(|text| Some(text.split_once('\n')?.0));
    first_line.is_some_and(|line| line.starts_with("#!") && line.ends_with('\r'))
}

/// Returns the length of the copy.
fn copy_with_lf(from: &Path, to: &Path) -> io::Result<u64> {
    let (mut reader, mut writer) = (BufReader::new(File::open(from)?), BufWriter::new(File::create(to)?));
    let mut line = Vec::new();
    while reader.read_until(b'\n', &mut line)? > 0 {
        if line.ends_with(b"\r\n") {
            line.remove(line.len() - 2);
        }
        writer.write_all(&line)?;
        line.clear();
    }
    Ok(writer.into_inner()?.metadata()?.len())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;
    use std::process::Command;

    use super::*;
    use crate::command::upload::project;

    #[test]
    fn only_scripts_and_files_that_git_converted_lose_their_carriage_returns() {
        let project = tempfile::tempdir().unwrap();
        let root = project.path();
        let git = |arguments: &str| {
            let status = Command::new("git")
                .args(arguments.split(' '))
                .current_dir(root)
                .status();
            assert!(status.unwrap().success(), "git {arguments}");
        };
        // The name, the committed or written text, and the uploaded text.
        let committed = [
            (".gitattributes", "*.bat eol=crlf\n", "*.bat eol=crlf\n"),
            ("env.sh", "A=1\nB=2\n", "A=1\nB=2\n"),
            ("set-up.bat", "echo\n", "echo\r\n"),
            ("table.csv", "a,b\r\n", "a,b\r\n"),
        ];
        let untracked = [
            ("notes.txt", "a\r\n", "a\r\n"),
            (
                "run",
                "#!/bin/sh\r\nprintf '\r'\r\nexit",
                "#!/bin/sh\nprintf '\r'\nexit",
            ),
            ("unpack", "#!/bin/sh\npayload\r\n", "#!/bin/sh\npayload\r\n"),
        ];
        git("init -q");
        committed
            .iter()
            .for_each(|(name, text, _)| fs::write(root.join(name), text).unwrap());
        git("-c core.autocrlf=false -c core.safecrlf=false add .");
        committed
            .iter()
            .for_each(|(name, ..)| fs::remove_file(root.join(name)).unwrap());
        git("-c core.autocrlf=true checkout-index --all");
        assert_eq!(fs::read(root.join("env.sh")).unwrap(), b"A=1\r\nB=2\r\n");
        for (name, text, _) in untracked {
            fs::write(root.join(name), text).unwrap();
            fs::set_permissions(root.join(name), PermissionsExt::from_mode(0o755)).unwrap();
        }
        let mut upload = project::scan(root, &|_| None).unwrap();
        upload.restore_line_ends(root, &|_| None).unwrap();
        for (name, _, expected) in committed.into_iter().chain(untracked) {
            let (local, entry) = upload
                .files
                .iter()
                .find(|(_, entry)| entry.path == Path::new(name))
                .unwrap();
            assert_eq!(fs::read_to_string(local).unwrap(), expected, "{name}");
            assert_eq!(bytes_of(entry), expected.len() as u64, "{name}");
        }
    }
}
