//! Unpacks a download onto a user's own disk, whose file system may hold less than the cluster's.

use std::collections::HashMap;
use std::fs::File;
use std::io::{self, Read, Seek, Write};
use std::path::{Path, PathBuf};

use super::{Dir, Entry, Kind, entry_of, is_hole, local_path, partial_name, remote_path, renamed, with_path};

/// The unit in which zeros become holes.
const HOLE_BYTES: usize = 64 << 10;

/// The state of one download.
struct Download<'a> {
    dir: &'a Dir,
    /// Whether names that differ only in case are the same file.
    ignores_case: bool,
    /// If so, the first path that had each lowercase spelling, and whether it is a directory.
    spellings: HashMap<String, (PathBuf, bool)>,
    /// A sentence for each entry that was left out.
    omitted: Vec<String>,
}

impl Dir {
    /// Unpacks a tar archive, with its top-level entry renamed to `top` if given. Hard links are restored, and runs of zeros
    /// become holes. Returns a sentence for each entry that this file system cannot hold.
    pub fn download(&self, archive: impl Read, top: Option<&Path>) -> io::Result<Vec<String>> {
        self.download_with(archive, top, self.ignores_case())
    }

    pub(super) fn download_with(
        &self,
        archive: impl Read,
        top: Option<&Path>,
        ignores_case: bool,
    ) -> io::Result<Vec<String>> {
        let mut download = Download {
            dir: self,
            ignores_case,
            spellings: HashMap::new(),
            omitted: Vec::new(),
        };
        let mut links = Vec::new();
        crate::archive::members(archive, |member| {
            let mut member = member?;
            if member.header().entry_type().is_hard_link() {
                let path = renamed(&local_path(&member.path_bytes()), top)?;
                let original = renamed(&local_path(&member.link_name_bytes().unwrap_or_default()), top)?;
                return download.hard_link(&original, &path, member.header().mode()?);
            }
            let entry = entry_of(&member, top)?;
            match entry.kind {
                _ if !download.admits(&entry.path, entry.kind == Kind::Directory) => {}
                // Windows needs the type of a symlink's target, which may come later.
                Kind::Link(_) if cfg!(windows) => links.push(entry),
                Kind::Link(_) => download.symlink(&entry)?,
                _ => self.write_with(&entry, &mut member, copy_sparse)?,
            }
            Ok(())
        })?;
        links.iter().try_for_each(|link| download.symlink(link))?;
        Ok(download.omitted)
    }

    /// Tries a name in both cases. A directory that cannot be written fails the download later.
    fn ignores_case(&self) -> bool {
        let name = partial_name();
        let created = self.create_file(&name, 0o600).is_ok();
        let found = created && self.find(&name.to_ascii_uppercase()).is_ok();
        let _ = self.unlink(&name);
        found
    }
}

impl Download<'_> {
    fn omit(&mut self, path: &Path, why: &str) {
        self.omitted
            .push(format!("{} was not copied: {why}", remote_path(path).display()));
    }

    /// Omits a path if it, or a directory above it, would replace another entry. Two directories are merged.
    fn admits(&mut self, path: &Path, is_directory: bool) -> bool {
        if !self.ignores_case {
            return true;
        }
        let folded = |path: &Path| remote_path(path).to_string_lossy().to_lowercase();
        let rival = path.ancestors().find_map(|part| {
            let (first, was_directory) = self.spellings.get(&folded(part))?;
            let are_directories = *was_directory && (is_directory || part != path);
            (first != part && !are_directories).then(|| remote_path(first).display().to_string())
        });
        match &rival {
            Some(rival) => self.omit(path, &format!("this disk ignores case, and has {rival}")),
            None => drop(
                self.spellings
                    .entry(folded(path))
                    .or_insert((path.to_owned(), is_directory)),
            ),
        }
        rival.is_none()
    }

    fn symlink(&mut self, entry: &Entry) -> io::Result<()> {
        const WHY: &str = match cfg!(windows) {
            true => "it is a symlink, which Windows allows only in Developer Mode",
            false => "it is a symlink, which this disk does not support",
        };
        let parent = self.dir.create(entry.path.parent().unwrap_or(&entry.path));
        let (parent, trial) = (parent.map_err(with_path(&entry.path))?, partial_name());
        self.dir.write(entry, &mut io::empty()).or_else(|error| {
            // File systems differ in the error that they give, so see whether any symlink can be made where a file can.
            let has_symlinks = parent
                .symlink("a".as_ref(), &trial)
                .and_then(|()| parent.unlink(&trial))
                .is_ok();
            if has_symlinks
                || parent
                    .create_file(&trial, 0o600)
                    .map(drop)
                    .and_then(|()| parent.unlink(&trial))
                    .is_err()
            {
                return Err(error);
            }
            self.omit(&entry.path, WHY);
            Ok(())
        })
    }

    fn hard_link(&mut self, original: &Path, path: &Path, mode: u32) -> io::Result<()> {
        // The name of an omitted original leads to its rival's content.
        if !self.admits(original, false) {
            self.omitted.pop();
            self.omit(
                path,
                &format!("it is a hard link to {}", remote_path(original).display()),
            );
            return Ok(());
        }
        if !self.admits(path, false) {
            return Ok(());
        }
        let linked = self.dir.replace(path, |parent, name| {
            let from = self.dir.descend(original.parent().unwrap_or(original))?;
            // Not every file system has hard links.
            parent
                .hard_link(&from, original.file_name().unwrap_or_default(), name)
                .or_else(|_| copy_sparse(&mut self.dir.read(original)?, &mut parent.create_file(name, mode)?))
        });
        linked.map_err(with_path(path))
    }
}

fn copy_sparse(from: &mut dyn Read, to: &mut File) -> io::Result<()> {
    let (mut data, mut offset) = (Vec::with_capacity(HOLE_BYTES), 0);
    while from.take(HOLE_BYTES as u64).read_to_end(&mut data)? > 0 {
        if !is_hole(&data) {
            to.seek(io::SeekFrom::Start(offset))?;
            to.write_all(&data)?;
        }
        offset += data.len() as u64;
        data.clear();
    }
    to.set_len(offset)
}
