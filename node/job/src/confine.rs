//! Confines a program that reads a tenant's archive, image or registry to one directory.
//!
//! The program gets mount, PID and IPC namespaces, and a root that holds only that directory and the host's programs, read-only.
//! Even if its input exploits it, it can change nothing else. The directory is then as untrusted as the input.

use std::ffi::OsString;
use std::fs::{self, File};
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};

use holdfast_base::tool::Tool;
use nix::libc;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sched::{CloneFlags, unshare};
use nix::sys::statvfs::{FsFlags, statvfs};
use nix::sys::wait::{WaitStatus, waitpid};
use nix::unistd::{ForkResult, fork};
use rustix::process::{
    Gid, Resource, Rlimit, Signal, Uid, getegid, geteuid, set_parent_process_death_signal, setrlimit,
};
use rustix::thread::{self, CapabilitySet, CapabilitySets};

use crate::context::{IMAGES_DIR, JobContext};
use crate::{layers, tool};

/// The hidden command `holdfast confine ROLE DATA PROGRAM ARGUMENT…`, which works in its current directory.
pub const COMMAND: &str = "confine";
/// The directory, as the program sees it.
pub(crate) const DIRECTORY: &str = "/staging";

/// Where the program is mounted.
const PROGRAM: &str = "/program";
/// In place of a program: unpack layers in this binary, which is loaded already.
const LAYERS: &str = "layers";
const PROGRAMS: &str = "/usr /bin /sbin /lib /lib64 /etc/ld.so.cache /dev/null /dev/urandom \
    /etc/containers /etc/pki/rpm-gpg /etc/pki/sigstore";
/// Paths that name resolution and TLS read.
const NETWORK: &str = "/etc/hosts /etc/resolv.conf /etc/nsswitch.conf /etc/gai.conf /etc/ssl/certs /etc/ssl/cert.pem \
    /etc/ca-certificates /etc/crypto-policies /etc/pki/ca-trust /etc/pki/tls/certs /etc/docker/certs.d /etc/containers/certs.d";
/// Layers are streamed. skopeo needs a few hundred MiB, and unpacking about as much for a million files.
const MEMORY_BYTES_MAX: u64 = 4 << 30;
const NOBODY: u32 = 65_534;

/// A program's permissions beyond writing its directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Role {
    /// Extract an archive, whose extended attributes are dropped.
    Convert,
    /// Use the host's network.
    Download,
    /// Create files of any owner, mode and type.
    Unpack,
}

impl Role {
    const ALL: [Self; 3] = [Self::Convert, Self::Download, Self::Unpack];

    fn name(self) -> String {
        format!("{self:?}")
    }

    fn capabilities(self) -> CapabilitySet {
        // The directory and a registry's client certificate belong to the daemon's user.
        let files = CapabilitySet::DAC_OVERRIDE;
        let owners = CapabilitySet::CHOWN | CapabilitySet::FOWNER;
        match self {
            Self::Download => files,
            // skopeo gives root the directories that an archive only implies, and sets their mode if it lists them later.
            Self::Convert => files | owners,
            Self::Unpack => files | owners | CapabilitySet::FSETID | CapabilitySet::SETFCAP | CapabilitySet::MKNOD,
        }
    }
}

/// A command that runs `program`, confined to `directory`.
pub(crate) fn command(context: &JobContext, role: Role, program: Tool, directory: &Path) -> io::Result<Command> {
    Ok(confined(context, role, &program.find()?.canonicalize()?, directory))
}

/// A command that unpacks the [`layers`] of `input` in `directory`, up to `limit` bytes.
pub(crate) fn unpacker(context: &JobContext, directory: &Path, limit: u64, input: OwnedFd) -> Command {
    let mut command = confined(context, Role::Unpack, LAYERS.as_ref(), directory);
    command.arg(limit.to_string()).stdin(input);
    command
}

fn confined(context: &JobContext, role: Role, program: &Path, directory: &Path) -> Command {
    // The running binary, which a rollback may have replaced on disk with one that lacks the command.
    let mut command = tool::command("/proc/self/exe".as_ref(), directory);
    command.args([COMMAND, &role.name()]).arg(&context.data).arg(program);
    command
}

/// Whether skopeo and the unpacking of an empty image work under confinement on this node.
pub(crate) fn trial(context: &JobContext) -> io::Result<()> {
    let directory = tempfile::Builder::new()
        .prefix(".trial-")
        .tempdir_in(context.runs.join(IMAGES_DIR))?;
    let mut skopeo = command(context, Role::Download, Tool::Skopeo, directory.path())?;
    tool::run(skopeo.arg("--version"), || Ok(()))?;
    let (_, input) = layers::socket_pair()?;
    tool::run(&mut unpacker(context, directory.path(), 0, input), || Ok(())).map(drop)
}

