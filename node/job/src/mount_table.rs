//! Finds the file system that holds a path, without touching one that may hang.

use std::ffi::OsString;
use std::io;
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};

use crate::tree::normal;

/// Most symlinks in one path, as in Linux.
pub(crate) const LINKS_MAX: usize = 40;
/// File systems that have neither a block device nor a server.
const SELF_CONTAINED: [&str; 4] = ["tmpfs", "ramfs", "overlay", "zfs"];

/// A line of `/proc/self/mountinfo`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Mount {
    /// Unique while any process uses the mount.
    pub(crate) id: u64,
    pub(crate) point: PathBuf,
    /// Such as `nfs4` or `fuse.mfs`.
    pub(crate) kind: String,
    /// Its requests go to a server or to a FUSE daemon, which may never respond.
    pub(crate) is_remote: bool,
    /// It is FUSE without `default_permissions`: any user passes a directory that root has just passed.
    pub(crate) is_lax: bool,
}

/// The mounts of this process, in the order in which they were made.
pub(crate) struct MountTable(Vec<Mount>);

/// Whether a file system with this source and type has no server. fstab may name a device as `UUID=…`.
pub(crate) fn is_local(source: &[u8], kind: &str) -> bool {
    let tag = source.iter().position(|byte| *byte == b'=').map(|end| &source[..end]);
    let is_device = source.starts_with(b"/dev/") || tag.is_some_and(|tag| tag.iter().all(u8::is_ascii_uppercase));
    SELF_CONTAINED.contains(&kind) || (is_device && !kind.starts_with("fuse"))
}

/// Decodes the octal escapes of mountinfo and fstab, such as `\040` for a space.
pub(crate) fn unescape(mut field: &[u8]) -> PathBuf {
    let mut path = Vec::new();
    while let Some(byte) = field.split_off_first() {
        let digits = field.get(..3).filter(|_| *byte == b'\\');
        let escaped = digits.and_then(|digits| u8::from_str_radix(str::from_utf8(digits).ok()?, 8).ok());
        field = &field[escaped.map_or(0, |_| 3)..];
        path.push(escaped.unwrap_or(*byte));
    }
    OsString::from_vec(path).into()
}

impl Mount {
    fn parse(line: &[u8]) -> Option<Self> {
        let mut fields = line.split(|byte| *byte == b' ');
        let (id, point) = (
            str::from_utf8(fields.next()?).ok()?.parse().ok()?,
            unescape(fields.nth(3)?),
        );
        let mut rest = fields.skip_while(|field| *field != b"-").skip(1);
        let (kind, source) = (String::from_utf8_lossy(rest.next()?).into_owned(), rest.next()?);
        let (is_local, mut options) = (is_local(source, &kind), rest.next()?.split(|byte| *byte == b','));
        let is_lax = kind.starts_with("fuse") && !options.any(|option| option == b"default_permissions");
        // Nothing runs while `/` hangs.
        let is_remote = !is_local && point.parent().is_some();
        Some(Self {
            id,
            point,
            kind,
            is_remote,
            is_lax,
        })
    }
}

impl MountTable {
    pub(crate) fn read() -> io::Result<Self> {
        std::fs::read("/proc/self/mountinfo").map(|text| Self::parse(&text))
    }

    fn parse(text: &[u8]) -> Self {
        Self(text.split(|byte| *byte == b'\n').filter_map(Mount::parse).collect())
    }

    /// Returns the mount of a path that has no symlinks.
    pub(crate) fn holder(&self, path: &Path) -> Option<&Mount> {
        let above = self.0.iter().filter(|mount| path.starts_with(&mount.point));
        above.max_by_key(|mount| mount.point.as_os_str().len())
    }

    /// Returns the remote mount that a path leads into. Only symlinks on local file systems are followed.
    pub(crate) fn remote_of(&self, path: &Path) -> Option<&Mount> {
        let mut path = normal(path);
        for _ in 0..LINKS_MAX {
            let remote = |path: &Path| self.holder(path).filter(|mount| mount.is_remote);
            let mut steps = Vec::from_iter(path.ancestors()).into_iter().rev();
            let step = steps.find(|step| remote(step).is_some() || step.is_symlink())?;
            if let Some(outermost) = remote(step) {
                return remote(&path).or(Some(outermost));
            }
            path = normal(
                &step
                    .parent()?
                    .join(step.read_link().ok()?)
                    .join(path.strip_prefix(step).ok()?),
            );
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_leads_into_the_innermost_remote_mount_also_through_a_symlink() {
        let directory = tempfile::tempdir().unwrap();
        std::os::unix::fs::symlink("/mnt/my lab", directory.path().join("link")).unwrap();
        let table = MountTable::parse(
            br"1 0 0:1 / / rw - nfs4 boot:/root rw
2 1 8:1 / /mnt rw shared:1 - ext4 /dev/sda1 rw
3 2 0:40 / /mnt/my\040lab rw shared:2 master:3 - fuse mfs#master:9421 rw
4 1 0:41 / /nfs rw - autofs auto.nfs rw
5 4 0:42 / /nfs/ann rw - nfs4 files:/ann rw
6 2 0:43 / /mnt/pool rw - zfs pool rw
7 2 0:44 / /mnt/bucket rw - fuse.s3fs /dev/fuse rw",
        );
        for (path, id) in [
            ("/mnt/my lab/data".into(), Some(3)),
            (directory.path().join("link/data"), Some(3)),
            ("/nfs/ann/.ssh".into(), Some(5)),
            ("/nfs/bob".into(), Some(4)),
            ("/mnt/bucket".into(), Some(7)),
            ("/mnt/my lab2".into(), None),
            ("/mnt/pool/data".into(), None),
            ("/etc".into(), None),
        ] {
            assert_eq!(table.remote_of(&path).map(|mount| mount.id), id, "{path:?}");
        }
    }
}
