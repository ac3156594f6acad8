//! Obtains a cgroup v2 subtree in which controllers can be enabled.
//!
//! A cgroup that contains processes cannot pass controllers on to its children. Moving the daemon into a leaf of its
//! service does not help, because systemd then cannot restart the service while workloads run. So each daemon process
//! asks systemd once for a delegated scope, which disappears when that daemon and its last workload have exited:
//!
//! ```text
//! holdfast.slice/holdfast-workloads-ID.scope/supervisors
//! holdfast.slice/holdfast-workloads-ID.scope/helpers
//! holdfast.slice/holdfast-workloads-ID.scope/holdfast-NODE/RUN
//! ```

use std::fs;
use std::io::{self, Read};
use std::os::fd::AsFd;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::{Mutex, PoisonError};

use holdfast_base::env::{Entropy, OsEntropy};
use holdfast_base::tool::Tool;
use holdfast_proto::limits::NODE_QUIET_MS_MAX;
use nix::poll::{PollFd, PollFlags, poll};
use nix::sys::signal::Signal;
use nix::unistd::geteuid;

use super::hierarchy::{DAEMON_LEAF, HELPERS_LEAF, Hierarchies, SUPERVISORS_LEAF};
use super::reserve;
use crate::procfs;

/// The signal that systemd sends to every process to stop the scope. Programs ignore it by default, so the supervisor
/// learns of a shutdown before its workload exits, and cannot mistake that exit for the job's result.
pub(crate) const STOP_SIGNAL: Signal = Signal::SIGURG;

/// Names the cgroup that a new supervisor moves into.
const LEAF_VARIABLE: &str = "HOLDFAST_SUPERVISOR_CGROUP";
pub(super) const SLICE: &str = "holdfast.slice";
/// Slightly above the timeout of a D-Bus call, so that systemd's own error comes first.
const SYSTEMD_TIMEOUT_MS: u16 = 30_000;
/// The command of an `Anchor`. It prints a line once it runs, then waits for EOF on its input or for [`STOP_SIGNAL`].
const ANCHOR: [&str; 3] = ["/bin/sh", "-c", "trap exit URG; echo; read line"];

/// Process-wide, like cgroup membership itself.
static DELEGATION: Mutex<Option<Delegation>> = Mutex::new(None);

enum Delegation {
    /// Workloads stay below the daemon's cgroup.
    Inherited,
    Scope(Scope),
    /// As `Inherited`, but without controllers, for this reason.
    Unavailable(String),
}

/// Directs a `holdfast supervise` command to this process's scope. Calls systemd only the first time, and after the
/// scope was stopped. Returns the reason if this host delegates nothing; workloads then run without limits.
pub(crate) fn assign(command: &mut Command) -> io::Result<Option<String>> {
    command.env(reserve::OFFER_VARIABLE, reserve::offered_bytes().to_string());
    let mut delegation = DELEGATION.lock().unwrap_or_else(PoisonError::into_inner);
    match delegation.get_or_insert_with(acquire) {
        Delegation::Inherited => Ok(None),
        Delegation::Unavailable(reason) => Ok(Some(reason.clone())),
        Delegation::Scope(scope) => {
            if !matches!(scope.anchor.0.try_wait(), Ok(None)) {
                (scope.anchor, scope.leaf) = start_scope(&scope.manager)?;
            }
            command.env(LEAF_VARIABLE, &scope.leaf);
            Ok(None)
        }
    }
}

/// Moves this supervisor into the cgroup that [`assign`] chose, if any.
pub(crate) fn enter_assigned() -> io::Result<()> {
    std::env::var_os(LEAF_VARIABLE).map_or(Ok(()), |leaf| fs::write(Path::new(&leaf).join("cgroup.procs"), "0"))
}

fn with_scope(path: impl FnOnce(&Scope) -> PathBuf) -> Option<PathBuf> {
    match &*DELEGATION.lock().unwrap_or_else(PoisonError::into_inner) {
        Some(Delegation::Scope(scope)) => Some(path(scope)),
        _ => None,
    }
}

/// The slice of this daemon's scope, if it has one.
pub(super) fn slice() -> Option<PathBuf> {
    with_scope(|scope| scope.manager.join(SLICE))
}

