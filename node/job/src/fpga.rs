//! Runs the operator's commands that program a declared device before a lease and reset it afterwards.
//!
//! A durable marker names the run that last had a device, so the reset also happens after a crash, and always before the next run.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::Weak;
use std::time::Duration;

use holdfast_base::tool::Tool;
use holdfast_executor::assignment::RunKey;
use holdfast_executor::enter;
use holdfast_executor::supervisor::record::WORK_DIR;
use holdfast_proto::command::{Command, by_node};
use holdfast_proto::device::Grade;
use holdfast_proto::id::DeviceId;
use holdfast_proto::telemetry::HealthEdge;

use crate::boards::Board;
use crate::context::{JobContext, printable};
use crate::tree::Dir;
use crate::{failed, lock, tool};

/// In the data directory: the markers, and the bitstream that is being loaded.
const DIRECTORY: &str = "devices";
/// Several times the bitstream size of the largest FPGA.
const BITSTREAM_BYTES_MAX: u64 = 1 << 30;
const SWEEP_EVERY: Duration = Duration::from_millis(500);
/// How long the previous run's processes may take to exit.
const PREVIOUS_RUN_MS_MAX: u64 = 60_000;

impl Board {
    fn file(&self, context: &JobContext, extension: &str) -> PathBuf {
        context.data.join(DIRECTORY).join(format!("{}.{extension}", self.id))
    }

    fn run(&self, context: &JobContext, script: &str, bitstream: Option<&Path>) -> io::Result<()> {
        let mut command = tool::command(&Tool::Sh.find()?, &context.data.join(DIRECTORY));
        command
            .args(["-c", script])
            .envs(std::env::var_os("PATH").map(|path| ("PATH", path)));
        command
            .env("HOLDFAST_DEVICE", self.id.to_string())
            .env("HOLDFAST_DEVICE_INDEX", self.index.to_string());
        command.envs(bitstream.map(|path| ("HOLDFAST_BITSTREAM", path)));
        let seconds = self.commands.timeout_seconds;
        let deadline_ms = context.clock.boot_ms() + u64::from(seconds) * 1_000;
        let in_time = || match context.clock.boot_ms() < deadline_ms {
            true => Ok(()),
            false => Err(io::Error::other(format!("timed out after {seconds} s"))),
        };
        tool::run(&mut command, in_time).map(drop)
    }

    /// `None` if the device is clean. An unreadable marker names no run, but still requires a reset.
    fn last_run(&self, context: &JobContext) -> Option<Option<RunKey>> {
        match fs::read_to_string(self.file(context, "used")) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            text => Some(text.ok().and_then(|text| text.parse().ok())),
        }
    }

    /// Resets the device, or quarantines it on failure. The marker then stays, so the reset is retried once an operator
    /// clears the quarantine.
    fn reset(&self, context: &JobContext) -> io::Result<()> {
        let Err(error) = self.run(context, &self.commands.reset, None) else {
            return fs::remove_file(self.file(context, "used"));
        };
        let reason = printable(&format!("reset failed: {error}"));
        tracing::warn!(device = %self.id, reason, "quarantining");
        // A `HealthEdge` is a change in a device's health grade.
        let edges = vec![HealthEdge {
            device: self.id,
            grade: Grade::Quarantined,
            xid: None,
            reason: reason.clone(),
        }];
        let report = by_node(
            context.node,
            Command::ReportHealth {
                node: context.node,
                edges,
            },
        );
        let outcome = context.runtime.block_on(context.propose.propose(report));
        tracing::debug!(?outcome, "quarantine report");
        Err(io::Error::other(format!("device {}: {reason}", self.id)))
    }
}

/// Resets a run's devices if they are not clean, and marks them as used. An error counts against the node. Blocks.
pub(crate) fn claim(context: &JobContext, run: RunKey, devices: &[DeviceId]) -> io::Result<()> {
    for board in devices.iter().filter_map(|id| context.boards.0.get(id)) {
        let (_busy, deadline_ms) = (lock(&board.busy), context.clock.boot_ms() + PREVIOUS_RUN_MS_MAX);
        fs::create_dir_all(context.data.join(DIRECTORY))?;
        if let Some(last) = board.last_run(context) {
            while last.is_some_and(|last| enter::is_running(&context.directory(last))) {
                if context.clock.boot_ms() > deadline_ms {
                    return Err(io::Error::other(format!("device {} is still in use", board.id)));
                }
                std::thread::sleep(SWEEP_EVERY);
            }
            board.reset(context)?;
        }
        let mut marker = File::create(board.file(context, "used"))?;
        marker.write_all(run.to_string().as_bytes())?;
        marker.sync_all()?;
        File::open(context.data.join(DIRECTORY))?.sync_all()?;
    }
    Ok(())
}

