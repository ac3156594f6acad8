//! Finds out whether this host can restore a snapshot as placeholders.

use std::fs::{self, File};
use std::io;
use std::path::Path;
use std::sync::OnceLock;

use nix::fcntl::AT_FDCWD;
use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};
use nix::sys::fanotify::{MarkFlags, MaskFlags};
use rustix::fs::OFlags;

use super::listen;
use super::table::{Filler, Handle};

/// The kernel limits a user's fanotify groups, to 128 by default. This many are left for runs that are about to start.
const SPARE_GROUPS: usize = 32;

/// Whether the files below a directory can be placeholders of a table. `in_overlay` if it is an overlay's upper layer.
pub fn has_tables(directory: &Path, in_overlay: bool) -> bool {
    static REPORTS_OVERLAYS: OnceLock<bool> = OnceLock::new();
    let check = || {
        let (_, root) = Filler::mount(directory)?;
        Handle::of(&root)?
            .open(&root, OFlags::PATH)?
            .ok_or(io::ErrorKind::NotFound)?;
        io::Result::Ok((0..SPARE_GROUPS).map(|_| listen([])).collect::<Result<Vec<_>, _>>()?)
    };
    let in_thread = || std::thread::scope(|scope| scope.spawn(|| reports_overlays(directory)).join());
    check().is_ok()
        && super::is_supported(directory)
        && (!in_overlay || *REPORTS_OVERLAYS.get_or_init(|| matches!(in_thread(), Ok(Ok(true)))))
}

/// Whether an open through an overlay is reported for the file in its layer, as it is from Linux 6.5. Leaves this thread in a
/// mount namespace of its own.
fn reports_overlays(directory: &Path) -> io::Result<bool> {
    let none = None::<&str>;
    unshare(CloneFlags::CLONE_FS | CloneFlags::CLONE_NEWNS)?;
    mount(none, "/", none, MsFlags::MS_REC | MsFlags::MS_PRIVATE, none)?;
    mount(Some("tmpfs"), directory, Some("tmpfs"), MsFlags::empty(), none)?;
    std::env::set_current_dir(directory)?;
    ["lower", "upper", "work", "merged"]
        .iter()
        .try_for_each(fs::create_dir)?;
    fs::write("upper/file", "")?;
    let options = Some("lowerdir=lower,upperdir=upper,workdir=work");
    mount(Some("overlay"), "merged", Some("overlay"), MsFlags::empty(), options)?;
    let group = listen([])?;
    group.mark(
        MarkFlags::FAN_MARK_ADD,
        MaskFlags::FAN_OPEN,
        AT_FDCWD,
        Some("upper/file"),
    )?;
    File::open("merged/file")?;
    Ok(group.read_events().is_ok_and(|events| !events.is_empty()))
}
