//! Runs the programs that containers need.

use std::fs::File;
use std::io::{self, Read, Seek};
use std::os::unix::fs::MetadataExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use holdfast_base::env::Clock;
use holdfast_executor::priority::Demotion;

/// The only variables of the daemon that a program sees. No credentials are among them.
const INHERITED_VARIABLES: [&str; 6] = [
    "HTTPS_PROXY",
    "https_proxy",
    "NO_PROXY",
    "no_proxy",
    "SSL_CERT_FILE",
    "SSL_CERT_DIR",
];
/// More than any manifest or image configuration.
const OUTPUT_BYTES_MAX: u64 = 8 << 20;
/// The kind of an error that is blamed on this node, such as a missing tool, rather than on the tenant's request.
pub(crate) const NODE_FAULT: io::ErrorKind = io::ErrorKind::Unsupported;
/// A wrapper's exit code when it cannot start its program. A shell's is 126 or 127, and the dynamic loader's is 127.
pub(crate) const EXIT_NOT_STARTED: i32 = 125;
const POLL: Duration = Duration::from_millis(10);
/// Lines that an error keeps from each end of a log.
const END_LINES: usize = 3;
/// Marks of the log records below the level of errors, in logrus and in apex/log.
const CHATTER: [&str; 4] = [" level=debug ", " level=info ", " level=warning ", "  • "];

/// A file's inode and change time, which differ once it is replaced or edited.
pub(crate) type Stamp = (u64, i64, i64);

pub(crate) fn stamp(file: &Path) -> Option<Stamp> {
    file.metadata()
        .ok()
        .map(|found| (found.ino(), found.ctime(), found.ctime_nsec()))
}

/// A check for [`run`] that fails after a time.
pub(crate) fn timeout(clock: &dyn Clock, timeout_ms: u64) -> impl Fn() -> io::Result<()> {
    let deadline_ms = clock.boot_ms().saturating_add(timeout_ms);
    move || match clock.boot_ms() < deadline_ms {
        true => Ok(()),
        false => Err(io::Error::other(format!("timed out after {} s", timeout_ms / 1_000))),
    }
}

/// The running binary, which a rollback may have replaced on disk.
pub(crate) const OWN_PROGRAM: &str = "/proc/self/exe";

/// A command of this binary that has the daemon's priority, because it must meet a deadline on a busy node.
pub(crate) fn itself() -> Command {
    Command::new(OWN_PROGRAM)
}

/// A command that works in `directory`, which is also its home.
pub(crate) fn command(program: &Path, directory: &Path) -> Command {
    let mut command = Command::new(program);
    command.env_clear().envs(
        INHERITED_VARIABLES
            .into_iter()
            .filter_map(|name| Some((name, std::env::var_os(name)?))),
    );
    command
        .env("HOME", directory)
        .env("TMPDIR", directory)
        .current_dir(directory)
        .stdin(Stdio::null());
    Demotion::default().into_helpers().before_exec(&mut command);
    // SAFETY: the closure makes one system call. The parent-death signal is tied to this thread, which waits for the
    // child.
    unsafe { command.pre_exec(|| Ok(nix::sys::prctl::set_pdeathsig(nix::sys::signal::Signal::SIGKILL)?)) };
    command
}

/// Returns a command's standard output. It is killed as soon as `check` fails.
pub(crate) fn run(command: &mut Command, mut check: impl FnMut() -> io::Result<()>) -> io::Result<Vec<u8>> {
    let memory = || rustix::fs::memfd_create("output", rustix::fs::MemfdFlags::CLOEXEC).map(File::from);
    let (mut stdout, mut stderr) = (memory()?, memory()?);
    let mut child = command
        .stdout(stdout.try_clone()?)
        .stderr(stderr.try_clone()?)
        .process_group(0)
        .spawn()?;
    let status = loop {
        if let Some(status) = child.try_wait()? {
            break status;
        }
        if let Err(error) = check().and_then(|()| cap_output(&stdout, &stderr)) {
            // The whole group, because a script has children.
            rustix::process::kill_process_group(
                rustix::process::Pid::from_child(&child),
                rustix::process::Signal::KILL,
            )?;
            child.wait()?;
            return Err(error);
        }
        std::thread::sleep(POLL);
    };
    let (file, mut output) = (if status.success() { &mut stdout } else { &mut stderr }, Vec::new());
    file.rewind()?;
    file.take(OUTPUT_BYTES_MAX).read_to_end(&mut output)?;
    match status.success() {
        true => Ok(output),
        false => {
            let did_not_start = matches!(status.code(), Some(EXIT_NOT_STARTED..=127));
            let kind = if did_not_start {
                NODE_FAULT
            } else {
                io::ErrorKind::Other
            };
            let message = message(&String::from_utf8_lossy(&output));
            Err(io::Error::new(kind, message.unwrap_or_else(|| status.to_string())))
        }
    }
}

