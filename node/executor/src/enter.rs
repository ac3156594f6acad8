//! Access to a running workload from outside: exec, standard input, port connections and kill.

pub mod session;

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::{self, File, OpenOptions};
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpStream};
use std::os::fd::{AsFd, AsRawFd};
use std::os::unix::fs::{FileTypeExt, OpenOptionsExt};
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use nix::poll::{PollFd, PollFlags, poll};
use nix::sched::{CloneFlags, setns};
use nix::sys::signal::{SigSet, Signal, killpg};
use nix::unistd::Pid;
use socket2::{Domain, SockAddr, Socket, Type};

use crate::cgroup::delegation;
use crate::procfs;
use crate::supervisor::record::{self, Identity, Namespace};
use crate::supervisor::setup::{
    BUNDLE_DIR, CONTAINER_NAME, Container, NETWORK_FILE, NOTICE_FILE, PROCESS_NETWORK_FILE, SETUP_FILE, STAGE,
    STDIN_LINK, Setup,
};
use crate::supervisor::spec::Spec;
use crate::supervisor::{container, pause, process, rlimits};

/// A loopback connection is immediate unless the server's backlog is full.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const START_POLL_MS: u8 = 50;

/// In a run's directory: the Unix sockets on which its templates listen in place of TCP ports, named by port. The
/// workload can write there.
pub const SOCKETS_DIR: &str = "sockets";

/// Returns the marker file that exists if a Unix socket replaces a port.
pub fn socket_marker(run_dir: &Path, port: u16) -> PathBuf {
    run_dir.join(format!("socket-{port}"))
}

/// The identity of a run whose supervisor and guard are alive.
fn running(run_dir: &Path) -> io::Result<Identity> {
    let alive = |pid, start_ticks| procfs::stat(pid).is_some_and(|stat| stat.start_ticks == start_ticks);
    let identity = record::read::<Identity>(run_dir, record::IDENTITY_FILE)?.filter(|run| {
        run.boot_id == procfs::boot_id()
            && alive(run.pid, run.start_ticks)
            && alive(run.guard_pid, run.guard_start_ticks)
    });
    identity.ok_or_else(|| io::Error::other("the workload is not running"))
}

/// Whether a run's processes exist.
pub fn is_running(run_dir: &Path) -> bool {
    // Callers scan every run on the node, and most have ended.
    !run_dir.join(record::EXIT_FILE).exists() && running(run_dir).is_ok()
}

/// Gives a run's supervisor and guard this daemon's OOM score. An earlier release may have started them.
pub fn protect_supervisor(run_dir: &Path) -> io::Result<()> {
    let identity = running(run_dir)?;
    // An earlier release's guard would pass the score on to its workload, so skip the guard until that has started.
    let guard = (!identity.group.pids().is_empty()).then_some(identity.guard_pid);
    guard
        .into_iter()
        .chain([identity.pid])
        .try_for_each(crate::priority::share_score)
}

/// The pids in a run's cgroup.
pub fn pids(run_dir: &Path) -> Vec<i32> {
    running(run_dir)
        .map(|identity| identity.group.pids())
        .unwrap_or_default()
}

/// Returns a command that runs `argv` in the workload's namespaces and cgroup, with its environment. With `terminal`, its standard
/// input becomes the controlling terminal. It passes SIGHUP on, and exits as `argv` does. Daemons of earlier releases
/// run it like that; this one makes it a [`session`].
pub fn command(program: &Path, run_dir: &Path, terminal: Option<&str>, argv: &[String]) -> io::Result<Command> {
    let mut command = Command::new(program);
    command
        .args(["supervise", "--enter"])
        .arg(run_dir)
        .arg(if terminal.is_some() { "tty" } else { "pipe" });
    command
        .args(argv)
        .env_clear()
        .envs(terminal.map(|name| ("TERM", name)))
        .current_dir("/");
    delegation::assign(&mut command)?;
    Ok(command)
}

/// Takes the workload's standard input, as a non-blocking pipe. Only one caller gets it.
pub fn stdin(run_dir: &Path) -> io::Result<File> {
    let (link, supervisor) = (run_dir.join(STDIN_LINK), running(run_dir)?);
    let pipe = OpenOptions::new()
        .write(true)
        .custom_flags(nix::libc::O_NONBLOCK | nix::libc::O_NOCTTY)
        .open(&link);
    let pipe = pipe
        .ok()
        .filter(|pipe| pipe.metadata().is_ok_and(|found| found.file_type().is_fifo()));
    let pipe = pipe.filter(|_| fs::remove_file(&link).is_ok());
    // Wakes the supervisor to close its own end.
    procfs::signal(supervisor.pid, supervisor.start_ticks, rustix::process::Signal::HUP);
    pipe.ok_or_else(|| io::Error::other("the workload's standard input is closed or taken"))
}