/// The cgroup for the helper programs of this daemon or supervisor.
pub(crate) fn helpers() -> Option<PathBuf> {
    let leaf = with_scope(|scope| scope.leaf.clone()).or_else(|| Some(Hierarchies::read().unified()?.1.to_owned()))?;
    (leaf.ends_with(SUPERVISORS_LEAF) || leaf.ends_with(DAEMON_LEAF)).then(|| leaf.with_file_name(HELPERS_LEAF))
}

/// The scopes of all of this user's daemons, including daemons that have exited.
pub(super) fn scopes(hierarchies: &Hierarchies) -> Vec<PathBuf> {
    let unified = hierarchies.unified();
    unified.map_or_else(Vec::new, |(mount, _)| super::sub_groups(&manager_of(mount).join(SLICE)))
}

fn acquire() -> Delegation {
    let hierarchies = Hierarchies::read();
    // In a `daemon` leaf, the operator has already set up delegation.
    let Some((mount, own)) = hierarchies.unified().filter(|(_, own)| !own.ends_with(DAEMON_LEAF)) else {
        return Delegation::Inherited;
    };
    match Scope::start(manager_of(mount), own) {
        Ok(scope) => Delegation::Scope(scope),
        Err(_) if move_into_daemon_leaf(own) => Delegation::Inherited,
        Err(error) => Delegation::Unavailable(error.to_string()),
    }
}

/// Moves the daemon into a leaf if it has its cgroup to itself, as in a container.
fn move_into_daemon_leaf(own: &Path) -> bool {
    let me = std::process::id().cast_signed();
    let children = procfs::descendants(me).unwrap_or_default();
    let members = super::pids_in(own);
    let alone = members.iter().all(|pid| *pid == me || children.contains_key(pid));
    let is_service = own.extension().is_some_and(|kind| kind == "service");
    alone && !is_service && members.iter().all(|pid| move_to(&own.join(DAEMON_LEAF), *pid).is_ok())
}

fn move_to(leaf: &Path, pid: i32) -> io::Result<()> {
    fs::create_dir_all(leaf)?;
    fs::write(leaf.join("cgroup.procs"), pid.to_string())
}

/// The root cgroup of the systemd instance that serves this user.
fn manager_of(mount: &Path) -> PathBuf {
    match geteuid().as_raw() {
        0 => mount.to_owned(),
        uid => mount.join(format!("user.slice/user-{uid}.slice/user@{uid}.service")),
    }
}

struct Scope {
    manager: PathBuf,
    leaf: PathBuf,
    anchor: Anchor,
    /// Holds the login session open in the daemon's place: without one, logind stops the user's manager at logout.
    _session: Option<Anchor>,
}

impl Scope {
    fn start(manager: PathBuf, own: &Path) -> io::Result<Self> {
        if !manager.join("init.scope").exists() {
            return Err(io::Error::other(if geteuid().is_root() {
                "systemd is not running; start the daemon alone in a writable cgroup"
            } else {
                "this user has no systemd user manager; run `loginctl enable-linger`, or run the daemon as root"
            }));
        }
        let mut session = None;
        if !own.starts_with(&manager) {
            session = Some(Anchor::start(Command::new(ANCHOR[0]).args(&ANCHOR[1..]))?);
            join_user_manager(&manager)?;
        }
        let (anchor, leaf) = start_scope(&manager)?;
        Ok(Self {
            manager,
            leaf,
            anchor,
            _session: session,
        })
    }
}

