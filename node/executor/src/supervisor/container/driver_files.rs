//! Keeps what the runtime and its hooks write for one GPU driver out of a saved layer's later starts.
//!
//! The layer is compared before and after `runc create`, when only they have run. The differences are stored in the
//! layer, so that they reach other nodes, forks and saved images. The next start reverts those that the workload has
//! not changed since.
//!
//! A tenant can copy files into the layer at any time, so content is read and written only through [`Dir`].

use std::collections::HashMap;
use std::ffi::OsStr;
use std::fs;
use std::hash::{BuildHasher, RandomState};
use std::io::{self, Read, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, fchown};
use std::path::{Path, PathBuf};

use holdfast_base::tree::{Dir, Entry, Kind};
use rustix::fs::{AtFlags, FileType, unlinkat};
use serde::{Deserialize, Serialize};

/// Lists the [`Change`]s. The container's `/holdfast` hides it.
const CHANGES_FILE: &str = "holdfast/driver-changes.json";
/// Release 0.3 listed only the mount points of the driver's files.
const MOUNT_POINTS_FILE: &str = "holdfast/driver-files.json";
/// Hooks edit existing files only here, so only these are read beforehand.
const CONFIGURATION: &str = "etc";
/// The most that is read beforehand of files, and of symlinks. This runs outside the lease's cgroup.
const BACKUP_BYTES_MAX: u64 = 8 << 20;
/// Fits those backups, in hexadecimal.
const LIST_BYTES_MAX: u64 = 4 * BACKUP_BYTES_MAX;
/// Bound the work that a forged list causes. NVIDIA's hooks make about 100 changes, and a linker cache has 100 KiB.
const CHANGES_MAX: usize = 1_024;
const CHANGED_BYTES_MAX: u64 = 2 << 20;
const LINKER_CONFIGURATION: &str = "etc/ld.so.conf.d";
/// NVIDIA's hooks append a random number to these. They identify the files of a layer that has no list of changes.
const LINKER_PREFIXES: [&str; 3] = ["00-compat-", "00-nvcr-", "zz-nvcr-"];

/// Identifies an entry's content on any node.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
enum Content {
    Directory,
    File {
        bytes: u64,
        crc32c: u32,
    },
    Link(PathBuf),
    /// The overlay's mark of a deleted entry.
    Whiteout,
}

/// An entry as it was before the hooks.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
enum Backup {
    File { hex: String },
    Link(PathBuf),
}

#[derive(Debug, Serialize, Deserialize)]
struct Change {
    path: PathBuf,
    written: Content,
    /// `None` if the layer lacked the entry.
    replaced: Option<Backup>,
}

/// A layer's entries before the hooks.
pub(super) struct Baseline {
    upper: PathBuf,
    hasher: RandomState,
    /// By the hash of the path, because a layer may have a million entries.
    backups: HashMap<u64, Option<Box<Backup>>>,
}

/// Visits every entry, parents first. It only reads directories, which is several times faster than `stat`.
fn scan(upper: &Path, mut visit: impl FnMut(PathBuf, fs::FileType)) {
    let mut pending = vec![PathBuf::new()];
    while let Some(directory) = pending.pop() {
        for child in fs::read_dir(upper.join(&directory)).into_iter().flatten().flatten() {
            let (path, Ok(kind)) = (directory.join(child.file_name()), child.file_type()) else {
                continue;
            };
            pending.extend(kind.is_dir().then(|| path.clone()));
            visit(path, kind);
        }
    }
}

fn read(layer: &Dir, path: &Path, bytes_max: u64) -> Option<Vec<u8>> {
    let (file, mut content) = (layer.read(path).ok()?, Vec::new());
    (file.metadata().ok()?.len() <= bytes_max).then_some(())?;
    file.take(bytes_max).read_to_end(&mut content).ok().map(|_| content)
}

fn content(layer: &Dir, path: &Path) -> Option<Content> {
    let stat = rustix::fs::fstat(layer.handle(path).ok()?).ok()?;
    match FileType::from_raw_mode(stat.st_mode) {
        FileType::Directory => Some(Content::Directory),
        FileType::Symlink => layer.read_link(path).map(Content::Link),
        FileType::CharacterDevice if stat.st_rdev == 0 => Some(Content::Whiteout),
        _ => read(layer, path, CHANGED_BYTES_MAX).map(|data| Content::of_file(&data)),
    }
}

impl Content {
    fn of_file(data: &[u8]) -> Self {
        Self::File {
            bytes: data.len() as u64,
            crc32c: crc32c::crc32c(data),
        }
    }
}

impl Backup {
    fn content(&self) -> Option<Content> {
        match self {
            Self::File { hex } => hex::decode(hex).ok().map(|data| Content::of_file(&data)),
            Self::Link(target) => Some(Content::Link(target.clone())),
        }
    }

    fn restore(self, layer: &Dir, path: PathBuf) -> io::Result<()> {
        match self {
            Self::File { hex } => {
                let (data, found) = (
                    hex::decode(hex).map_err(io::Error::other)?,
                    layer.read(&path)?.metadata()?,
                );
                let mut file = layer.overwrite(&path)?;
                fchown(&file, Some(found.uid()), Some(found.gid()))?;
                file.set_permissions(found.permissions())?;
                file.write_all(&data).and_then(|()| file.sync_data())
            }
            Self::Link(target) => {
                let (mode, modified_s, kind) = (0o777, 0, Kind::Link(target));
                let entry = Entry {
                    path,
                    mode,
                    modified_s,
                    kind,
                };
                layer.write(&entry, &mut io::empty())
            }
        }
    }
}

