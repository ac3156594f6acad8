//! Lists a directory as it was at one moment, although the job may save any number of times during a listing.

use std::collections::BTreeMap;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::io;
use std::path::Path;

use holdfast_storage::disk::Disk;

use super::format;
use crate::names;
use crate::platform::{Kind, Platform, Stat, as_placeholder};

/// Limits relisting, so that a directory that never stops changing is still checkpointed.
const REPEATS_MAX: usize = 3;

/// An entry, with its target if it is a symlink or a pointer file.
type Found = (Stat, Option<String>);

#[derive(Default)]
pub(super) struct View {
    /// The fingerprint that the last two listings agreed on.
    confirmed: Option<u64>,
    /// Symlinks and pointer files, as read before the last listing.
    references: BTreeMap<String, Found>,
}

fn is_reference(stat: &Stat) -> bool {
    stat.kind == Kind::Link || (stat.kind == Kind::File && names::is_pointer(names::split(&stat.path).1))
}

/// Hashes the paths, and the stamps of symlinks and pointer files. Changes to other files show in their age instead.
fn fingerprint(listed: &[Stat]) -> u64 {
    let hasher = BuildHasherDefault::<DefaultHasher>::default();
    let hash = |stat: &Stat| hasher.hash_one((&stat.path, is_reference(stat).then_some(stat.stamp)));
    listed.iter().map(hash).fold(0, u64::wrapping_add)
}

impl View {
    /// Lists until two listings agree. If none do, symlinks and pointer files keep their targets from before the last
    /// listing, so that they never point to an unlisted step.
    pub(super) fn list(&mut self, disk: &dyn Disk, platform: &dyn Platform, root: &Path) -> io::Result<Vec<Found>> {
        let target = |stat: &Stat| match stat.kind {
            Kind::Link => platform.read_link(root, &stat.path),
            _ if is_reference(stat) => {
                let file = disk.open_beneath(root, &stat.path).ok()?;
                as_placeholder(root, file.native())
                    .is_none()
                    .then(|| format::inspect(&*file, stat).1)?
            }
            _ => None,
        };
        let mut listed = platform.list(root)?;
        let mut now = fingerprint(&listed);
        for _ in 0..REPEATS_MAX {
            // A simulated listing takes no time.
            if self.confirmed == Some(now) || !platform.is_native() {
                break;
            }
            let read = |stat: Stat| target(&stat).map(|target| (stat.path.clone(), (stat, Some(target))));
            let references = listed.into_iter().filter(is_reference).filter_map(read).collect();
            listed = platform.list(root)?;
            let before = std::mem::replace(&mut now, fingerprint(&listed));
            (self.confirmed, self.references) = ((before == now).then_some(now), references);
        }
        let resolve = |stat: Stat| match self.references.get(&stat.path) {
            Some(earlier) => earlier.clone(),
            None => {
                let target = target(&stat);
                (stat, target)
            }
        };
        Ok(listed.into_iter().map(resolve).collect())
    }
}
