//! Mounts a container's root, and for a sandbox everything else that runc could not from inside a user namespace.
//!
//! Paths are relative to the bundle, so that no comma or colon in the data directory's name reaches the mount options.

use std::ffi::CString;
use std::fs::{self, File, Permissions};
use std::io::{self, Read};
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown, symlink};
use std::path::Path;

use holdfast_base::tree::Dir;
use nix::errno::Errno;
use nix::libc;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sched::{CloneFlags, unshare};
use nix::sys::signal::{Signal, kill};
use nix::sys::stat::{Mode, SFlag, makedev, mknod};
use nix::sys::wait::waitpid;
use rustix::fs::{OFlags, ResolveFlags};
use serde_json::{Value, json};

use crate::image_setup::{IMAGE_MOUNT, Lower, Overlay};
use crate::supervisor::process::{self, ForkSide};
use crate::supervisor::record::WORK_DIR;
use crate::supervisor::setup::{Extras, IdMap, LAYER_DIR, ROOT_MOUNT, STAGE, UPPER_DIR};
use crate::supervisor::shutdown;

/// Opens a new user namespace with this mapping.
fn user_namespace(ids: IdMap) -> io::Result<File> {
    let (mut entered, notify) = io::pipe()?;
    let ForkSide::Parent(child) = process::fork_self()? else {
        // If this fails, the parent's write of `uid_map` reports it.
        let _ = unshare(CloneFlags::CLONE_NEWUSER);
        drop(notify);
        loop {
            nix::unistd::pause();
        }
    };
    drop(notify);
    let lines = ids
        .ranges()
        .map(|(inside, host, count)| format!("{inside} {host} {count}\n"));
    let map: String = lines.collect();
    let opened = entered.read_to_end(&mut Vec::new()).and_then(|_| {
        fs::write(format!("/proc/{child}/uid_map"), &map)?;
        fs::write(format!("/proc/{child}/gid_map"), &map)?;
        File::open(format!("/proc/{child}/ns/user"))
    });
    kill(child, Signal::SIGKILL)?;
    waitpid(child, None)?;
    opened
}

/// Mounts a private copy of a tree at a new `target`, with more restrictions and, with `users`, its owners mapped.
fn bind(source: &Path, target: &Path, restrictions: u64, user_ns: Option<&File>) -> io::Result<()> {
    match source.metadata()?.is_dir() {
        true => fs::create_dir(target)?,
        false => drop(File::create(target)?),
    }
    let [source, target] = [source, target].map(|path| CString::new(path.as_os_str().as_bytes()));
    let (source, target, recursive) = (source?, target?, libc::AT_RECURSIVE.cast_unsigned());
    let attributes = libc::mount_attr {
        attr_set: restrictions | user_ns.map_or(0, |_| libc::MOUNT_ATTR_IDMAP),
        attr_clr: 0,
        propagation: libc::MS_PRIVATE,
        userns_fd: user_ns.map_or(0, |user_ns| user_ns.as_raw_fd().cast_unsigned().into()),
    };
    let (cwd, empty_path) = (libc::AT_FDCWD, c"".as_ptr());
    let (open_flags, setattr_flags) = (
        libc::OPEN_TREE_CLONE | libc::OPEN_TREE_CLOEXEC | recursive,
        libc::AT_EMPTY_PATH.cast_unsigned() | recursive,
    );
    // SAFETY: the calls only read the strings and the attributes, and the first returns a new descriptor.
    unsafe {
        let tree = Errno::result(libc::syscall(libc::SYS_open_tree, cwd, source.as_ptr(), open_flags))?;
        let tree = OwnedFd::from_raw_fd(tree as i32);
        let (fd, size) = (tree.as_raw_fd(), size_of_val(&attributes));
        Errno::result(libc::syscall(
            libc::SYS_mount_setattr,
            fd,
            empty_path,
            setattr_flags,
            &raw const attributes,
            size,
        ))?;
        Errno::result(libc::syscall(
            libc::SYS_move_mount,
            fd,
            empty_path,
            cwd,
            target.as_ptr(),
            libc::MOVE_MOUNT_F_EMPTY_PATH,
        ))?;
    }
    Ok(())
}

/// Mounts the pinned directories, and takes the detached file systems out of this namespace.
pub(super) fn host(extras: &Extras) -> io::Result<()> {
    for pinned in &extras.pinned {
        let found = bind(&pinned.source, pinned.name.as_ref(), 0, None).and_then(|()| fs::metadata(&pinned.name));
        let expected = (pinned.identity.device, pinned.identity.inode);
        let checked = found.and_then(|found| match (found.dev(), found.ino()) == expected {
            true => Ok(()),
            false => Err(io::Error::other("its file system was unmounted")),
        });
        checked.map_err(|error| io::Error::other(format!("{}: {error}", pinned.source.display())))?;
    }
    extras.detached.iter().try_for_each(|point| {
        match umount2(point, MntFlags::MNT_DETACH | MntFlags::UMOUNT_NOFOLLOW) {
            // It went with its parent, or the operator has unmounted it.
            Ok(()) | Err(Errno::EINVAL | Errno::ENOENT) => Ok(()),
            Err(errno) => Err(errno.into()),
        }
    })
}

