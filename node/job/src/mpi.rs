//! Lets `mpirun` span a gang without SSH. All of this runs inside the workload, with the tenant's rights.
//!
//! Every rank starts as [`rank_main`]. The others connect to rank 0 and wait for commands. Rank 0 writes a hostfile and runs the
//! tenant's command, whose `mpirun` calls [`launch_main`] in place of `ssh`; rank 0 relays that to the rank that it names.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io::{self, Write};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::os::unix::process::ExitStatusExt;
use std::process::{Command, ExitCode, ExitStatus, Stdio};
use std::sync::{Arc, Mutex};

use holdfast_base::channel::{self, Channel, accept};
use holdfast_proto::slurm::KEY_VARIABLE;
use nix::sys::signal::{SaFlags, SigAction, SigHandler, SigSet, Signal, sigaction};
use serde::{Deserialize, Serialize};

use crate::{failed, lock};

/// The hidden subcommand that wraps the workload.
pub const RANK_COMMAND: &str = "mpi-rank";
/// The hidden subcommand that stands in for `ssh`.
pub const LAUNCH_COMMAND: &str = "mpi-launch";
/// Holds the loopback port on which rank 0 relays.
const RELAY_VARIABLE: &str = "HOLDFAST_MPI_RELAY";
/// The exit codes of `ssh` for a failed connection and of a shell for a missing command.
const EXIT_NO_CONNECTION: u8 = 255;
const EXIT_NOT_FOUND: u8 = 127;

#[derive(Serialize, Deserialize)]
enum Message {
    Join { rank: u32, slots: u32 },
    Run { rank: u32, script: String },
    Exited(u8),
    Done,
}

/// The other ranks, with their number of devices.
type Ranks = BTreeMap<u32, (u32, Mutex<Channel>)>;

fn variable<T: std::str::FromStr>(name: &str) -> io::Result<T> {
    let value = std::env::var(name).ok().and_then(|value| value.parse().ok());
    value.ok_or_else(|| io::Error::other(format!("{name} is not set correctly")))
}

fn code_of(status: ExitStatus) -> u8 {
    status.code().unwrap_or_else(|| 128 + status.signal().unwrap_or(0)) as u8
}

fn exit(result: io::Result<u8>) -> ExitCode {
    ExitCode::from(result.unwrap_or_else(|error| {
        eprintln!("holdfast: MPI: {error}");
        if error.kind() == io::ErrorKind::NotFound {
            EXIT_NOT_FOUND
        } else {
            EXIT_NO_CONNECTION
        }
    }))
}

/// Makes this process survive SIGTERM, which the whole workload receives, so that it outlives its child. Uses a no-op
/// handler because the child would inherit `SIG_IGN`.
fn outlive_sigterm(outlive: bool) -> io::Result<()> {
    extern "C" fn nothing(_: i32) {}
    let handler = if outlive {
        SigHandler::Handler(nothing)
    } else {
        SigHandler::SigDfl
    };
    // SAFETY: the handler does nothing.
    unsafe {
        sigaction(
            Signal::SIGTERM,
            &SigAction::new(handler, SaFlags::SA_RESTART, SigSet::empty()),
        )
    }?;
    Ok(())
}

/// Runs one rank of a workload whose command is `command`.
pub fn rank_main(command: &[OsString]) -> ExitCode {
    exit(variable("HOLDFAST_RANK").and_then(|rank| {
        if rank == 0 {
            run_leader(command)
        } else {
            run_follower(rank)
        }
    }))
}

/// Runs `HOST COMMAND…` on the rank that the hostfile calls HOST.
pub fn launch_main(arguments: &[OsString]) -> ExitCode {
    let launch = || {
        let mut words = arguments
            .iter()
            .map(|word| word.to_string_lossy())
            .skip_while(|word| word.starts_with('-'));
        let rank = words.next().and_then(|host| host.strip_prefix("rank")?.parse().ok());
        let rank = rank.ok_or_else(|| io::Error::other("expected a host from $HOLDFAST_HOSTFILE, and a command"))?;
        let stream = TcpStream::connect((Ipv4Addr::LOCALHOST, variable(RELAY_VARIABLE)?))?;
        let script = words.collect::<Vec<_>>().join(" ");
        run(
            &mut Channel::open(stream, &variable::<String>(KEY_VARIABLE)?)?,
            rank,
            script,
        )
    };
    exit(launch())
}

