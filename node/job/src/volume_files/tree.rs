//! Maps a tenant's paths to the rows of a snapshot, and merges new rows into it.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use holdfast_base::tree::cost::Cost;
use holdfast_checkpoint::snapshot::{self, Content, DEPTH_MAX, Row};
use holdfast_proto::volume::VolumeKind;
use holdfast_storage::machine::volume::VolumeRef;

use crate::files::download::names_target;
use crate::mount_table::LINKS_MAX;
use crate::oci::WORKSPACE;
use crate::tree::normal;

const WORK: &str = "work";
const TMP: &str = "tmp";
pub(super) const LAYER: &str = "layer/upper";
/// Linux's limits. A snapshot that exceeded them could not be restored.
const NAME_BYTES_MAX: usize = 255;
const PATH_BYTES_MAX: usize = 4_095;

pub(super) fn path_of(bytes: &[u8]) -> &Path {
    OsStr::from_bytes(bytes).as_ref()
}

pub(super) fn bytes_of(path: &Path) -> &[u8] {
    path.as_os_str().as_bytes()
}

/// Which paths a snapshot has.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Layout {
    Volume,
    Workspace { has_image: bool },
}

impl Layout {
    /// Returns that of a snapshot, or of the current one.
    pub(super) fn of(volume: VolumeRef<'_>, snapshot: Option<u64>) -> Self {
        match volume.name.kind {
            VolumeKind::Volume => Self::Volume,
            _ => Self::Workspace {
                has_image: volume.image_of(snapshot).is_some(),
            },
        }
    }

    fn absolute(self, path: &str) -> PathBuf {
        let (home, path) = (if self == Self::Volume { "/" } else { WORKSPACE }, Path::new(path));
        normal(&Path::new(home).join(path.strip_prefix("~").unwrap_or(path)))
    }

    /// Maps an absolute path, as the workload sees it, to its path in the snapshot.
    fn stored(self, path: &Path) -> io::Result<PathBuf> {
        let roots: &[_] = match self {
            Self::Volume => &[("/", WORK)],
            Self::Workspace { has_image: false } => &[(WORKSPACE, WORK), ("/tmp", TMP)],
            Self::Workspace { has_image: true } => &[(WORKSPACE, WORK), ("/tmp", TMP), ("/", LAYER)],
        };
        let below = |(mount_point, top): &(&str, &str)| {
            Some(
                Path::new(top)
                    .iter()
                    .chain(path.strip_prefix(mount_point).ok()?)
                    .collect(),
            )
        };
        let outside = || {
            io::Error::other(format!(
                "{}: a workspace without an image has only {WORKSPACE} and /tmp",
                path.display()
            ))
        };
        roots.iter().find_map(below).ok_or_else(outside)
    }

    /// Returns the row's path for the source of a copy. Symlinks on the way are followed.
    pub(super) fn source(self, rows: &[Row], path: &str) -> io::Result<PathBuf> {
        let follow = |wanted: &PathBuf| {
            wanted
                .ancestors()
                .skip(usize::from(!names_target(path)))
                .find_map(|link| {
                    let Content::Symlink(target) = &snapshot::find(rows, bytes_of(&self.stored(link).ok()?))?.content
                    else {
                        return None;
                    };
                    // An absolute target depends on where the volume is mounted.
                    let target = Some(path_of(target)).filter(|target| self != Self::Volume || target.is_relative())?;
                    Some(normal(
                        &link.parent()?.join(target).join(wanted.strip_prefix(link).ok()?),
                    ))
                })
        };
        let steps = std::iter::successors(Some(self.absolute(path)), follow);
        let steps = steps
            .take(LINKS_MAX)
            .take_while(|step| bytes_of(step).len() <= PATH_BYTES_MAX);
        self.stored(&steps.last().ok_or(io::ErrorKind::InvalidFilename)?)
    }

    /// Returns the row's path for the destination of a copy, and whether the source goes inside it.
    pub(super) fn destination(self, rows: &[Row], path: &str) -> io::Result<(PathBuf, bool)> {
        let stored = self.stored(&self.absolute(path))?;
        let existing = snapshot::find(rows, bytes_of(&stored)).map(|row| &row.content);
        // The image is not at hand, and a new entry could hide one of its directories, or a symlink such as /bin.
        if stored.starts_with(LAYER) && (existing.is_none() || stored == Path::new(LAYER)) {
            return Err(io::Error::other(format!(
                "{path}: outside {WORKSPACE} and /tmp, the destination must be a file or directory that the workspace has written; \
                 start it, for example with --no-gpu, to copy anywhere"
            )));
        }
        let is_inside = is_top(&stored) || existing == Some(&Content::Directory) || path.ends_with('/');
        Ok((stored, is_inside))
    }
}

