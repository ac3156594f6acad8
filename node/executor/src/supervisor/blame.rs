//! Attributes a failed launch to the tenant or to the node.
//!
//! A failure that would recur on any node ends the lease with exit code 126 or 127, as in a shell. Other failures count
//! against the node, and the lease is retried elsewhere.

use std::io;
use std::path::Path;

use super::spec::Spec;
use super::{checkpoint_path, process};

/// The POSIX shell's exit code for a missing program.
const EXIT_NOT_FOUND: i32 = 127;
/// The POSIX shell's exit code for a program that cannot be executed.
pub(super) const EXIT_NOT_EXECUTABLE: i32 = 126;

/// Describes a failed launch, with an exit code if the tenant is at fault. Without this distinction, a mistyped path
/// would take one node after another out of service.
pub(super) fn launch_fault(spec: &Spec, dir: &Path, errno: i32) -> (String, Option<i32>) {
    let program = &spec.argv[0]; // A validated spec has one.
    let error = io::Error::from_raw_os_error(errno);
    if let Some(cwd) = spec.cwd.as_ref().filter(|cwd| !is_enterable(cwd)) {
        let text = format!(
            "the working directory {} cannot be entered on this node; check that it exists and that the daemon's user has access",
            cwd.display()
        );
        return (text, Some(EXIT_NOT_EXECUTABLE));
    }
    let cwd = process::work_dir(spec, dir);
    if !cwd.is_dir() {
        return (
            format!("the working directory {} no longer exists", cwd.display()),
            None,
        );
    }
    match error.kind() {
        _ if errno == checkpoint_path::UNUSABLE_ERRNO => (
            "the command was not started, because its --checkpoint-dir cannot be used".to_owned(),
            Some(EXIT_NOT_EXECUTABLE),
        ),
        io::ErrorKind::NotFound if program.contains('/') && Path::new(program).exists() => (
            format!("command {program} names an interpreter that does not exist on this node"),
            Some(EXIT_NOT_FOUND),
        ),
        io::ErrorKind::NotFound if program.contains('/') => (
            format!("command not found: {program} does not exist{}", shell_hint(program)),
            Some(EXIT_NOT_FOUND),
        ),
        io::ErrorKind::NotFound => {
            let path = spec.env.get("PATH").map(String::as_str).unwrap_or_default();
            let text = format!(
                "command not found: {program} (searched in PATH={path}){}",
                shell_hint(program)
            );
            (text, Some(EXIT_NOT_FOUND))
        }
        _ if is_tenant_error(errno) => (
            format!("command {program} may not be executed: {error}"),
            Some(EXIT_NOT_EXECUTABLE),
        ),
        _ => (format!("command {program} could not be started: {error}"), None),
    }
}

/// Like `launch_fault`, for a container, whose runtime has printed the details. An image can make any of runc's steps
/// fail, so the daemon runs a test container and a second launch to decide whether the node is at fault.
pub(super) fn container_fault(spec: &Spec, errno: i32) -> (String, Option<i32>) {
    match errno {
        nix::libc::ENOENT => (
            format!("command not found: {}{}", spec.argv[0], shell_hint(&spec.argv[0])),
            Some(EXIT_NOT_FOUND),
        ),
        nix::libc::ENOEXEC => (
            format!(
                "command {} is not executable; use `chmod +x`, or name its interpreter",
                spec.argv[0]
            ),
            Some(EXIT_NOT_EXECUTABLE),
        ),
        nix::libc::EACCES => (
            "the container could not be started".to_owned(),
            Some(EXIT_NOT_EXECUTABLE),
        ),
        _ => (
            format!("cannot start a container: {}", io::Error::from_raw_os_error(errno)),
            None,
        ),
    }
}

/// A suffix for a missing program whose name looks like a quoted command line.
fn shell_hint(program: &str) -> &'static str {
    match program.contains(char::is_whitespace) {
        true => "; to run a shell command line, use `sh -c 'COMMAND'`",
        false => "",
    }
}

fn is_enterable(dir: &Path) -> bool {
    dir.is_dir() && nix::unistd::access(dir, nix::unistd::AccessFlags::X_OK).is_ok()
}

/// Whether an error of `execve` is about the file, the arguments or the environment that the tenant named.
fn is_tenant_error(errno: i32) -> bool {
    use nix::errno::Errno;
    matches!(
        Errno::from_raw(errno),
        Errno::EACCES
            | Errno::EPERM
            | Errno::ENOEXEC
            | Errno::ENOTDIR
            | Errno::EISDIR
            | Errno::ELOOP
            | Errno::ENAMETOOLONG
            | Errno::E2BIG
            | Errno::ETXTBSY
    )
}