fn overlay(lower: &str, upper: &str, work: &str, target: &str) -> io::Result<()> {
    fs::create_dir_all(work).and_then(|()| fs::create_dir_all(target))?;
    // Outputs are read from the upper layer, which must have whole files under their own paths, whatever the kernel's defaults.
    // An index would tie a workspace's layer to one unpacked copy of its image.
    let options = format!("lowerdir={lower},upperdir={upper},workdir={work},redirect_dir=off,metacopy=off,index=off");
    Ok(mount(
        Some("overlay"),
        target,
        Some("overlay"),
        MsFlags::MS_NODEV,
        Some(&*options),
    )?)
}

/// Mounts the image below a writable layer. Without an image, the root is empty but for its mounts.
pub(super) fn root(image: Option<&Path>, run_dir: &Path, extras: &Extras, overlays: &[Overlay]) -> io::Result<()> {
    let owner = extras.ids.map(|ids| ids.root);
    let Some(image) = image else {
        return fs::create_dir(ROOT_MOUNT).and_then(|()| chown(ROOT_MOUNT, owner, owner));
    };
    match extras.ids.filter(|_| extras.idmapped) {
        Some(ids) => bind(image, IMAGE_MOUNT.as_ref(), 0, Some(&user_namespace(ids)?))?,
        None => symlink(image, IMAGE_MOUNT)?,
    }
    symlink(run_dir, "run")?;
    let upper = format!("run/{LAYER_DIR}/{UPPER_DIR}");
    // These cover whatever the image has there: runc would follow a symlink such as one to /proc/1/root.
    for name in ["", "dev", "holdfast", "proc", "sys", "workspace"] {
        let path = Path::new(&upper).join(name);
        // The layer may come from a tenant's snapshot.
        if path.symlink_metadata().is_ok_and(|found| !found.is_dir()) {
            fs::remove_file(&path)?;
        }
        fs::create_dir_all(&path).and_then(|()| chown(path, owner, owner))?;
    }
    // The layer's top is the container's `/`, which some images let their own user write.
    let top = Path::new(IMAGE_MOUNT).metadata()?;
    chown(&upper, Some(top.uid()), Some(top.gid()))?;
    fs::set_permissions(&upper, Permissions::from_mode(top.mode() | 0o755))?;
    // As a layer, `shutdown` leaves no mount point in a snapshot. As the lowest, it changes nothing that the image has.
    let lower = match run_dir.join(shutdown::TREE).exists() {
        true => format!("{IMAGE_MOUNT}:run/{}", shutdown::TREE),
        false => IMAGE_MOUNT.to_owned(),
    };
    overlay(&lower, &upper, &format!("run/{LAYER_DIR}/work"), ROOT_MOUNT)?;
    for each in overlays {
        let open = |lower: &Lower| Dir::open(&lower.root, None)?.descend(&lower.path)?.handle("".as_ref());
        // Another of the tenant's workloads may have just deleted a cache.
        let opened: Vec<_> = each.lower.iter().flat_map(open).collect();
        // Descriptors keep the tenant's names out of the options.
        let path_of = |fd: &OwnedFd| format!("/proc/self/fd/{}", fd.as_raw_fd());
        let lower = Vec::from_iter(opened.iter().map(path_of)).join(":");
        let upper = File::open(Path::new("run").join(&each.upper))?.into();
        overlay(
            &lower,
            &path_of(&upper),
            &format!("run/{LAYER_DIR}/{}", each.name),
            &each.name,
        )?;
    }
    Ok(())
}

/// Opens the source of a bind mount. Follows no symlink in the working directory: the tenant can copy one there at any
/// time.
fn open_source(source: &Path, run_dir: &Path) -> io::Result<OwnedFd> {
    let (work, flags, mode) = (
        run_dir.join(WORK_DIR),
        OFlags::PATH | OFlags::CLOEXEC,
        rustix::fs::Mode::empty(),
    );
    let Some(input) = source
        .strip_prefix(&work)
        .ok()
        .filter(|input| input.file_name().is_some())
    else {
        return Ok(rustix::fs::open(source, flags, mode)?);
    };
    let inside = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS;
    Ok(rustix::fs::openat2(File::open(work)?, input, flags, mode, inside)?)
}

fn staged(name: &str, destination: &Value) -> Value {
    json!({ "destination": destination, "type": "bind", "source": format!("{STAGE}/{name}"), "options": ["rbind"] })
}

