//! A shard's directories, links, modes, owners and attributes. They are one more file of the shard, in rkyv, so
//! replication, repair and garbage collection treat them as ordinary data. This is a stored format.

use std::collections::BTreeMap;
use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{PermissionsExt, lchown, symlink};
use std::path::{Path, PathBuf};

use holdfast_proto::{frame, version};
use rustix::fs::{XattrFlags, lsetxattr};

use crate::error::{Error, Result};
pub(crate) use crate::names::METADATA as PATH;
use crate::native;
use crate::platform::{Access, Kind, Platform, is_owners_attribute};
use crate::scan::{Age, Entry, Saved};
use crate::tree;

/// The cluster version from which checkpoints have this metadata, and so are whole directory trees.
pub(crate) const VERSION: u32 = version::ACCOUNTING;
/// An attribute that marks a file which the job kept in use, and had not saved. It is never set on the file.
const IN_USE: &str = "holdfast.in-use";
/// Bounds the memory for a shard's extended attributes.
const ATTRIBUTE_BYTES_MAX: usize = 64 << 20;

#[derive(Debug, Clone, Default, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
pub(crate) struct Metadata {
    /// The run's directory, into which absolute links may lead.
    pub(crate) run: String,
    /// The owner of the checkpoint directory. The owners in `rows` are meaningless if the workload resumes as a
    /// different user.
    pub(crate) owner: Option<u32>,
    pub(crate) rows: Vec<Row>,
}

/// The metadata of one file, directory or link.
#[derive(Debug, Clone, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
pub(crate) struct Row {
    /// Directory paths end in `/`.
    pub(crate) path: String,
    pub(crate) access: Option<Access>,
    pub(crate) link: Option<String>,
    /// The entry belongs to a step that a later step supersedes.
    pub(crate) superseded: bool,
    /// An ID shared by all hard links to the same file.
    pub(crate) hard_link: Option<u32>,
    /// Extended attributes, ACLs among them.
    pub(crate) attributes: Vec<(String, Vec<u8>)>,
}

impl Metadata {
    pub(crate) fn of(platform: &dyn Platform, directory: &Path, entries: &[Entry]) -> Self {
        let access = |path: &str| platform.access(directory, path).map(|(access, _)| access);
        // Hard links have equal stamps, because a stamp covers the inode but not the name.
        let (mut inodes, mut attribute_bytes) = (BTreeMap::new(), 0);
        for (number, entry) in (0..).zip(entries).filter(|(_, entry)| entry.stat.kind == Kind::File) {
            inodes
                .entry(entry.stat.stamp)
                .and_modify(|shared| *shared = Some(number))
                .or_insert(None);
        }
        let row = |entry: &Entry| {
            let access = access(&entry.stat.path);
            let attributes =
                (attribute_bytes <= ATTRIBUTE_BYTES_MAX).then(|| platform.attributes(directory, &entry.stat.path));
            let is_unsaved = !matches!(entry.saved, Saved::Superseded | Saved::Previous)
                && (entry.age <= Age::Open || entry.is_in_use());
            let mark = is_unsaved.then(|| (IN_USE.to_owned(), Vec::new()));
            let row = Row {
                path: entry.stat.path.clone(),
                access,
                link: entry.refers_to.clone().filter(|_| entry.stat.kind == Kind::Link),
                superseded: entry.saved == Saved::Superseded,
                hard_link: access.and_then(|_| *inodes.get(&entry.stat.stamp)?),
                attributes: attributes.into_iter().flatten().chain(mark).collect(),
            };
            attribute_bytes += row.attribute_bytes();
            row
        };
        Self {
            run: directory.parent().unwrap_or(directory).to_string_lossy().into_owned(),
            owner: access(".").map(|access| access.uid),
            rows: entries.iter().map(row).collect(),
        }
    }

    /// The size of the job's own attributes of each entry that has any.
    pub(crate) fn attribute_sizes(&self) -> BTreeMap<String, u64> {
        let rows = self
            .rows
            .iter()
            .filter(|row| row.attributes.iter().any(|(name, _)| name != IN_USE));
        rows.map(|row| (row.path.clone(), row.attribute_bytes() as u64))
            .collect()
    }

