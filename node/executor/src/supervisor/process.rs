//! System calls for the supervisor and its guard: pipes, forks, namespaces and pre-exec setup.
//!
//! The supervisor must stay single-threaded. A fork then copies no held lock, and `PDEATHSIG`, which tracks the
//! spawning thread, tracks the whole process.

use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, BorrowedFd};
use std::path::{Path, PathBuf};

use nix::fcntl::OFlag;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sched::{CloneFlags, unshare};
use nix::sys::signal::{SigHandler, SigSet, Signal, kill, signal};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use nix::sys::wait::{WaitStatus, waitpid};
use nix::unistd::{ForkResult, Pid, fork, getgid, getppid, getuid, pipe2, setsid};
use rustix::process::{Resource, Rlimit, setrlimit};

use super::clock;
use super::record::{Namespace, WORK_DIR};
use super::setup::{WORKSPACE_PATH, WORKSPACE_VARIABLE};
use super::spec::{NamespaceChoice, Spec};
use crate::priority::Demotion;

/// A close-on-exec pipe; both ends as files.
pub(super) fn pipe(flags: OFlag) -> io::Result<(File, File)> {
    let (read, write) = pipe2(OFlag::O_CLOEXEC | flags)?;
    Ok((read.into(), write.into()))
}

/// Which side of a fork this is.
pub(super) enum ForkSide {
    /// The parent, with the child's pid.
    Parent(Pid),
    Child,
}

/// Forks this single-threaded process.
pub(super) fn fork_self() -> nix::Result<ForkSide> {
    // SAFETY: the supervisor and everything it forks has exactly one thread (it is dispatched at the top of `main`,
    // before any runtime starts), so the child may do anything that the parent may.
    match unsafe { fork() }? {
        ForkResult::Parent { child } => Ok(ForkSide::Parent(child)),
        ForkResult::Child => Ok(ForkSide::Child),
    }
}

/// Waits until one of the descriptors is readable, or the timeout.
pub(super) fn wait_readable(fds: &[BorrowedFd<'_>], timeout: PollTimeout) {
    let mut polled: Vec<PollFd<'_>> = fds.iter().map(|fd| PollFd::new(*fd, PollFlags::POLLIN)).collect();
    // `EINTR` is harmless, because every caller rechecks all of its sources.
    let _ = poll(&mut polled, timeout);
}

/// Blocks signals and returns a signalfd for them. The guard inherits the mask, and resets it for the workload.
pub(super) fn signals(which: &[Signal]) -> nix::Result<SignalFd> {
    let mask: SigSet = which.iter().copied().collect();
    mask.thread_block()?;
    SignalFd::with_flags(&mask, SfdFlags::SFD_CLOEXEC | SfdFlags::SFD_NONBLOCK)
}

/// Makes the next child of this process the init of a PID namespace, if that is permitted in any way.
pub(crate) fn enter_namespace(choice: NamespaceChoice) -> Namespace {
    if choice == NamespaceChoice::Off {
        return Namespace::None;
    }
    if unshare(CloneFlags::CLONE_NEWPID).is_ok() {
        return Namespace::Pid;
    }
    // Ubuntu's AppArmor policy can allow the namespace and deny its id maps. There is no way back out, so a child tries first.
    match try_in_child(enter_user_namespace).and_then(|()| enter_user_namespace()) {
        Ok(()) => Namespace::UserPid,
        Err(_) => Namespace::None,
    }
}

fn enter_user_namespace() -> io::Result<()> {
    let (uid, gid) = (getuid(), getgid());
    unshare(CloneFlags::CLONE_NEWUSER)?;
    // Map the ids to themselves, so that file ownership is unchanged.
    std::fs::write("/proc/self/setgroups", "deny")?;
    std::fs::write("/proc/self/uid_map", format!("{uid} {uid} 1"))?;
    std::fs::write("/proc/self/gid_map", format!("{gid} {gid} 1"))?;
    Ok(unshare(CloneFlags::CLONE_NEWPID)?)
}

/// Runs an irreversible step in a fork of this single-threaded process and returns its result.
pub(crate) fn try_in_child(step: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
    let ForkSide::Parent(child) = fork_self()? else {
        let errno = step().err().map(|error| error.raw_os_error().unwrap_or(nix::libc::EIO));
        std::process::exit(errno.unwrap_or(0));
    };
    match waitpid(child, None)? {
        WaitStatus::Exited(_, 0) => Ok(()),
        WaitStatus::Exited(_, errno) => Err(io::Error::from_raw_os_error(errno)),
        _ => Err(io::Error::other("the trial process was killed")),
    }
}

/// Runs a step that may block in a fork, and returns the bytes that it wrote. The fork is killed at the timeout, and the
/// caller must reap it in either case.
pub(super) fn output_of_child(timeout_ms: u16, step: impl FnOnce(&File) -> io::Result<()>) -> io::Result<Vec<u8>> {
    let deadline_ms = clock::boot_ms() + u64::from(timeout_ms);
    let (mut reader, writer) = pipe(OFlag::empty())?;
    let ForkSide::Parent(child) = fork_self()? else {
        drop(reader);
        // The fork shares the supervisor's pipes, so it would hide the supervisor's death from the guard.
        let failed = nix::sys::prctl::set_pdeathsig(Signal::SIGKILL).is_err() || step(&writer).is_err();
        std::process::exit(failed.into());
    };
    drop(writer);
    let mut output = Vec::new();
    let result = rustix::io::ioctl_fionbio(&reader, true).map_err(io::Error::from);
    let result = result.and_then(|()| {
        loop {
            let left_ms = u16::try_from(deadline_ms.saturating_sub(clock::boot_ms())).unwrap_or(timeout_ms);
            wait_readable(&[reader.as_fd()], left_ms.into());
            match reader.read_to_end(&mut output) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock && left_ms > 0 => {}
                result => break result,
            }
        }
    });
    let _ = kill(child, Signal::SIGKILL);
    result.map(|_| output)
}

