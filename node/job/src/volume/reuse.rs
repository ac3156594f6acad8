//! Reduces an indexed directory to what it has in common with a snapshot, so that a restore writes only the rest.

use std::fs::File;
use std::io;
use std::path::Path;

use holdfast_base::share::Party;
use holdfast_checkpoint::listing::Listing;
use holdfast_checkpoint::listing::path::{Cursor, at, compare, open_directory};
use holdfast_checkpoint::snapshot::capture::Tree;
use holdfast_checkpoint::snapshot::{Content, Row};
use holdfast_executor::supervisor::setup::LAYER_DIR;
use holdfast_proto::id::TenantId;
use rustix::fs::{self, AtFlags};

use super::capture::{TOPS, WorkingCopy};
use super::index;
use super::owners::Owners;

const DEFAULT_ACL: &[u8] = b"system.posix_acl_default";

fn position(rows: &[Row], path: &[u8]) -> Option<usize> {
    rows.binary_search_by(|row| compare(&row.path, path)).ok()
}

/// Lists a directory while its index loads. A takeover waits for both.
fn recall(root: &File, directory: &Path, tenant: &TenantId) -> io::Result<Tree> {
    std::thread::scope(|scope| {
        let index = std::thread::Builder::new().spawn_scoped(scope, || index::load(directory))?;
        let listing = Listing::of(root, &TOPS, &Party::Tenant(tenant.clone()))?;
        let index = index.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
        Ok(Tree::recall(listing, index))
    })
}

/// Deletes the entries that differ from `rows`, and returns for each row whether it is there. The restore must still apply the
/// directories' metadata.
pub(super) fn prune(directory: &Path, tenant: &TenantId, owners: Owners, rows: &[Row]) -> io::Result<Vec<bool>> {
    let root = File::open(directory)?;
    let tree = recall(&root, directory, tenant)?;
    let source = WorkingCopy::new(directory, owners, None);
    let (mut kept, mut stale, mut cursor) = (
        vec![false; rows.len()],
        Vec::<(Vec<u8>, AtFlags)>::new(),
        Cursor::new(&root),
    );
    position(rows, LAYER_DIR.as_bytes())
        .into_iter()
        .for_each(|at| kept[at] = true);
    // The last stale directory that is in no other, with a slash.
    let mut stale_parent = vec![b'/'];
    // Both lists are sorted.
    let mut next = 0;
    for found in tree.into_rows(&source) {
        let is_earlier = |row: &&Row| compare(&row.path, &found.path).is_lt();
        next += rows[next..].iter().take_while(is_earlier).count();
        let is_same = |row: &Row| match (&row.content, &found.content) {
            (Content::Directory, Content::Directory) => Tree::is_recalled(&found) && row.attributes == found.attributes,
            (Content::HardLink(original), _) => {
                row.content == found.content && position(rows, original).is_some_and(|at| kept[at])
            }
            _ => *row == found,
        };
        let is_orphan = found.path.starts_with(&stale_parent);
        match (rows
            .get(next)
            .filter(|row| row.path == found.path && !is_orphan && is_same(row)))
        .map(|_| next)
        {
            Some(position) => {
                kept[position] = true;
                // New entries would inherit it.
                if found.attributes.iter().any(|(name, _)| name == DEFAULT_ACL) {
                    let opened = cursor
                        .parent(&found.path)
                        .and_then(|(parent, name)| open_directory(parent, name));
                    opened
                        .and_then(|opened| fs::fremovexattr(opened, DEFAULT_ACL))
                        .map_err(at(&found.path))?;
                }
            }
            None if found.content == Content::Directory => {
                if !is_orphan {
                    stale_parent = [&found.path[..], b"/"].concat();
                }
                stale.push((found.path, AtFlags::REMOVEDIR));
            }
            None => stale.push((found.path, AtFlags::empty())),
        }
    }
    for (path, flags) in stale.into_iter().rev() {
        let removed = cursor
            .parent(&path)
            .and_then(|(parent, name)| fs::unlinkat(parent, name, flags));
        removed.map_err(at(&path))?;
    }
    Ok(kept)
}
