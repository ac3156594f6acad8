//! The tools that SSH sessions need in an image.
//!
//! `holdfast` serves their file transfers, but an image may have musl, an old glibc or no C library. So the container gets the host's
//! dynamic loader and libraries, read-only and outside its search path.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;
use std::{fs, io};

use super::{Bind, PROGRAMS, set_mode};
use crate::context::PUBLIC_DIR;
use crate::tree::Dir;

const LIBRARIES: &str = "/holdfast/lib";
const LOADER: &str = "ld.so";
/// A profile script that restores `PATH`. Debian's and Alpine's `/etc/profile` reset it, also in shells that tmux or VS
/// Code start.
const PROFILE: (&str, &str) = ("/etc/profile.d/00-holdfast.sh", "PATH=${HOLDFAST_PATH:-$PATH}\n");

/// Parses the output of `ldd` into names and paths.
fn parse(listing: &str) -> Vec<(String, PathBuf)> {
    let files = listing.lines().filter_map(|line| {
        let (file, _address) = line.trim().rsplit_once(" (")?;
        let (name, path) = file.split_once(" => ").unwrap_or((file, file));
        let name = Path::new(name).file_name()?.to_str()?;
        let name = if name.starts_with("ld-") || name.starts_with("ld64.") {
            LOADER
        } else {
            name
        };
        path.starts_with('/').then(|| (name.to_owned(), path.into()))
    });
    files.collect()
}

/// The loader and libraries of this program; none if it is static.
fn libraries() -> io::Result<&'static [(String, PathBuf)]> {
    static FOUND: OnceLock<Vec<(String, PathBuf)>> = OnceLock::new();
    if let Some(found) = FOUND.get() {
        return Ok(found);
    }
    let listed = Command::new("/proc/self/exe")
        .arg("--version")
        .env("LD_TRACE_LOADED_OBJECTS", "1")
        .output()?;
    Ok(FOUND.get_or_init(|| parse(&String::from_utf8_lossy(&listed.stdout))))
}

/// Creates the mount points in a run's public directory, and returns the mounts.
pub(super) fn binds(public: &Path, image: &Path) -> io::Result<Vec<Bind>> {
    let (directory, mut binds) = (public.join("lib"), Vec::new());
    fs::create_dir_all(&directory).and_then(|()| set_mode(&directory, 0o755))?;
    for (name, path) in libraries()?.iter().filter(|(_, path)| path.is_file()) {
        fs::write(directory.join(name), "")?;
        binds.push(Bind::new(path.canonicalize()?, Path::new(LIBRARIES).join(name), false));
    }
    if Dir::open(image, None)
        .and_then(|root| root.descend("etc/profile.d".as_ref()))
        .is_ok()
    {
        let file = directory.join("profile.sh");
        fs::write(&file, PROFILE.1).and_then(|()| set_mode(&file, 0o644))?;
        binds.push(Bind::new(file, PROFILE.0, false));
    }
    Ok(binds)
}

/// Returns the command line that starts `holdfast` inside the container of the run at `directory`.
pub(crate) fn program(directory: &Path) -> Vec<String> {
    let mut words = Vec::new();
    if directory.join(PUBLIC_DIR).join("lib").join(LOADER).exists() {
        words.extend([&format!("{LIBRARIES}/{LOADER}"), "--library-path", LIBRARIES].map(str::to_owned));
    }
    words.push(format!("{PROGRAMS}/holdfast"));
    words
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn libraries_keep_their_sonames_and_the_loader_gets_a_fixed_name() {
        let listing =
            "\tlinux-vdso.so.1 (0x1)\n\tlibc.so.6 => /lib/libc.so.6 (0x2)\n\t/lib64/ld-linux-x86-64.so.2 (0x3)\n";
        let expected = [("libc.so.6", "/lib/libc.so.6"), (LOADER, "/lib64/ld-linux-x86-64.so.2")];
        assert_eq!(
            parse(listing),
            expected.map(|(name, path)| (name.to_owned(), PathBuf::from(path)))
        );
        assert!(parse("holdfast 0.1.0\n").is_empty());
    }
}