/// The workload's working directory.
pub(crate) fn work_dir(spec: &Spec, run_dir: &Path) -> PathBuf {
    let workspace = spec.env.get(WORKSPACE_VARIABLE).filter(|path| *path == WORKSPACE_PATH);
    spec.cwd
        .clone()
        .or(workspace.map(PathBuf::from))
        .unwrap_or_else(|| run_dir.join(WORK_DIR))
}

/// The priority demotion for a lease's processes. CPU-only leases are the OOM killer's first victims.
pub(crate) fn demotion(spec: &Spec) -> Demotion {
    match spec.is_cpu_only() {
        true => Demotion::expendable(),
        false => Demotion::default(),
    }
}

/// Prepares a forked child to exec the workload: it starts a session, joins the cgroup and will die with its guard.
///
/// A container's own configuration decides whether setuid programs work in it.
pub(crate) fn prepare_exec(join_files: &[File], guard: Pid, is_container: bool) -> io::Result<()> {
    // `Command` keeps the signal mask, and the guard blocks the signals that it reads through its signalfd.
    SigSet::empty().thread_set_mask()?;
    // Ignored signals survive exec, and a daemon started with `nohup` or `&` ignores some.
    for each in Signal::iterator().filter(|each| !matches!(each, Signal::SIGKILL | Signal::SIGSTOP)) {
        // SAFETY: the default disposition runs no code in this process.
        unsafe { signal(each, SigHandler::SigDfl) }?;
    }
    setsid()?;
    for mut file in join_files {
        file.write_all(b"0")?;
    }
    nix::sys::prctl::set_pdeathsig(Signal::SIGKILL)?;
    if getppid() != guard {
        // The guard died before `PDEATHSIG` was set, so the signal would never arrive.
        return Err(io::Error::from_raw_os_error(nix::errno::Errno::ESRCH as i32));
    }
    if !is_container {
        nix::sys::prctl::set_no_new_privs()?;
    }
    // A core file of a process with a GPU's memory mapped would fill the disk.
    setrlimit(
        Resource::Core,
        Rlimit {
            current: Some(0),
            maximum: Some(0),
        },
    )?;
    Ok(())
}
