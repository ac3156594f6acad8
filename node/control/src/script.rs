//! Runs a program with a time limit.

use std::io::{Read, Seek};
use std::process::Stdio;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process_group};
use tokio::process::Command;

/// The end of the output that is kept.
const OUTPUT_BYTES_MAX: i64 = 64 << 10;

/// Kills a process group unless it has been told that its leader was reaped.
struct Group(Option<Pid>);

impl Drop for Group {
    fn drop(&mut self) {
        let _ = self.0.map(|group| kill_process_group(group, Signal::KILL));
    }
}

pub(crate) fn shell(script: &str) -> Command {
    let mut command = Command::new("sh");
    command.args(["-c", script]);
    command
}

/// Returns the failure, if any, and stdout with stderr. The output goes to a file, which a daemon that the program starts may keep open.
pub(crate) async fn run(mut command: Command, limit: Duration) -> (Option<String>, String) {
    let mut output = Vec::new();
    let running = async {
        let mut file = std::fs::File::from(rustix::fs::memfd_create("output", rustix::fs::MemfdFlags::CLOEXEC)?);
        command
            .stdin(Stdio::null())
            .stdout(file.try_clone()?)
            .stderr(file.try_clone()?);
        let mut child = command.process_group(0).spawn()?;
        let mut group = Group(child.id().and_then(|pid| Pid::from_raw(pid.cast_signed())));
        let status = tokio::time::timeout(limit, child.wait()).await??;
        group.0 = None;
        file.seek(std::io::SeekFrom::End(-OUTPUT_BYTES_MAX))
            .or_else(|_| file.seek(std::io::SeekFrom::Start(0)))?;
        file.read_to_end(&mut output).map(|_| status)
    };
    let failure = match running.await {
        Ok(status) => (!status.success()).then(|| status.to_string()),
        Err(error) => Some(error.to_string()),
    };
    (failure, String::from_utf8_lossy(&output).into_owned())
}