/// Loads a bitstream from a run's working directory into each of its devices. A node fault has the kind
/// [`tool::NODE_FAULT`], and a full disk `StorageFull`. Blocks.
pub(crate) fn program(context: &JobContext, run: RunKey, devices: &[DeviceId], path: &str) -> io::Result<()> {
    let work = Dir::open(&context.directory(run).join(WORK_DIR), None)?;
    for id in devices {
        let board = context.boards.0.get(id);
        let found = board.and_then(|board| Some((board, board.commands.program.as_ref()?)));
        let (board, script) =
            found.ok_or_else(|| io::Error::other(format!("the operator has no program command for device {id}")))?;
        let (_busy, source) = (lock(&board.busy), work.read(path.as_ref())?);
        let bytes = source.metadata()?.len();
        if bytes > BITSTREAM_BYTES_MAX {
            return Err(io::Error::other("it is larger than 1 GiB"));
        }
        context.check_room(bytes)?;
        // The command runs as root, so it gets a copy, and no name that the tenant chose. Tools detect formats by the extension.
        let extension = Path::new(path).extension().and_then(|extension| extension.to_str());
        let safe_extension = extension
            .filter(|extension| extension.len() <= 8 && extension.bytes().all(|byte| byte.is_ascii_alphanumeric()));
        let copy = board.file(context, &format!("bitstream.{}", safe_extension.unwrap_or("bin")));
        let copied = File::create(&copy).and_then(|mut file| io::copy(&mut source.take(bytes), &mut file));
        let loaded = copied.and_then(|_| board.run(context, script, Some(&copy)));
        drop(fs::remove_file(copy));
        loaded.map_err(|error| io::Error::new(load_error_kind(&error), failed(format!("device {id}"), &error)))?;
    }
    Ok(())
}

/// Classifies a failure to copy a bitstream or run the loader. A bitstream can make the loader fail or time out, but a
/// failed system call is the node's fault.
fn load_error_kind(error: &io::Error) -> io::ErrorKind {
    match error.raw_os_error() {
        None | Some(nix::libc::ENOSPC) => error.kind(),
        Some(_) => tool::NODE_FAULT,
    }
}

/// Resets devices whose run has ended. Loops until the node shuts down.
pub(crate) fn sweep(context: &Weak<JobContext>) {
    while let Some(context) = context.upgrade().filter(|context| !context.boards.0.is_empty()) {
        for board in context.boards.0.values() {
            let Ok(_busy) = board.busy.try_lock() else { continue };
            let (Some(last), state) = (board.last_run(&context), (context.state)()) else {
                continue;
            };
            let is_held = |run: RunKey| {
                state
                    .holders(board.id)
                    .iter()
                    .any(|holder| (holder.lease, holder.epoch) == (run.lease, run.epoch))
            };
            let is_out_of_service = state
                .devices
                .get(&board.id)
                .is_none_or(|slot| slot.grade == Grade::Quarantined);
            if !is_out_of_service
                && (context.permitted)()
                && !last.is_some_and(|run| is_held(run) || enter::is_running(&context.directory(run)))
            {
                drop(board.reset(&context));
            }
        }
        drop(context);
        std::thread::sleep(SWEEP_EVERY);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_loader_that_ran_can_blame_the_tenant() {
        for (shell, script, expected) in [
            ("/bin/sh", "exit 1", io::ErrorKind::Other),
            ("/bin/sh", "/absent/loader", tool::NODE_FAULT),
            ("/bin/sh", "/dev/null", tool::NODE_FAULT),
            ("/absent/sh", "true", tool::NODE_FAULT),
        ] {
            let mut command = tool::command(Path::new(shell), Path::new("/"));
            let error = tool::run(command.args(["-c", script]), || Ok(())).unwrap_err();
            assert_eq!(load_error_kind(&error), expected, "{shell} -c {script}");
        }
        let full = io::Error::from_raw_os_error(nix::libc::ENOSPC);
        assert_eq!(load_error_kind(&full), io::ErrorKind::StorageFull);
    }
}