/// Translates a path in the guard's mount namespace to one that the host can open.
pub fn host_path(run_dir: &Path, path: &Path) -> io::Result<PathBuf> {
    Ok(format!("/proc/{}/root{}", running(run_dir)?.guard_pid, path.display()).into())
}

/// Opens a running workload's network namespace, if it has one.
fn network_of(run_dir: &Path, setup: &Setup) -> io::Result<Option<File>> {
    let open = |directory: &Path| File::open(host_path(run_dir, &directory.join(NETWORK_FILE))?);
    running(run_dir)?;
    match &setup.container {
        Some(container) if container.slirp.is_none() => Ok(None),
        // Started by an earlier release.
        Some(container) if container.config[Container::EXTRAS].is_null() => open(&run_dir.join(BUNDLE_DIR)).map(Some),
        Some(_) => open(STAGE.as_ref()).map(Some),
        None if run_dir.join(PROCESS_NETWORK_FILE).exists() => open(STAGE.as_ref()).map(Some),
        None => Ok(None),
    }
}

fn connect_socket(run_dir: &Path, port: u16) -> io::Result<Socket> {
    // A symlink could lead to one of the host's sockets.
    let handle = OpenOptions::new()
        .read(true)
        .custom_flags(nix::libc::O_PATH | nix::libc::O_NOFOLLOW)
        .open(run_dir.join(SOCKETS_DIR).join(port.to_string()));
    let handle = handle
        .ok()
        .filter(|file| file.metadata().is_ok_and(|found| found.file_type().is_socket()));
    let handle = handle.ok_or(io::ErrorKind::ConnectionRefused)?;
    let stream = Socket::new(Domain::UNIX, Type::STREAM, None)?;
    // The write timeout also bounds `connect` when the backlog is full.
    stream.set_write_timeout(Some(CONNECT_TIMEOUT))?;
    stream.connect(&SockAddr::unix(format!("/proc/self/fd/{}", handle.as_raw_fd()))?)?;
    stream.set_write_timeout(None).map(|()| stream)
}

