//! Starts a workload through runc, in a child of the guard.
//!
//! runc detaches, so the workload becomes the guard's child in the guard's PID namespace and the lease's cgroup. Signals, freezing
//! and the deadline then work as for a plain process. All mounts are in the guard's mount namespace, and vanish with it.

use std::fs::{self, File};
use std::io::{self, Read};
use std::net::{Ipv4Addr, UdpSocket};
use std::os::fd::AsRawFd;
use std::os::unix::fs::symlink;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Stdio};

use nix::fcntl::{FcntlArg, FdFlag, fcntl};
use nix::libc;
use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, setns, unshare};
use nix::sys::stat::{Mode, umask};
use nix::unistd::Pid;
use serde_json::json;

use super::setup::{BUNDLE_DIR, CONTAINER_NAME, Container, LAYER_DIR, NETWORK_FILE, SUBNET};
use super::spec::Spec;
use crate::cgroup::Group;

const PID_FILE: &str = "pid";
const LOG_FILE: &str = "runc.log";

/// Cloud metadata services, which hand out the node's credentials: link-local, Azure's and Alibaba's.
const UNREACHABLE: [(Ipv4Addr, u32); 3] = [
    (Ipv4Addr::new(169, 254, 0, 0), 16),
    (Ipv4Addr::new(168, 63, 129, 16), 32),
    (Ipv4Addr::new(100, 100, 100, 200), 32),
];

/// Prepares the bundle and becomes runc. Returns only on failure.
pub(super) fn launch(container: &Container, spec: &Spec, folder: &Path, group: &Group) -> io::Error {
    let step = |what: &'static str| move |error: io::Error| io::Error::other(format!("cannot {what}: {error}"));
    let prepared = enter_bundle(folder)
        .map_err(step("mount the bundle"))
        .and_then(|()| mount_root(container).map_err(step("mount the image")))
        .and_then(|()| {
            container
                .slirp
                .as_deref()
                .map_or(Ok(()), connect)
                .map_err(step("start slirp4netns"))
        })
        .and_then(|()| write_config(container, spec, group));
    if let Err(error) = prepared {
        return error;
    }
    let error = Command::new(&container.runc)
        .args([
            "--root",
            "state",
            "--log",
            LOG_FILE,
            "run",
            "--detach",
            "--pid-file",
            PID_FILE,
            CONTAINER_NAME,
        ])
        .env_clear()
        .exec();
    step("run runc")(error)
}

/// Once runc has exited: the workload's pid, or the error number that describes why it did not start.
pub(super) fn outcome(folder: &Path) -> Result<Pid, i32> {
    let read = |name| fs::read_to_string(folder.join(BUNDLE_DIR).join(name)).unwrap_or_default();
    read(PID_FILE).trim().parse().map(Pid::from_raw).map_err(|_| {
        if is_missing(&read(LOG_FILE)) {
            libc::ENOENT
        } else {
            libc::EACCES
        }
    })
}

/// Whether runc's log says that the program does not exist.
pub(crate) fn is_missing(log: &str) -> bool {
    log.contains("exec: ") && (log.contains("not found") || log.contains("no such file"))
}

fn enter_bundle(folder: &Path) -> io::Result<()> {
    umask(Mode::from_bits_truncate(0o022));
    let bundle = folder.join(BUNDLE_DIR);
    fs::create_dir(&bundle)?;
    mount(
        Some("tmpfs"),
        &bundle,
        Some("tmpfs"),
        MsFlags::MS_NOSUID | MsFlags::MS_NODEV,
        Some("mode=700,size=64m"),
    )?;
    std::env::set_current_dir(bundle)?;
    fs::create_dir("rootfs")
}