fn run_follower(rank: u32) -> io::Result<u8> {
    let (key, slots): (String, u32) = (variable(KEY_VARIABLE)?, variable("HOLDFAST_LOCAL_DEVICES")?);
    let leader: (String, u16) = (variable("MASTER_ADDR")?, variable("MASTER_PORT")?);
    let mut channel = Channel::join(&leader, &key).map_err(|error| failed("cannot reach rank 0", &error))?;
    channel.send(&Message::Join { rank, slots })?;
    outlive_sigterm(true)?;
    loop {
        match channel.receive() {
            Ok(Message::Run { script, .. }) => {
                let status = Command::new("sh").args(["-c", &script]).stdin(Stdio::null()).status()?;
                drop(channel.send(&Message::Exited(code_of(status))));
            }
            Ok(_) => return Ok(0),
            // Rank 0 is gone. Its exit or its node's loss decides the lease's fate, and the cluster stops this rank.
            Err(_) => {
                outlive_sigterm(false)?;
                loop {
                    std::thread::park();
                }
            }
        }
    }
}

fn gather(key: &str) -> io::Result<Ranks> {
    let others = variable::<usize>("HOLDFAST_WORLD_SIZE")?.saturating_sub(1);
    let port = if others == 0 { 0 } else { variable("MASTER_PORT")? };
    let member = |(message, channel)| match message {
        Message::Join { rank, slots } => Ok((rank, (slots, Mutex::new(channel)))),
        _ => Err(io::ErrorKind::InvalidData.into()),
    };
    channel::gather(port, key, others)?.into_iter().map(member).collect()
}

/// Has a script run, and returns its exit code.
fn run(channel: &mut Channel, rank: u32, script: String) -> io::Result<u8> {
    channel.send(&Message::Run { rank, script })?;
    match channel.receive()? {
        Message::Exited(code) => Ok(code),
        _ => Err(io::ErrorKind::InvalidData.into()),
    }
}

fn run_leader(command: &[OsString]) -> io::Result<u8> {
    let key: String = variable(KEY_VARIABLE)?;
    let ranks = Arc::new(gather(&key)?);
    let mut hostfile = tempfile::Builder::new().prefix("hostfile-").tempfile()?;
    writeln!(
        hostfile,
        "localhost slots={}",
        variable::<u32>("HOLDFAST_LOCAL_DEVICES")?
    )?;
    ranks
        .iter()
        .try_for_each(|(rank, (slots, _))| writeln!(hostfile, "rank{rank} slots={slots}"))?;
    let (relay, shared) = (TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?, ranks.clone());
    let mut child = Command::new(command.first().ok_or(io::ErrorKind::NotFound)?);
    child
        .args(&command[1..])
        .env(RELAY_VARIABLE, relay.local_addr()?.port().to_string());
    let launcher = format!("{} {LAUNCH_COMMAND}", std::env::current_exe()?.display());
    let defaults = settings(&hostfile.path().display().to_string(), &launcher);
    child.envs(
        defaults
            .into_iter()
            .filter(|(name, _)| std::env::var_os(name).is_none()),
    );
    accept(relay, key, move |message, mut caller| {
        if let Message::Run { rank, script } = message {
            let code = shared
                .get(&rank)
                .and_then(|(_, channel)| run(&mut lock(channel), rank, script).ok());
            drop(caller.send(&Message::Exited(code.unwrap_or(EXIT_NO_CONNECTION))));
        }
    });
    outlive_sigterm(true)?;
    let status = child
        .status()
        .map_err(|error| io::Error::new(error.kind(), format!("cannot run {}: {error}", command[0].display())));
    // After a failure the others keep waiting, so that the lease reports this rank's exit code.
    for (_, channel) in ranks
        .values()
        .filter(|_| status.as_ref().is_ok_and(ExitStatus::success))
    {
        drop(lock(channel).send(&Message::Done));
    }
    status.map(code_of)
}

/// The variables that Open MPI 4 and 5 read.
fn settings(hostfile: &str, launcher: &str) -> Vec<(&'static str, String)> {
    let all = [
        ("HOLDFAST_HOSTFILE", hostfile),
        ("OMPI_MCA_orte_default_hostfile", hostfile),
        ("PRTE_MCA_prte_default_hostfile", hostfile),
        ("HOLDFAST_MPI_LAUNCHER", launcher),
        ("OMPI_MCA_plm_rsh_agent", launcher),
        ("PRTE_MCA_plm_ssh_agent", launcher),
        // Only rank 0 has the relay.
        ("OMPI_MCA_plm_rsh_no_tree_spawn", "1"),
        ("PRTE_MCA_plm_ssh_no_tree_spawn", "1"),
        // The hostfile's names are not in DNS.
        ("OMPI_MCA_if_base_do_not_resolve", "1"),
        ("PMIX_MCA_pif_base_do_not_resolve", "1"),
        // Other leases share the node's cores.
        ("OMPI_MCA_hwloc_base_binding_policy", "none"),
        ("PRTE_MCA_hwloc_default_binding_policy", "none"),
        ("OMPI_ALLOW_RUN_AS_ROOT", "1"),
        ("OMPI_ALLOW_RUN_AS_ROOT_CONFIRM", "1"),
    ];
    all.map(|(name, value)| (name, value.to_owned())).into()
}