/// Connects to a port on the workload's loopback interface. Blocks.
///
/// For a template on the host's network, the stream is a Unix socket, which rejects TCP options.
pub fn connect(run_dir: &Path, port: u16) -> io::Result<TcpStream> {
    if socket_marker(run_dir, port).exists() {
        return connect_socket(run_dir, port).map(TcpStream::from);
    }
    let network = network_of(run_dir, &record::read(run_dir, SETUP_FILE)?.unwrap_or_default())?;
    // Use a new thread, because `setns` leaves the calling thread in the namespace.
    let connecting = std::thread::spawn(move || {
        network
            .map(|network| setns(network, CloneFlags::CLONE_NEWNET))
            .transpose()?;
        let to = |ip: IpAddr| TcpStream::connect_timeout(&SocketAddr::new(ip, port), CONNECT_TIMEOUT);
        to(Ipv4Addr::LOCALHOST.into()).or_else(|error| to(Ipv6Addr::LOCALHOST.into()).map_err(|_| error))
    });
    connecting
        .join()
        .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

/// Whether the workload itself serves a port of the host's network. Blocks.
#[doc(hidden)]
pub fn serves(run_dir: &Path, port: u16) -> io::Result<bool> {
    let identity = running(run_dir)?;
    let pids = procfs::descendants(identity.guard_pid)?
        .into_keys()
        .chain(identity.group.pids());
    Ok(socket_marker(run_dir, port).exists() || procfs::listen_on(pids, port).is_some())
}

/// Listens on a port of the workload's loopback interface. Blocks.
#[doc(hidden)]
pub fn listen(run_dir: &Path, port: u16) -> io::Result<std::net::TcpListener> {
    let network = network_of(run_dir, &record::read(run_dir, SETUP_FILE)?.unwrap_or_default())?;
    let binding = std::thread::spawn(move || {
        network
            .map(|network| setns(network, CloneFlags::CLONE_NEWNET))
            .transpose()?;
        std::net::TcpListener::bind((Ipv4Addr::LOCALHOST, port))
    });
    binding.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

/// Connects only to ports on which the workload itself listens. On the host's network, anyone could have taken one.
#[derive(Debug, Default)]
pub struct OwnPorts {
    /// The listening sockets of each run and port; empty on a private network. Cached, because finding them scans every
    /// socket on the host.
    verified: Mutex<BTreeMap<(PathBuf, u16), Vec<procfs::Listener>>>,
}

impl OwnPorts {
    /// As [`connect`].
    pub fn connect(&self, run_dir: &Path, port: u16) -> io::Result<TcpStream> {
        let verified = || self.verified.lock().unwrap_or_else(PoisonError::into_inner);
        let key = (run_dir.to_owned(), port);
        let stream = connect(run_dir, port).map_err(|error| {
            verified().remove(&key);
            io::Error::new(error.kind(), format!("{error} on port {port}"))
        })?;
        let known = verified().get(&key).cloned();
        let is_own = known.is_some_and(|sockets| sockets.into_iter().all(procfs::Listener::is_open));
        if !is_own && !socket_marker(run_dir, port).exists() {
            let (identity, setup) = (running(run_dir)?, record::read::<Setup>(run_dir, SETUP_FILE)?);
            let is_private = network_of(run_dir, &setup.unwrap_or_default())?.is_some();
            let pids = procfs::descendants(identity.guard_pid)?
                .into_keys()
                .chain(identity.group.pids());
            let sockets = is_private.then(Vec::new).or_else(|| procfs::listen_on(pids, port));
            let sockets =
                sockets.ok_or_else(|| io::Error::other(format!("another process on the node has port {port}")))?;
            let mut verified = verified();
            verified.retain(|(other, _), _| is_running(other));
            verified.insert(key, sockets);
        }
        Ok(stream)
    }
}

/// Kills a workload as the OOM killer would, and appends the reason to its output.
pub fn kill(run_dir: &Path, reason: &str) -> io::Result<()> {
    let identity = running(run_dir)?;
    // The disk may be full; the kill matters more.
    let _ = fs::write(run_dir.join(NOTICE_FILE), format!("holdfast: {reason}\n"));
    // Otherwise the supervisor would keep a workspace's idle command from exiting.
    procfs::signal(identity.pid, identity.start_ticks, rustix::process::Signal::INT);
    identity.group.kill();
    for (pid, stat) in procfs::descendants(identity.guard_pid)? {
        procfs::signal(pid, stat.start_ticks, rustix::process::Signal::KILL);
    }
    Ok(())
}

/// The process that [`command`] starts.
pub(crate) fn run(run_dir: &Path, terminal: bool, argv: &[OsString]) -> ExitCode {
    ExitCode::from(enter(run_dir, terminal, argv).unwrap_or_else(|error| {
        eprintln!(
            "holdfast: cannot run {}: {error}",
            argv.first().cloned().unwrap_or_default().display()
        );
        if error.kind() == io::ErrorKind::NotFound {
            127
        } else {
            126
        }
    }))
}

/// Waits until a container exists. It counts as started earlier if that takes long, as when its files are slow to arrive.
fn await_container(run_dir: &Path, container: &Container, is_session: bool) -> io::Result<()> {
    // An earlier release's bundle is elsewhere.
    while !container.config[Container::EXTRAS].is_null()
        && !host_path(run_dir, &Path::new(STAGE).join(container::PID_FILE))?.try_exists()?
    {
        // The daemon sends nothing to a session before its start, unless the client has gone.
        let control = io::stdin();
        let mut hang_up = Vec::from_iter(is_session.then(|| PollFd::new(control.as_fd(), PollFlags::POLLIN)));
        if poll(&mut hang_up, START_POLL_MS) == Ok(1) {
            return Err(io::ErrorKind::ConnectionAborted.into());
        }
    }
    Ok(())
}

fn enter(run_dir: &Path, terminal: bool, argv: &[OsString]) -> io::Result<u8> {
    let identity = running(run_dir)?;
    let mut spec: Spec = record::read(run_dir, record::SPEC_FILE)?.ok_or(io::ErrorKind::InvalidData)?;
    let (setup, term) = (Setup::load(run_dir, &mut spec)?, std::env::var("TERM").ok());
    let options = session::Options::given();
    let log = run_dir
        .join(BUNDLE_DIR)
        .join(format!("exec-{}.log", std::process::id()));
    let (command, join_files) = match &setup.container {
        Some(container) => {
            await_container(run_dir, container, options.is_some())?;
            let mut runc = Command::new(&container.runc);
            runc.arg("--log")
                .arg(&log)
                .args(["--root", "state", "exec"])
                // The command then waits for the end of a snapshot's pause.
                .args(run_dir.join(pause::MARKER_FILE).exists().then_some("--ignore-paused"));
            if options.is_none() {
                runc.args(terminal.then_some("--tty"))
                    .args(term.map(|name| format!("--env=TERM={name}")))
                    .args(["--", CONTAINER_NAME])
                    .args(argv);
            }
            runc.env_clear().current_dir(run_dir.join(BUNDLE_DIR));
            (runc, Vec::new())
        }
        None => {
            // Without a PID namespace, the guard's mounts are not joined.
            if identity.namespace != Namespace::None {
                spec = crate::supervisor::checkpoint_path::as_seen(&spec, run_dir);
            }
            let mut plain = Command::new(argv.first().ok_or(io::ErrorKind::InvalidInput)?);
            plain
                .args(&argv[1..])
                .env_clear()
                .envs(&spec.env)
                .envs(term.map(|name| ("TERM", name)));
            plain.current_dir(process::work_dir(&spec, run_dir));
            (plain, identity.group.open_join_files()?)
        }
    };
    rlimits::raise();
    process::demotion(&spec).into_helpers().apply();
    let is_container = setup.container.is_some();
    if is_container {
        container::share_streams()?;
    }
    // runc could not join the network namespace from inside a user namespace.
    if let Some(network) = network_of(run_dir, &setup)? {
        setns(network, CloneFlags::CLONE_NEWNET)?;
    }
    let parent = join_namespaces(run_dir, &identity)?;
    let launch = session::Launch {
        command,
        argv,
        join_files,
        log: is_container.then_some(log),
    };
    match options {
        Some(options) => session::run(launch, options),
        None => run_attached(launch, terminal, parent),
    }
}

/// Runs the command on this process's own streams.
fn run_attached(launch: session::Launch<'_>, terminal: bool, parent: Pid) -> io::Result<u8> {
    let session::Launch {
        mut command,
        join_files,
        log,
        ..
    } = launch;
    let (is_container, log) = (log.is_some(), log.unwrap_or_default());
    let signals: SigSet = [Signal::SIGCHLD, Signal::SIGHUP].into_iter().collect();
    signals.thread_block()?;
    // SAFETY: this process has one thread, and the closure only makes system calls.
    unsafe {
        command.pre_exec(move || {
            process::prepare_exec(&join_files, parent, is_container)?;
            Ok(terminal
                .then(|| rustix::process::ioctl_tiocsctty(io::stdin()))
                .transpose()
                .map(drop)?)
        });
    }
    let mut child = command.spawn()?;
    loop {
        if let Some(status) = child.try_wait()? {
            // runc exits with 255 if the command did not start; report that as a shell does.
            let logged = fs::read_to_string(&log).unwrap_or_default();
            let _ = fs::remove_file(&log);
            if status.code() == Some(255) && logged.contains("exec failed") {
                return Ok(if container::is_missing(&logged) { 127 } else { 126 });
            }
            let signalled = status.signal().map(|signal| 128 + signal);
            return Ok(status.code().or(signalled).unwrap_or(1) as u8);
        }
        if signals.wait()? == Signal::SIGHUP {
            // It may have just exited.
            let _ = killpg(Pid::from_raw(child.id().cast_signed()), Signal::SIGHUP);
        }
    }
}

/// Joins the guard's namespaces. Returns this process's pid as its children will see it.
fn join_namespaces(run_dir: &Path, identity: &Identity) -> io::Result<Pid> {
    let kinds = match identity.namespace {
        Namespace::None => return Ok(nix::unistd::getpid()),
        Namespace::Pid if run_dir.join(PROCESS_NETWORK_FILE).exists() => {
            CloneFlags::CLONE_NEWPID | CloneFlags::CLONE_NEWNS | CloneFlags::CLONE_NEWUTS
        }
        Namespace::Pid => CloneFlags::CLONE_NEWPID | CloneFlags::CLONE_NEWNS,
        Namespace::UserPid => CloneFlags::CLONE_NEWUSER | CloneFlags::CLONE_NEWPID | CloneFlags::CLONE_NEWNS,
    };
    let guard = procfs::open(identity.guard_pid, identity.guard_start_ticks);
    setns(
        guard.ok_or_else(|| io::Error::other("the workload is not running"))?,
        kinds,
    )?;
    Ok(Pid::from_raw(0))
}