    pub(crate) fn encode(&self) -> Result<Vec<u8>> {
        if self.rows.iter().map(Row::attribute_bytes).sum::<usize>() > ATTRIBUTE_BYTES_MAX {
            return Err(Error::Tree(format!(
                "more than {} MiB of extended attributes",
                ATTRIBUTE_BYTES_MAX >> 20
            )));
        }
        let encoded = rkyv::to_bytes::<rkyv::rancor::Error>(self);
        Ok(encoded.map_err(|error| Error::Tree(error.to_string()))?.into_vec())
    }

    pub(crate) fn decode(data: &[u8]) -> Result<Self> {
        let decoded: Self = frame::decode_payload(data).map_err(|error| Error::Tree(error.to_string()))?;
        for Row { path, link, .. } in &decoded.rows {
            tree::check_path(path.strip_suffix('/').filter(|_| link.is_none()).unwrap_or(path))?;
        }
        Ok(decoded)
    }

    /// Rewrites absolute symlinks into the old run directory to point into `run`.
    pub(crate) fn move_to(&mut self, run: &Path) {
        for link in self.rows.iter_mut().flat_map(|row| &mut row.link) {
            if let Ok(rest) = Path::new(link).strip_prefix(&self.run) {
                *link = run.join(rest).to_string_lossy().into_owned();
            }
        }
    }
}

impl Row {
    fn attribute_bytes(&self) -> usize {
        self.attributes
            .iter()
            .map(|pair| size_of_val(pair) + pair.0.len() + pair.1.len())
            .sum()
    }

    pub(crate) fn was_in_use(&self) -> bool {
        self.attributes.iter().any(|(name, _)| name == IN_USE)
    }

    pub(crate) fn is_file(&self) -> bool {
        self.link.is_none() && !self.path.ends_with('/')
    }

    /// Returns the entry's own path if it is a directory, or else its parent.
    pub(crate) fn directory(&self, root: &Path) -> PathBuf {
        root.join(native::path(crate::names::split(&self.path).0))
    }

    /// Creates the entry if it is a symlink, and sets its owner and mode. All directories and files must already exist,
    /// so that a symlink cannot take their place.
    pub(crate) fn apply(&self, root: &Path) -> io::Result<()> {
        let path = root.join(native::path(&self.path));
        self.link
            .iter()
            .try_for_each(|target| symlink(native::path(target), &path))?;
        for (name, value) in self.attributes.iter().filter(|(name, _)| is_owners_attribute(name)) {
            // A file system that does not support the attribute must not prevent the job from resuming.
            if let Err(error) = lsetxattr(&path, name, value, XattrFlags::empty()) {
                tracing::warn!(?path, name, %error, "cannot restore an extended attribute");
            }
        }
        let Some(Access { mode, uid, gid }) = self.access else {
            return Ok(());
        };
        // A daemon that is not root runs every workload as itself.
        if rustix::process::geteuid().is_root() {
            lchown(&path, Some(uid), Some(gid))?;
        }
        // The daemon creates no set-user-ID programs for a tenant.
        let allowed = if self.is_file() { 0o1777 } else { 0o3777 };
        match self.link {
            Some(_) => Ok(()),
            None => fs::set_permissions(&path, Permissions::from_mode(mode & allowed)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with_link(path: &str) -> Metadata {
        let access = Some(Access {
            mode: 0o755,
            uid: 1,
            gid: 2,
        });
        let row = Row {
            path: path.into(),
            access,
            link: Some("/old/work/a".into()),
            superseded: true,
            hard_link: Some(3),
            attributes: vec![("user.loss".into(), b"0.1".into())],
        };
        Metadata {
            run: "/old".into(),
            owner: Some(1),
            rows: vec![row],
        }
    }

    #[test]
    fn the_stored_format_does_not_change() {
        let data = with_link("latest").encode().unwrap();
        assert_eq!(
            crate::store::chunk_of(&data).digest.to_string(),
            "cb633671468badc7efd9c003d31467371df5782be7db8b1580debff3c170502f"
        );
        let mut decoded = Metadata::decode(&data).unwrap();
        decoded.move_to("/new".as_ref());
        assert_eq!(decoded.rows[0].link.as_deref(), Some("/new/work/a"));
    }

    #[test]
    fn a_link_outside_the_directory_is_rejected() {
        for path in ["../a", "/a", "a/", ""] {
            assert!(Metadata::decode(&with_link(path).encode().unwrap()).is_err(), "{path}");
        }
    }
}
