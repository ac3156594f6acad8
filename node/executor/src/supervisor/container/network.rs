//! A workload's network: a namespace with outbound access through slirp4netns, the tunnel to its other ranks, and its filter.
//!
//! The host's user namespace owns the network namespace, so the sandbox's root can neither configure it nor forge packets.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, UdpSocket};
use std::os::fd::AsRawFd;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use nix::fcntl::{FcntlArg, FdFlag, fcntl};
use nix::libc;
use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, setns, unshare};
use nix::sys::signal::SigSet;

use crate::supervisor::setup::{Extras, Filter, METADATA_NETWORKS, NETWORK_FILE, SUBNET, Step};

/// Maximum number of polls while nft loads a filter.
const FILTER_TRIES: u32 = 1_000;
const FILTER_POLL: Duration = Duration::from_millis(5);

/// Sets the network up, and leaves this process in it.
pub(super) fn enter(slirp: Option<&Path>, extras: &Extras) -> io::Result<()> {
    const OWN: &str = "/proc/self/ns/net";
    extras.filter.iter().try_for_each(load_filter)?;
    let Some(slirp) = slirp else { return Ok(()) };
    let host = File::open(OWN)?;
    File::create(NETWORK_FILE)?;
    unshare(CloneFlags::CLONE_NEWNET)?;
    mount(Some(OWN), NETWORK_FILE, None::<&str>, MsFlags::MS_BIND, None::<&str>)?;
    match extras.trusted_network {
        // Lets a step redirect a loopback port to the host.
        true => fs::write("/proc/sys/net/ipv4/conf/all/route_localnet", "1")?,
        false => METADATA_NETWORKS.into_iter().try_for_each(reject_route)?,
    }
    // As under Docker, the workload may listen on port 80 and send a ping.
    fs::write("/proc/sys/net/ipv4/ip_unprivileged_port_start", "0")?;
    fs::write("/proc/sys/net/ipv4/ping_group_range", format!("0 {}", i32::MAX))?;
    setns(host, CloneFlags::CLONE_NEWNET)?;
    // First, so that a gang's `eth0` is listed before the device of slirp4netns.
    extras.host_steps.iter().try_for_each(run)?;
    start_slirp(slirp, extras)?;
    setns(File::open(NETWORK_FILE)?, CloneFlags::CLONE_NEWNET)?;
    extras.steps.iter().try_for_each(run)
}

fn run(step: &Step) -> io::Result<()> {
    fs::write("step", &step.input)?;
    let mut command = Command::new(&step.program);
    let output = command
        .args(&step.arguments)
        .env_clear()
        .stdin(File::open("step")?)
        .output()?;
    match output.status.success() {
        true => Ok(()),
        false => Err(io::Error::other(String::from_utf8_lossy(&output.stderr).into_owned())),
    }
}

/// Loads a table that belongs to one nft process. No reload of the host's firewall can flush it, and it ends with the PID namespace.
fn load_filter(filter: &Filter) -> io::Result<()> {
    let (input, mut rules) = io::pipe()?;
    // nft inherits the writing end too, so that its input never ends.
    fcntl(&rules, FcntlArg::F_SETFD(FdFlag::empty()))?;
    let mut nft = Command::new(&filter.nft);
    nft.arg("--interactive").env_clear().stdin(input).stdout(Stdio::null());
    // SAFETY: this process has one thread. The signal that stops the workload must not lift its filter.
    unsafe { nft.pre_exec(|| Ok(SigSet::all().thread_block()?)) };
    nft.stderr(File::create("nft.log")?).spawn()?;
    writeln!(rules, "table inet {} {{ flags owner; {} }}", filter.table, filter.rules)?;
    drop(rules);
    let list = Step {
        program: filter.nft.clone(),
        arguments: ["list", "table", "inet", &filter.table].map(str::to_owned).into(),
        input: String::new(),
    };
    for _ in 0..FILTER_TRIES {
        match (run(&list), fs::read_to_string("nft.log")?) {
            (Ok(()), _) => return Ok(()),
            (_, log) if log.contains("Error") => return Err(io::Error::other(format!("{log:.300}"))),
            _ => std::thread::sleep(FILTER_POLL),
        }
    }
    Err(io::Error::other("nft did not load the filter"))
}

/// slirp4netns ends with the PID namespace.
fn start_slirp(slirp: &Path, extras: &Extras) -> io::Result<()> {
    let (mut ready, ready_pipe) = io::pipe()?;
    fcntl(&ready_pipe, FcntlArg::F_SETFD(FdFlag::empty()))?;
    // The host's steps give a gang an `eth0` of its own.
    let interface = if extras.host_steps.is_empty() { "eth0" } else { "tap0" };
    let mut command = Command::new(slirp);
    // SAFETY: this process has one thread. A shutdown signals every process, and the workload needs its network in the grace period.
    unsafe { command.pre_exec(|| Ok(SigSet::all().thread_block()?)) };
    command
        .args(["--configure", "--mtu=65520", "--cidr", SUBNET])
        .args((!extras.trusted_network).then_some("--disable-host-loopback"))
        .args(["--enable-sandbox", "--enable-seccomp"])
        .arg(format!("--ready-fd={}", ready_pipe.as_raw_fd()))
        .args(["--netns-type=path", NETWORK_FILE, interface])
        .env_clear()
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(File::create("slirp.log")?)
        .spawn()?;
    drop(ready_pipe);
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