/// Runs `work` on a new thread, whose namespaces it may change.
pub(crate) fn on_own_thread<T: Send>(work: impl FnOnce() -> T + Send) -> T {
    let joined = std::thread::scope(|scope| scope.spawn(work).join());
    joined.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

/// Caps the in-memory output, which a tenant's input can make unbounded. Stderr is truncated, because only the last
/// error matters.
fn cap_output(stdout: &File, mut stderr: &File) -> io::Result<()> {
    if stderr.metadata()?.len() > OUTPUT_BYTES_MAX / 2 {
        // The program shares the offset.
        stderr.rewind().and_then(|()| stderr.set_len(0))?;
    }
    match stdout.metadata()?.len() > OUTPUT_BYTES_MAX {
        true => Err(io::Error::other(format!(
            "the output exceeds {} MiB",
            OUTPUT_BYTES_MAX >> 20
        ))),
        false => Ok(()),
    }
}

/// The lines of a failed program's log that explain the failure, joined into one.
fn message(log: &str) -> Option<String> {
    let is_marker = |letter| matches!(letter, '^' | '~');
    let mut lines: Vec<&str> = Vec::new();
    for line in log.lines().filter(|line| !line.trim().is_empty()) {
        match lines.last_mut() {
            // nft repeats its whole input, and underlines the fault.
            Some(input) if line.chars().all(|letter| letter == ' ' || is_marker(letter)) => {
                let marked = line.len() - line.trim_start().len()..line.trim_end().len();
                *input = input.get(marked).unwrap_or(input);
            }
            _ => lines.push(line),
        }
    }
    let is_chatter = |line: &str| CHATTER.iter().any(|mark| line.contains(mark));
    if !lines.iter().all(|line| is_chatter(line)) {
        lines.retain(|line| !is_chatter(line));
    }
    // A panic or a usage error has its cause first, and a script last.
    if lines.len() > 2 * END_LINES {
        lines.splice(END_LINES..lines.len() - END_LINES, ["…"]);
    }
    let lines = Vec::from_iter(lines.into_iter().map(undecorated));
    (!lines.is_empty()).then(|| lines.join("; "))
}

/// A line without the decoration of Go's logging libraries.
fn undecorated(line: &str) -> String {
    let message = line
        .split_once(" msg=\"")
        .map_or(line, |(_, quoted)| quoted.trim_end().trim_end_matches('"'));
    message.replace("\\\"", "\"").trim_matches([' ', '⨯']).to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shell(script: &str) -> io::Result<Vec<u8>> {
        run(
            command("/bin/sh".as_ref(), "/".as_ref()).args(["-c", script]),
            || Ok(()),
        )
    }

    #[test]
    fn endless_output_is_stopped_and_a_long_log_keeps_its_last_line() {
        let error = shell("head -c 9000000 /dev/zero; exec sleep 600").unwrap_err();
        assert_eq!(error.to_string(), "the output exceeds 8 MiB");
        let emptied = "while [ -s /dev/stderr ]; do sleep 0.01; done";
        let error = shell(&format!(
            "head -c 4194305 /dev/zero >&2; {emptied}; echo last >&2; exit 1"
        ))
        .unwrap_err();
        assert_eq!(error.to_string(), "last");
    }

    #[test]
    fn an_error_keeps_the_lines_that_explain_it() {
        for (log, expected) in [
            (
                "Error: Range has zero or negative size\nmeta skuid { 1-1 } drop\n             ^^^\n",
                "Error: Range has zero or negative size; 1-1",
            ),
            (
                "time=\"0\" level=warning msg=\"slow\"\ntime=\"0\" level=fatal msg=\"no \\\"a\\\" here\"\n",
                "no \"a\" here",
            ),
            (
                "   • ignoring ENOTSUP\n   ⨯ create rootfs: full\n",
                "create rootfs: full",
            ),
            ("time=\"0\" level=warning msg=\"only this\"", "only this"),
            ("panic: nil\n\n2\n3\n4\n5\n6\n7\n8\n", "panic: nil; 2; 3; …; 6; 7; 8"),
            ("é\n ^^^^^^", "é"),
        ] {
            assert_eq!(message(log).unwrap(), expected);
        }
        assert_eq!(message(" \n"), None);
    }

    #[test]
    fn a_program_that_cannot_start_is_the_nodes_fault() {
        let kinds = ["exit 1", "exit 125", "exit 127"].map(|script| shell(script).unwrap_err().kind());
        assert_eq!(kinds, [io::ErrorKind::Other, NODE_FAULT, NODE_FAULT]);
    }
}