impl Baseline {
    pub(super) fn read(upper: &Path) -> io::Result<Self> {
        let (layer, hasher) = (Dir::open(upper, None)?, RandomState::new());
        let (mut backups, mut bytes_left, mut link_bytes) = (HashMap::new(), BACKUP_BYTES_MAX, 0);
        scan(upper, |path, kind| {
            let backup = if kind.is_symlink() && link_bytes < BACKUP_BYTES_MAX {
                let target = layer.read_link(&path);
                link_bytes += target.as_ref().map_or(0, |target| target.as_os_str().len() as u64);
                target.map(Backup::Link)
            } else if kind.is_file() && path.starts_with(CONFIGURATION) {
                read(&layer, &path, bytes_left.min(CHANGED_BYTES_MAX)).map(|data| {
                    bytes_left -= data.len() as u64;
                    Backup::File { hex: hex::encode(data) }
                })
            } else {
                None
            };
            backups.insert(hasher.hash_one(&path), backup.map(Box::new));
        });
        let upper = upper.to_owned();
        Ok(Self { upper, hasher, backups })
    }

    /// Stores the layer's changes since the baseline.
    pub(super) fn record(mut self) -> io::Result<()> {
        let (layer, mut changes) = (Dir::open(&self.upper, None)?, Vec::new());
        scan(&self.upper, |path, _| {
            let replaced = match self.backups.remove(&self.hasher.hash_one(&path)) {
                Some(None) => return,
                known => known.flatten().map(|backup| *backup),
            };
            let before = replaced.as_ref().and_then(Backup::content);
            if let Some(written) = content(&layer, &path).filter(|now| Some(now) != before.as_ref()) {
                changes.push(Change {
                    path,
                    written,
                    replaced,
                });
            }
        });
        // JSON cannot hold a name that is not UTF-8.
        changes.retain(|change| serde_json::to_vec(change).is_ok());
        let mut list = layer.overwrite(CHANGES_FILE.as_ref())?;
        list.write_all(&serde_json::to_vec(&changes)?)
    }
}

fn remove(layer: &Dir, path: &Path, flags: AtFlags) -> io::Result<()> {
    let parent = layer.descend(path.parent().unwrap_or(path))?.handle("".as_ref())?;
    Ok(unlinkat(parent, path.file_name().unwrap_or_default(), flags)?)
}

fn list<T: serde::de::DeserializeOwned>(layer: &Dir, name: &str) -> Vec<T> {
    let text = read(layer, name.as_ref(), LIST_BYTES_MAX).unwrap_or_default();
    let mut entries: Vec<T> = serde_json::from_slice(&text).unwrap_or_default();
    entries.truncate(CHANGES_MAX);
    entries
}

fn is_from_linker_hook(name: &OsStr) -> bool {
    let number = |prefix: &str| name.as_bytes().strip_prefix(prefix.as_bytes())?.strip_suffix(b".conf");
    let mut numbers = LINKER_PREFIXES.into_iter().filter_map(number);
    numbers.any(|number| number.iter().all(u8::is_ascii_digit))
}

/// Reverts the previous start's changes. The overlay must not be mounted. `owner` gets the restored symlinks.
pub(super) fn revert(upper: &Path, owner: Option<u32>) -> io::Result<()> {
    let layer = Dir::open(upper, owner)?;
    let mount_points = list::<PathBuf>(&layer, MOUNT_POINTS_FILE).into_iter();
    let mount_points = mount_points.map(|path| Change {
        path: path.strip_prefix("/").unwrap_or(&path).to_owned(),
        written: Content::of_file(&[]),
        replaced: None,
    });
    // Children come before their directories.
    for change in list::<Change>(&layer, CHANGES_FILE)
        .into_iter()
        .rev()
        .chain(mount_points)
    {
        match (content(&layer, &change.path), change.replaced) {
            (found, _) if found.as_ref() != Some(&change.written) => {}
            // This fails if the workload has put files there.
            (Some(Content::Directory), _) => drop(remove(&layer, &change.path, AtFlags::REMOVEDIR)),
            (Some(Content::File { .. }), Some(backup)) | (_, Some(backup @ Backup::Link(_))) => {
                backup.restore(&layer, change.path)?;
            }
            _ => remove(&layer, &change.path, AtFlags::empty())?,
        }
    }
    let linker = Path::new(LINKER_CONFIGURATION);
    let names = fs::read_dir(upper.join(linker)).into_iter().flatten().flatten();
    let unlisted = names
        .map(|child| child.file_name())
        .filter(|name| is_from_linker_hook(name));
    let lists = [CHANGES_FILE, MOUNT_POINTS_FILE].map(PathBuf::from);
    let mut files = unlisted.map(|name| linker.join(name)).chain(lists);
    files.try_for_each(|path| layer.read(&path).map_or(Ok(()), |_| layer.remove(&path)))
}

#[cfg(test)]
mod tests;
