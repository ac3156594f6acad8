//! Runs a program with a time limit.

use std::fmt;
use std::io::{Read, Seek};
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use holdfast_base::tool::Tool;
use holdfast_executor::priority::Demotion;
use rustix::process::{Pid, Signal, kill_process_group};
use tokio::process::Command;

/// Size of the output tail that is kept.
const OUTPUT_BYTES_MAX: i64 = 64 << 10;

/// Runs `$1` and writes its exit code to `$0`. If a shutdown has killed it, this shell dies likewise.
const RECORDER: &str =
    r#"sh -c "$1"; code=$?; echo $code >"$0"; case $code in 137|143) kill -$((code - 128)) $$; esac; exit $code"#;

/// Why a program did not succeed.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Failure {
    Exited(ExitStatus),
    /// It could not be run, or timed out.
    Io(String),
}

impl Failure {
    pub(crate) fn is_signal(&self) -> bool {
        matches!(self, Self::Exited(status) if status.signal().is_some())
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Exited(status) => write!(out, "{status}"),
            Self::Io(error) => out.write_str(error),
        }
    }
}

/// Kills a process group on drop, unless disarmed after its leader was reaped.
struct Group(Option<Pid>);

impl Drop for Group {
    fn drop(&mut self) {
        let _ = self.0.map(|group| kill_process_group(group, Signal::KILL));
    }
}

pub(crate) fn shell(script: &str) -> Command {
    let mut command = Command::from(Tool::Sh.command());
    command.args(["-c", script]);
    command
}

/// As [`shell`], for a script whose result a later daemon may need.
pub(crate) fn recorded(script: &str, exit_file: &Path) -> Command {
    let mut command = shell(RECORDER);
    command.arg(exit_file).arg(script);
    command
}

/// Waits for a [`recorded`] script, and returns its exit code unless it was killed together with its shell.
pub(crate) async fn recorded_exit(exit_file: &Path) -> Option<u8> {
    let arguments = format!("-c\0{RECORDER}\0{}\0", exit_file.display());
    let is_recorder = |process: std::fs::DirEntry| {
        // Skip the shell's name, which may be a path.
        let line = std::fs::read(process.path().join("cmdline")).unwrap_or_default();
        let rest = line.splitn(2, |byte| *byte == 0).nth(1);
        rest.is_some_and(|rest| rest.starts_with(arguments.as_bytes()))
    };
    while std::fs::read_dir("/proc").ok()?.flatten().any(is_recorder) {
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    std::fs::read_to_string(exit_file).ok()?.trim().parse().ok()
}

/// Returns the failure, if any, and stdout with stderr. The output goes to a file, which a daemon that the program starts may keep open.
pub(crate) async fn run(mut command: Command, limit: Duration) -> (Option<Failure>, String) {
    Demotion::default().before_exec(command.as_std_mut());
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
        Ok(status) => (!status.success()).then_some(Failure::Exited(status)),
        Err(error) => Some(Failure::Io(error.to_string())),
    };
    (failure, String::from_utf8_lossy(&output).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_signal_is_recognized_by_the_wait_status() {
        assert!(Failure::Exited(ExitStatus::from_raw(15)).is_signal());
        assert!(!Failure::Exited(ExitStatus::from_raw(15 << 8)).is_signal());
        assert!(!Failure::Io("signal".to_owned()).is_signal());
    }
}
