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

/// Each supervisor with placeholders needs a fanotify group, and the kernel limits root's, to 128 by default.
const GROUPS_MAX_FILE: &str = "/proc/sys/fs/fanotify/max_user_groups";
const GROUPS_MAX: usize = 128;
/// Left for other programs.
const SPARE_GROUPS: usize = 32;

/// Whether the files below a directory can be placeholders of a table, on a node with this many runs. `in_overlay` if it
/// is an overlay's upper layer.
pub fn has_tables(directory: &Path, runs: usize, in_overlay: bool) -> bool {
    static REPORTS_OVERLAYS: OnceLock<bool> = OnceLock::new();
    let groups_max = fs::read_to_string(GROUPS_MAX_FILE)
        .ok()
        .and_then(|text| text.trim().parse().ok());
    let has_handles = || {
        let (_, root) = Filler::mount(directory)?;
        Handle::of(&root)?.open(&root, OFlags::PATH)
    };
    let in_thread = || std::thread::scope(|scope| scope.spawn(|| reports_overlays(directory)).join());
    runs + SPARE_GROUPS <= groups_max.unwrap_or(GROUPS_MAX)
        && matches!(has_handles(), Ok(Some(_)))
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