fn start_scope(manager: &Path) -> io::Result<(Anchor, PathBuf)> {
    let name = scope_name("workloads");
    let memory_min = reserve::supervisor_bytes(reserve::host_bytes());
    let properties = [
        "Delegate=yes".to_owned(),
        "TasksMax=infinity".to_owned(),
        format!("MemoryMin={memory_min}"),
        format!("KillSignal={STOP_SIGNAL}"),
        format!("TimeoutStopSec={NODE_QUIET_MS_MAX}ms"),
        "After=network.target remote-fs.target".to_owned(),
    ];
    // Units stop in reverse order: the daemon goes first, so that it does not restart the workloads during a shutdown.
    let ordering = own_unit(manager).map(|unit| format!("Before={unit}"));
    let mut command = systemd_tool(Tool::SystemdRun);
    command.args(["--scope", "--quiet", "--collect", "--description=Holdfast workloads"]);
    command.args(["--slice", SLICE, "--unit", &name]);
    for property in properties.iter().chain(&ordering) {
        command.args(["--property", property]);
    }
    let anchor = Anchor::start(command.args(ANCHOR))?;
    let leaf = manager.join(SLICE).join(name).join(SUPERVISORS_LEAF);
    move_to(&leaf, anchor.0.id().cast_signed())?;
    reserve::favour(&leaf, memory_min);
    Ok((anchor, leaf))
}

/// Has systemd move this process below the user's manager. An ordinary user can move processes only within that subtree,
/// and login sessions are outside it.
fn join_user_manager(manager: &Path) -> io::Result<()> {
    let output = systemd_tool(Tool::Busctl)
        .args(["call", "org.freedesktop.systemd1", "/org/freedesktop/systemd1"])
        .args([
            "org.freedesktop.systemd1.Manager",
            "StartTransientUnit",
            "ssa(sv)a(sa(sv))",
        ])
        .args([&scope_name("daemon"), "fail"])
        .args(["1", "PIDs", "au", "1", &std::process::id().to_string(), "0"])
        .output()?;
    if !output.status.success() {
        let reason = String::from_utf8_lossy(&output.stderr);
        return Err(io::Error::other(format!("busctl --user: {}", reason.trim())));
    }
    // The call only queues a job.
    for _ in 0..SYSTEMD_TIMEOUT_MS / 10 {
        if own_unit(manager).is_some() {
            return Ok(());
        }
        std::thread::sleep(std::time::Duration::from_millis(10));
    }
    Err(io::Error::other("the systemd user manager did not adopt the daemon"))
}

/// The unit of `manager` that contains this process.
fn own_unit(manager: &Path) -> Option<String> {
    let hierarchies = Hierarchies::read();
    let path = hierarchies.unified()?.1.strip_prefix(manager).ok()?.to_str()?;
    let is_unit = |name: &&str| name.ends_with(".service") || name.ends_with(".scope") && *name != "init.scope";
    path.split('/').find(is_unit).map(str::to_owned)
}

fn scope_name(purpose: &str) -> String {
    let mut id = [0; 4];
    OsEntropy.fill(&mut id);
    format!("holdfast-{purpose}-{}.scope", hex::encode(id))
}

pub(super) fn systemd_tool(tool: Tool) -> Command {
    let mut command = tool.command();
    let uid = geteuid();
    if !uid.is_root() {
        // `su` and `sudo -u` leave these unset, or set for another user.
        command.env("XDG_RUNTIME_DIR", format!("/run/user/{uid}"));
        command.env_remove("DBUS_SESSION_BUS_ADDRESS").arg("--user");
    }
    command
}

/// An idle child that exits with this process. It keeps a scope alive: systemd removes an empty one.
struct Anchor(Child);

impl Anchor {
    fn start(command: &mut Command) -> io::Result<Self> {
        let program = Path::new(command.get_program())
            .file_name()
            .unwrap_or_default()
            .display()
            .to_string();
        let failed = |reason: &str| io::Error::other(format!("{program}: {}", reason.trim()));
        command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        // Its own process group keeps the terminal's signals away.
        let child = command.current_dir("/").process_group(0).spawn();
        let mut anchor = Self(child.map_err(|error| failed(&error.to_string()))?);
        let pipes = anchor.0.stdout.take().zip(anchor.0.stderr.take());
        let (mut output, errors) = pipes.ok_or(io::ErrorKind::BrokenPipe)?;
        if poll(
            &mut [PollFd::new(output.as_fd(), PollFlags::POLLIN)],
            SYSTEMD_TIMEOUT_MS,
        ) == Ok(0)
        {
            return Err(failed("timed out"));
        }
        match output.read_exact(&mut [0]) {
            Ok(()) => Ok(anchor),
            Err(_) => Err(failed(&io::read_to_string(errors)?)),
        }
    }
}

impl Drop for Anchor {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}