/// Whether a directory exists even if no row has it yet.
pub(super) fn is_top(stored: &Path) -> bool {
    [WORK, TMP].map(Path::new).contains(&stored)
}

fn has_valid_names(row: &Row) -> bool {
    let fits = |text: &[u8], bytes_max| (1..=bytes_max).contains(&text.len()) && !text.contains(&0);
    !matches!(&row.content, Content::Symlink(target) if !fits(target, PATH_BYTES_MAX))
        && snapshot::components(&row.path)
            .enumerate()
            .all(|(depth, name)| depth < DEPTH_MAX && fits(name, NAME_BYTES_MAX))
}

fn check_names(row: &Row) -> Result<(), String> {
    (has_valid_names(row) && row.path.len() <= PATH_BYTES_MAX).then_some(()).ok_or_else(|| {
        format!("a name must have 1 to {NAME_BYTES_MAX} bytes, and a path 1 to {PATH_BYTES_MAX} bytes in fewer than {DEPTH_MAX} levels")
    })
}

/// Whether a working copy can have this row.
pub(crate) fn is_restorable(row: &Row) -> bool {
    let path = path_of(&row.path);
    let belongs = |top: &&Path| {
        if top.starts_with(path) {
            row.content == Content::Directory
        } else {
            path.starts_with(top)
        }
    };
    has_valid_names(row) && [WORK, TMP, LAYER].map(Path::new).iter().any(belongs)
}

/// A snapshot's rows while a copy is merged into them.
pub(super) struct Merge {
    /// Paths sort by component, as a snapshot's do.
    rows: BTreeMap<PathBuf, Row>,
    /// The snapshot's files that were overwritten. Their other names keep the old content.
    replaced: BTreeMap<Vec<u8>, Content>,
}

impl Merge {
    pub(super) fn new(rows: &[Row]) -> Self {
        let rows = rows.iter().map(|row| (path_of(&row.path).to_owned(), row.clone()));
        Self {
            rows: rows.collect(),
            replaced: BTreeMap::new(),
        }
    }

    /// Adds a row and its missing parents. It gets the owner of the file that it replaces, or else that of its directory.
    pub(super) fn add(&mut self, mut row: Row, cost: &mut Cost) -> io::Result<()> {
        let path = path_of(&row.path).to_owned();
        let shown: PathBuf = path.iter().skip(1 + usize::from(path.starts_with(LAYER))).collect();
        let invalid = |why: &str| io::Error::other(format!("{:.200}: {why}", shown.to_string_lossy()));
        check_names(&row).map_err(|why| invalid(&why))?;
        row.count(
            cost,
            row.extents().iter().map(|(_, chunk)| u64::from(chunk.bytes)).sum(),
        );
        cost.check().map_err(|error| invalid(&error.to_string()))?;
        if let Some(parent) = path.parent().filter(|parent| *parent != Path::new("")) {
            if self
                .rows
                .get(parent)
                .is_none_or(|parent| parent.content != Content::Directory)
            {
                let mode = if parent == Path::new(TMP) { 0o1777 } else { 0o755 };
                self.add(
                    Row {
                        modified: row.modified,
                        ..Row::new(bytes_of(parent), Content::Directory, mode)
                    },
                    cost,
                )?;
            }
            (row.uid, row.gid) = (self.rows[parent].uid, self.rows[parent].gid);
        }
        if let Some(old) = self.rows.get(&path) {
            match (&old.content, row.content == Content::Directory) {
                (Content::Directory, true) => {
                    row = Row {
                        mode: (old.mode & !0o777) | row.mode,
                        ..old.clone()
                    }
                }
                (Content::Directory, false) => return Err(invalid("a file cannot replace a directory")),
                // Mark the directory opaque, or image files that the workspace deleted would reappear.
                (Content::Whiteout, true) => row.attributes.push(("trusted.overlay.opaque".into(), "y".into())),
                (Content::Whiteout, false) => {}
                (_, true) => return Err(invalid("it is a file or a symlink, and symlinks are not followed")),
                (content, false) => {
                    (row.uid, row.gid) = (old.uid, old.gid);
                    self.replaced.entry(old.path.clone()).or_insert_with(|| content.clone());
                }
            }
        }
        // The text of a replaced row stays counted, because the copy keeps it in memory.
        cost.entries -= u64::from(self.rows.insert(path, row).is_some());
        Ok(())
    }

