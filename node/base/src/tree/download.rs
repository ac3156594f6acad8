//! Unpacks a download onto a user's own disk, whose file system may hold less than the cluster's.

use std::collections::hash_map::Entry::{Occupied, Vacant};
use std::collections::{HashMap, HashSet};
use std::ffi::{OsStr, OsString};
use std::io::{self, Read};
use std::path::{Component, Path, PathBuf};

use super::{
    Dir, Entry, Kind, copy_sparse, entry_of, local_path, names, partial_name, remote_path, renamed, with_path,
};

/// Whether the disk finds an entry under a name, which need not be the entry's own spelling.
pub(super) type Finds = fn(&Dir, &OsStr) -> bool;

/// The state of one download.
struct Download<'a> {
    dir: &'a Dir,
    finds: Finds,
    /// The exact names in each directory that has been visited.
    listings: HashMap<PathBuf, HashSet<OsString>>,
    /// A sentence for each entry that was left out.
    omitted: Vec<String>,
}

impl Dir {
    /// Unpacks a tar archive, with its top-level entry renamed to `top` if given. Hard links are restored, and runs of zeros
    /// become holes. Returns a sentence for each entry that this file system cannot hold.
    pub fn download(&self, archive: impl Read, top: Option<&Path>) -> io::Result<Vec<String>> {
        self.download_with(archive, top, |dir, name| dir.find(name).is_ok())
    }

    pub(super) fn download_with(
        &self,
        archive: impl Read,
        top: Option<&Path>,
        finds: Finds,
    ) -> io::Result<Vec<String>> {
        let mut download = Download {
            dir: self,
            finds,
            listings: HashMap::new(),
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
                // Windows needs the type of a symlink's target, which may come later.
                Kind::Link(_) if cfg!(windows) => links.push(entry),
                Kind::Link(_) => download.symlink(&entry)?,
                _ if download.admits(&entry.path) => self.write(&entry, &mut member)?,
                _ => {}
            }
            Ok(())
        })?;
        links.iter().try_for_each(|link| download.symlink(link))?;
        Ok(download.omitted)
    }

    /// Whether a file can be made here, but no symlink. File systems differ in the error that they give for that.
    fn lacks_symlinks(&self) -> bool {
        let name = partial_name();
        let works = |made: io::Result<()>| made.and_then(|()| self.unlink(&name)).is_ok();
        !works(self.symlink("a".as_ref(), &name)) && works(self.create_file(&name, 0o600).map(drop))
    }
}

impl Download<'_> {
    fn omit(&mut self, path: &Path, why: &str) {
        self.omitted
            .push(format!("{} was not copied: {why}", remote_path(path).display()));
    }

    /// Whether the disk takes a name in `path` for that of another entry, as one that ignores case or Unicode's normal forms does.
    /// `None` means that the path is new, or that writing it will report an error.
    fn has_rival(&mut self, path: &Path) -> Option<bool> {
        let (mut dir, mut above) = (self.dir.descend("".as_ref()).ok()?, PathBuf::new());
        for name in names(path).ok()? {
            let listing = match self.listings.entry(above.clone()) {
                Occupied(listing) => listing.into_mut(),
                Vacant(place) => place.insert(dir.children().ok()?.0.into_iter().collect()),
            };
            if !listing.contains(name) {
                if (self.finds)(&dir, name) {
                    return Some(true);
                }
                listing.insert(name.to_owned());
            }
            above.push(name);
            dir = dir.child(name).ok()?;
        }
        Some(false)
    }

    /// Omits a path that would replace an entry of another name.
    fn admits(&mut self, path: &Path) -> bool {
        let has_rival = self.has_rival(path) == Some(true);
        if has_rival {
            self.omit(
                path,
                "this disk takes its name for another, such as one in another case",
            );
        }
        !has_rival
    }

    fn symlink(&mut self, entry: &Entry) -> io::Result<()> {
        const WHY: &str = match cfg!(windows) {
            true => "it is a symlink, which Windows allows only in Developer Mode",
            false => "it is a symlink, which this disk does not support",
        };
        // Windows reads `//HOST/a` as a network share, and would send that host the user's credentials.
        if let Kind::Link(target) = &entry.kind
            && cfg!(windows)
            && matches!(
                target.components().next(),
                Some(Component::Prefix(_) | Component::RootDir)
            )
        {
            self.omit(&entry.path, "it is a symlink to an absolute path of Linux");
            return Ok(());
        }
        if !self.admits(&entry.path) {
            return Ok(());
        }
        let parent = entry.path.parent().unwrap_or(&entry.path);
        match self.dir.write(entry, &mut io::empty()) {
            Err(_) if self.dir.descend(parent).is_ok_and(|parent| parent.lacks_symlinks()) => {
                self.omit(&entry.path, WHY)
            }
            written => written?,
        }
        Ok(())
    }

    fn hard_link(&mut self, original: &Path, path: &Path, mode: u32) -> io::Result<()> {
        // The name of an omitted original leads to its rival's content.
        if self.has_rival(original) == Some(true) {
            self.omit(
                path,
                &format!("it is a hard link to {}", remote_path(original).display()),
            );
            return Ok(());
        }
        if !self.admits(path) {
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