/// Runs [`COMMAND`]. The process must have one thread.
pub fn main(arguments: &[OsString]) -> ExitCode {
    let parsed = arguments.split_first_chunk().and_then(|([role, data, program], rest)| {
        let role = Role::ALL.into_iter().find(|known| *role == *known.name())?;
        Some((role, Path::new(data), Path::new(program), rest))
    });
    let Some((role, data, program, arguments)) = parsed else {
        eprintln!("usage: holdfast {COMMAND} ROLE DATA PROGRAM [ARGUMENT...] (internal; started by the node)");
        return ExitCode::FAILURE;
    };
    ExitCode::from(run(role, data, program, arguments).unwrap_or_else(|error| {
        eprintln!("cannot confine {}: {error}", program.display());
        tool::EXIT_NOT_STARTED as u8
    }))
}

fn run(role: Role, data: &Path, program: &Path, arguments: &[OsString]) -> io::Result<u8> {
    let is_root = geteuid().is_root();
    enter_namespaces(role, is_root)?;
    let mut network = Vec::new();
    if role == Role::Download {
        network.extend(NETWORK.split_whitespace().map(PathBuf::from));
        let certificates = ["SSL_CERT_FILE", "SSL_CERT_DIR"].map(std::env::var_os);
        network.extend(certificates.iter().flatten().flat_map(std::env::split_paths));
    }
    // Directories that a layer only implies get their mode from it.
    rustix::process::umask(rustix::fs::Mode::from_raw_mode(0o022));
    if program == LAYERS {
        let limit = arguments.first().and_then(|limit| limit.to_str()?.parse().ok());
        change_root(None, &[], data)?;
        return run_unpacker(limit.ok_or(io::ErrorKind::InvalidInput)?, is_root);
    }
    change_root(Some(program), &network, data)?;
    let mut command = Command::new(PROGRAM);
    command.arg0(program);
    command.args(arguments).current_dir(DIRECTORY);
    // Go would start a thread for each of a large host's cores, and their stacks count as memory.
    command.envs([("HOME", DIRECTORY), ("TMPDIR", DIRECTORY), ("GOMAXPROCS", "8")]);
    // SAFETY: this process has one thread.
    unsafe { command.pre_exec(move || drop_privileges(role, is_root)) };
    // The program is the init of its PID namespace, so nothing that it started outlives it.
    let status = command.status()?;
    Ok(status
        .code()
        .or(status.signal().map(|signal| 128 + signal))
        .unwrap_or(1) as u8)
}

fn run_unpacker(limit: u64, is_root: bool) -> io::Result<u8> {
    // SAFETY: this process has one thread. Only its child enters the PID namespace.
    if let ForkResult::Parent { child } = unsafe { fork() }? {
        return Ok(match waitpid(child, None)? {
            WaitStatus::Exited(_, code) => code as u8,
            WaitStatus::Signaled(_, signal, _) => 128 + signal as u8,
            _ => 1,
        });
    }
    std::env::set_current_dir(DIRECTORY)?;
    drop_privileges(Role::Unpack, is_root)?;
    // From here on, a failure is the image's rather than the node's.
    Ok(layers::main(limit)
        .inspect_err(|error| eprintln!("{error}"))
        .map_or(1, |()| 0))
}

fn enter_namespaces(role: Role, is_root: bool) -> io::Result<()> {
    if !is_root {
        let (uid, gid) = (geteuid().as_raw(), getegid().as_raw());
        unshare(CloneFlags::CLONE_NEWUSER)?;
        fs::write("/proc/self/setgroups", "deny")?;
        fs::write("/proc/self/uid_map", format!("{uid} {uid} 1"))?;
        fs::write("/proc/self/gid_map", format!("{gid} {gid} 1"))?;
    }
    let mut kinds = CloneFlags::CLONE_NEWNS | CloneFlags::CLONE_NEWPID | CloneFlags::CLONE_NEWIPC;
    kinds.set(CloneFlags::CLONE_NEWNET, role != Role::Download);
    unshare(kinds)?;
    set_flags("/".as_ref(), MsFlags::MS_PRIVATE | MsFlags::MS_REC)
}

fn set_flags(path: &Path, flags: MsFlags) -> io::Result<()> {
    Ok(mount(None::<&str>, path, None::<&str>, flags, None::<&str>)?)
}

fn mount_tmpfs(path: &Path) -> io::Result<()> {
    let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV;
    Ok(mount(
        Some("tmpfs"),
        path,
        Some("tmpfs"),
        flags,
        Some("mode=755,size=1m"),
    )?)
}

/// Adds restrictions to a mount, preserving existing ones, which a user namespace may not lift.
fn restrict(path: &Path, mut flags: MsFlags) -> io::Result<()> {
    let present = statvfs(path)?.flags();
    for (known, flag) in [
        (FsFlags::ST_NODEV, MsFlags::MS_NODEV),
        (FsFlags::ST_NOEXEC, MsFlags::MS_NOEXEC),
    ] {
        flags.set(flag, flags.contains(flag) || present.contains(known));
    }
    set_flags(
        path,
        flags | MsFlags::MS_NOSUID | MsFlags::MS_REMOUNT | MsFlags::MS_BIND,
    )
}