/// Creates a sandbox's mounts and devices inside the bundle, and rewrites `config` so that runc only bind-mounts them.
///
/// In the user namespace, runc can neither enter the data directory, nor make device nodes, nor mount `/proc` and `/sys` of
/// namespaces that the host owns. The kernel also locks the restrictions that are set here.
pub(super) fn stage(config: &mut Value, run_dir: &Path, ids: IdMap) -> io::Result<()> {
    let mut mounts: Vec<Value> = serde_json::from_value(config["mounts"].take())?;
    for (index, entry) in mounts.iter_mut().enumerate() {
        let (name, options) = (
            format!("mount-{index}"),
            entry["options"].as_array().cloned().unwrap_or_default(),
        );
        let has = |option: &str| options.iter().any(|known| known == option);
        let restricted = MsFlags::MS_NOSUID | MsFlags::MS_NODEV | MsFlags::MS_NOEXEC;
        let mount_new = |kind, flags, data: &str| {
            fs::create_dir(&name)?;
            io::Result::Ok(mount(Some(kind), &*name, Some(kind), flags, Some(data))?)
        };
        match entry["type"].as_str() {
            Some("proc") => mount_new("proc", restricted, "hidepid=2")?,
            Some("sysfs") => mount_new("sysfs", restricted | MsFlags::MS_RDONLY, "")?,
            _ if has("bind") || has("rbind") => {
                let known = [
                    ("ro", libc::MOUNT_ATTR_RDONLY),
                    ("nosuid", libc::MOUNT_ATTR_NOSUID),
                    ("nodev", libc::MOUNT_ATTR_NODEV),
                    ("noexec", libc::MOUNT_ATTR_NOEXEC),
                ];
                let restrictions = known
                    .iter()
                    .filter(|(option, _)| has(option))
                    .map(|(_, flag)| flag)
                    .sum();
                let source = Path::new(entry["source"].as_str().unwrap_or_default());
                let bound = open_source(source, run_dir).and_then(|source| {
                    let opened = format!("/proc/self/fd/{}", source.as_raw_fd());
                    bind(opened.as_ref(), name.as_ref(), restrictions, None)
                });
                bound.map_err(|error| io::Error::other(format!("{}: {error}", source.display())))?;
            }
            _ => continue,
        }
        *entry = staged(&name, &entry["destination"]);
    }
    let devices: Vec<Value> = serde_json::from_value(config["linux"]["devices"].take())?;
    for (index, device) in devices.iter().enumerate() {
        let (name, number) = (format!("device-{index}"), |key: &str| device[key].as_u64().unwrap_or(0));
        let kind = if device["type"] == "b" {
            SFlag::S_IFBLK
        } else {
            SFlag::S_IFCHR
        };
        mknod(&*name, kind, Mode::empty(), makedev(number("major"), number("minor")))?;
        chown(&name, Some(ids.root), Some(ids.root))?;
        fs::set_permissions(&name, Permissions::from_mode(0o666))?;
        mounts.push(staged(&name, &device["path"]));
    }
    config["mounts"] = json!(mounts);
    complete_dev()
}

/// In a user namespace, runc binds the standard device nodes from its own `/dev`. A minimal one may lack some.
fn complete_dev() -> io::Result<()> {
    const STANDARD: [(&str, u64, u64); 6] = [
        ("/dev/null", 1, 3),
        ("/dev/zero", 1, 5),
        ("/dev/full", 1, 7),
        ("/dev/random", 1, 8),
        ("/dev/urandom", 1, 9),
        ("/dev/tty", 5, 0),
    ];
    if STANDARD.iter().all(|(path, ..)| Path::new(path).exists()) {
        return Ok(());
    }
    let options = Some("mode=755,size=1m");
    mount(Some("tmpfs"), "/dev", Some("tmpfs"), MsFlags::MS_NOSUID, options)?;
    for (path, major, minor) in STANDARD {
        mknod(path, SFlag::S_IFCHR, Mode::empty(), makedev(major, minor))?;
        fs::set_permissions(path, Permissions::from_mode(0o666))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_symlink_in_the_working_directory_becomes_a_mount() {
        let run = tempfile::tempdir().unwrap();
        let (work, outside) = (run.path().join(WORK_DIR), run.path().join("outside"));
        for directory in [work.join("data/in"), outside.join("in")] {
            fs::create_dir_all(directory).unwrap();
        }
        symlink(&outside, work.join("link")).unwrap();
        let opens = |path| open_source(&work.join(path), run.path()).is_ok();
        assert_eq!(["", "data/in"].map(opens), [true; 2]);
        assert_eq!(["link", "link/in", "../outside"].map(opens), [false; 3]);
    }
}