/// The paths are relative, so that no comma or colon in the data directory's name reaches the mount options.
fn mount_root(container: &Container) -> io::Result<()> {
    let Some(image) = &container.image else { return Ok(()) };
    symlink(image, "image")?;
    // A read-only root needs its upper layer only for mount points, which the bundle's tmpfs can hold.
    if container.config["root"]["readonly"] != true {
        let layer = Path::new("..").join(LAYER_DIR);
        fs::create_dir(&layer)?;
        symlink(layer, "layer")?;
    }
    // These cover whatever the image has there: runc, as root, would follow a symlink such as one to /proc/1/root.
    for name in ["dev", "holdfast", "proc", "sys", "workspace"] {
        fs::create_dir_all(Path::new("layer/upper").join(name))?;
    }
    fs::create_dir_all("layer/work")?;
    let options = "lowerdir=image,upperdir=layer/upper,workdir=layer/work";
    Ok(mount(
        Some("overlay"),
        "rootfs",
        Some("overlay"),
        MsFlags::MS_NOSUID | MsFlags::MS_NODEV,
        Some(options),
    )?)
}

/// Makes a network namespace with outbound access through slirp4netns, which ends with the PID namespace.
fn connect(slirp: &Path) -> io::Result<()> {
    const OWN: &str = "/proc/self/ns/net";
    let host = File::open(OWN)?;
    File::create(NETWORK_FILE)?;
    unshare(CloneFlags::CLONE_NEWNET)?;
    mount(Some(OWN), NETWORK_FILE, None::<&str>, MsFlags::MS_BIND, None::<&str>)?;
    UNREACHABLE.into_iter().try_for_each(reject_route)?;
    setns(host, CloneFlags::CLONE_NEWNET)?;
    let (mut ready, tell_ready) = io::pipe()?;
    fcntl(&tell_ready, FcntlArg::F_SETFD(FdFlag::empty()))?;
    Command::new(slirp)
        .args([
            "--configure",
            "--mtu=65520",
            "--cidr",
            SUBNET,
            "--disable-host-loopback",
        ])
        .args(["--enable-sandbox", "--enable-seccomp"])
        .arg(format!("--ready-fd={}", tell_ready.as_raw_fd()))
        .args(["--netns-type=path", NETWORK_FILE, "tap0"])
        .env_clear()
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(File::create("slirp.log")?)
        .spawn()?;
    drop(tell_ready);
    ready
        .read_exact(&mut [0])
        .map_err(|_| io::Error::other(fs::read_to_string("slirp.log").unwrap_or_default()))
}

/// `ip route add unreachable`, in the current network namespace.
fn reject_route((network, bits): (Ipv4Addr, u32)) -> io::Result<()> {
    let address = |ip: Ipv4Addr| {
        let mut sa_data = [0; 14];
        // After the two bytes of the port.
        sa_data[2..6].copy_from_slice(&ip.octets().map(|octet| libc::c_char::from_ne_bytes([octet])));
        libc::sockaddr {
            sa_family: libc::AF_INET as libc::sa_family_t,
            sa_data,
        }
    };
    // SAFETY: it holds integers and one optional pointer.
    let mut route: libc::rtentry = unsafe { std::mem::zeroed() };
    route.rt_dst = address(network);
    route.rt_genmask = address(Ipv4Addr::from_bits(u32::MAX << (32 - bits)));
    route.rt_flags = libc::RTF_UP | libc::RTF_REJECT;
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?;
    // SAFETY: SIOCADDRT reads one `rtentry`.
    nix::errno::Errno::result(unsafe { libc::ioctl(socket.as_raw_fd(), libc::SIOCADDRT, &route) })?;
    Ok(())
}

fn write_config(container: &Container, spec: &Spec, group: &Group) -> io::Result<()> {
    let mut config = container.config.clone();
    config["process"]["args"] = json!(spec.argv);
    config["process"]["env"] = spec.env.iter().map(|(name, value)| format!("{name}={value}")).collect();
    let path = group.oci_path(&spec.group_root, &spec.run);
    config["linux"]["cgroupsPath"] = json!(path.ok_or_else(|| io::Error::other("the lease has no cgroup"))?);
    fs::write("config.json", config.to_string())
}