/// Mounts one file or directory, without the mounts below it.
fn bind(source: &Path, target: &Path, flags: MsFlags) -> io::Result<()> {
    if source.is_dir() {
        fs::create_dir_all(target)?;
    } else {
        fs::create_dir_all(target.parent().unwrap_or(target))?;
        File::create(target)?;
    }
    mount(Some(source), target, None::<&str>, MsFlags::MS_BIND, None::<&str>)?;
    restrict(target, flags)
}

/// Where the symlinks in a directory lead, down to `depth` levels.
fn link_targets(directory: &Path, depth: u32) -> Vec<PathBuf> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    let targets = entries.flat_map(|entry| match entry.path().read_link() {
        Ok(target) => vec![directory.join(target)],
        Err(_) if depth > 1 => link_targets(&entry.path(), depth - 1),
        Err(_) => Vec::new(),
    });
    targets.collect()
}

/// Pivots to a root that contains only the current directory, the `extra` paths, and `program` with [`PROGRAMS`].
fn change_root(program: Option<&Path>, extra: &[PathBuf], data: &Path) -> io::Result<()> {
    // The new root is built over the directory, which `.` still names.
    let root = std::env::current_dir()?;
    let inside = |path: &Path| root.join(path.strip_prefix("/").unwrap_or(path));
    let bind_read_only = |path: &Path| match path.is_absolute() && path.exists() && !inside(path).exists() {
        true => bind(path, &inside(path), MsFlags::MS_RDONLY),
        false => Ok(()),
    };
    mount_tmpfs(&root)?;
    let unusable = MsFlags::MS_NODEV | MsFlags::MS_NOEXEC;
    bind(".".as_ref(), &inside(DIRECTORY.as_ref()), unusable)?;
    if let Some(program) = program {
        bind(program, &inside(PROGRAM.as_ref()), MsFlags::MS_RDONLY)?;
        let mut paths = PROGRAMS.split_whitespace();
        paths.try_for_each(|path| bind_read_only(path.as_ref()))?;
    }
    // The node's data directory may be below /usr.
    let data = inside(&data.canonicalize()?);
    if data.is_dir() {
        mount_tmpfs(&data)?;
    }
    for path in extra {
        bind_read_only(path)?;
        // A certificate is often a symlink to another directory. One that cannot be mounted stays dangling.
        link_targets(path, 2)
            .iter()
            .for_each(|target| drop(bind_read_only(target)));
    }
    restrict(&root, MsFlags::MS_RDONLY)?;
    std::env::set_current_dir(&root)?;
    nix::unistd::pivot_root(".", ".")?;
    Ok(umount2(".", MntFlags::MNT_DETACH)?)
}

fn drop_privileges(role: Role, is_root: bool) -> io::Result<()> {
    let kept = role.capabilities();
    let (current, maximum) = (Some(MEMORY_BYTES_MAX), Some(MEMORY_BYTES_MAX));
    setrlimit(Resource::Data, Rlimit { current, maximum })?;
    // Services on the host's abstract sockets may trust uid 0. Unpacking keeps it: it has no network, and creates
    // directories as root.
    if is_root && matches!(role, Role::Convert | Role::Download) {
        let (uid, gid) = (Uid::from_raw(NOBODY), Gid::from_raw(NOBODY));
        thread::set_keep_capabilities(true)?;
        thread::set_thread_groups(&[])?;
        thread::set_thread_res_gid(gid, gid, gid)?;
        thread::set_thread_res_uid(uid, uid, uid)?;
    }
    let sets = CapabilitySets {
        effective: kept,
        permitted: kept,
        inheritable: kept,
    };
    thread::set_capabilities(None, sets)?;
    for capability in kept {
        thread::configure_capability_in_ambient_set(capability, true)?;
    }
    // With this, not even root regains a capability at exec.
    thread::set_no_new_privs(true)?;
    if role == Role::Convert {
        disable_attributes()?;
    }
    // Last, because a change of uid clears it.
    Ok(set_parent_process_death_signal(Some(Signal::KILL))?)
}

/// Makes `lsetxattr` report that it is not supported, which skopeo tolerates.
fn disable_attributes() -> io::Result<()> {
    let instruction = |code: u32, jf, k| libc::sock_filter {
        code: code as u16,
        jt: 0,
        jf,
        k,
    };
    let mut filter = [
        // The call's number is at offset 0.
        instruction(libc::BPF_LD | libc::BPF_W | libc::BPF_ABS, 0, 0),
        instruction(libc::BPF_JMP | libc::BPF_JEQ, 1, libc::SYS_lsetxattr as u32),
        instruction(
            libc::BPF_RET,
            0,
            libc::SECCOMP_RET_ERRNO | libc::ENOTSUP.cast_unsigned(),
        ),
        instruction(libc::BPF_RET, 0, libc::SECCOMP_RET_ALLOW),
    ];
    let program = libc::sock_fprog {
        len: filter.len() as u16,
        filter: filter.as_mut_ptr(),
    };
    // SAFETY: the kernel copies the program during the call.
    let result = unsafe {
        libc::prctl(
            libc::PR_SET_SECCOMP,
            libc::c_ulong::from(libc::SECCOMP_MODE_FILTER),
            &raw const program,
        )
    };
    Ok(nix::errno::Errno::result(result).map(drop)?)
}