    pub(super) fn finish(mut self) -> Vec<Row> {
        let relink = |mut row: Row| {
            if let Content::HardLink(original) = &row.content
                && let Some(content) = self.replaced.get_mut(original)
            {
                row.content = content.clone();
                // The first remaining name becomes the original of the others.
                if matches!(content, Content::File(..)) {
                    *content = Content::HardLink(row.path.clone());
                }
            }
            row
        };
        self.rows.into_values().map(relink).collect()
    }
}

#[cfg(test)]
mod properties;

#[cfg(test)]
mod tests {
    use super::*;

    const IMAGE: Layout = Layout::Workspace { has_image: true };

    /// `a/` is a directory, `a>b` a symlink, `a=b` a hard link, `a!` a whiteout, and `a:3` a file of that size.
    fn rows(list: &str) -> Vec<Row> {
        let row = |word: &str| {
            let (path, rest) = word.split_at(word.find(['>', '=', '!', ':']).unwrap_or(word.len() - 1));
            let content = match rest.split_at(1) {
                (">", target) => Content::Symlink(target.into()),
                ("=", original) => Content::HardLink(original.into()),
                (":", bytes) => Content::File(bytes.parse().unwrap(), Vec::new()),
                ("!", _) => Content::Whiteout,
                _ => Content::Directory,
            };
            Row::new(path, content, 0o755)
        };
        list.split_whitespace().map(row).collect()
    }

    fn merged(old: &str, new: &str) -> io::Result<Vec<Row>> {
        let mut merge = Merge::new(&rows(old));
        rows(new)
            .into_iter()
            .try_for_each(|row| merge.add(row, &mut Cost::default()))?;
        Ok(merge.finish()).inspect(|rows| snapshot::validate(rows).unwrap())
    }

    #[test]
    fn a_copy_changes_only_the_paths_that_it_names() {
        // (the snapshot, the copied rows, the result), in the notation of `rows`.
        for (old, new, expected) in [
            ("", "w/a-b:1 w/a/b:2", "w/ w/a/ w/a/b:2 w/a-b:1"),
            ("w/ w/a:1 w/b>a", "w/ w/b:2", "w/ w/a:1 w/b:2"),
            ("a:1 b=a c=a d=a", "a:2 a:3 b:4", "a:3 b:4 c:1 d=c"),
        ] {
            assert_eq!(merged(old, new).unwrap(), rows(expected), "{old} + {new}");
        }
        for (old, new) in [
            ("a/", "a:1"),
            ("a:1", "a/"),
            ("a>b b/", "a/c:1"),
            ("", "a>"),
            ("", &format!("{:0256}:1", 0)),
        ] {
            assert!(merged(old, new).is_err(), "{old} + {new}");
        }
        assert_eq!(
            merged("a!", "a/b:1").unwrap()[0].attributes[0].0,
            b"trusted.overlay.opaque"
        );
    }

    #[test]
    fn paths_mean_what_they_do_in_the_workload() {
        let rows = rows("layer/ layer/upper/ layer/upper/etc/ work/ work/conf>/etc work/last>run work/run/");
        for (layout, path, stored) in [
            (Layout::Volume, "/../tmp", "work/tmp"),
            (Layout::Volume, "last", "work/last"),
            (Layout::Volume, "last/", "work/run"),
            (Layout::Volume, "conf/a", "work/conf/a"),
            (IMAGE, "~/conf/a", "layer/upper/etc/a"),
            (IMAGE, "../tmp", "tmp"),
        ] {
            assert_eq!(bytes_of(&layout.source(&rows, path).unwrap()), stored.as_bytes());
        }
        let inside = [".", "/tmp", "new/", "/etc", "new", "/bin/", "/"]
            .map(|path| IMAGE.destination(&rows, path).ok().map(|to| to.1));
        assert_eq!(
            inside,
            [Some(true), Some(true), Some(true), Some(true), Some(false), None, None]
        );
    }
}
