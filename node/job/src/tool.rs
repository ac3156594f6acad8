//! Finds and runs the programs that containers need.

use std::io::{self, Read, Seek};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

/// The only variables of the daemon that a program sees. No credentials are among them.
const PASSED: [&str; 6] = [
    "HTTPS_PROXY",
    "https_proxy",
    "NO_PROXY",
    "no_proxy",
    "SSL_CERT_FILE",
    "SSL_CERT_DIR",
];
/// More than any manifest or image configuration.
const OUTPUT_BYTES_MAX: u64 = 8 << 20;
const POLL: Duration = Duration::from_millis(10);

pub(crate) fn find(name: &str) -> io::Result<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let directories = std::env::split_paths(&path).chain(["/usr/sbin".into(), "/usr/bin".into()]);
    let found = directories
        .map(|directory| directory.join(name))
        .find(|file| file.is_absolute() && file.is_file());
    found.ok_or_else(|| io::Error::other(format!("{name} is not installed")))
}

/// A command that works in `directory`, which is also its home.
pub(crate) fn command(name: &str, directory: &Path) -> io::Result<Command> {
    let mut command = Command::new(find(name)?);
    command.env_clear().envs(
        PASSED
            .into_iter()
            .filter_map(|name| Some((name, std::env::var_os(name)?))),
    );
    command
        .env("HOME", directory)
        .env("TMPDIR", directory)
        .current_dir(directory)
        .stdin(Stdio::null());
    // SAFETY: the closure makes one system call. The signal follows this thread, which waits for the child.
    unsafe { command.pre_exec(|| Ok(nix::sys::prctl::set_pdeathsig(nix::sys::signal::Signal::SIGKILL)?)) };
    Ok(command)
}

/// Returns a command's standard output. It is killed as soon as `check` fails.
pub(crate) fn run(command: &mut Command, mut check: impl FnMut() -> io::Result<()>) -> io::Result<Vec<u8>> {
    let memory = || rustix::fs::memfd_create("output", rustix::fs::MemfdFlags::CLOEXEC).map(std::fs::File::from);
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
        if let Err(error) = check() {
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
        false => Err(io::Error::other(
            last_message(&String::from_utf8_lossy(&output)).unwrap_or_else(|| status.to_string()),
        )),
    }
}

/// The last line, without the decoration of Go's logging library.
fn last_message(log: &str) -> Option<String> {
    let line = log.lines().rfind(|line| !line.trim().is_empty())?;
    let message = line
        .split_once(" msg=\"")
        .map_or(line, |(_, quoted)| quoted.trim_end().trim_end_matches('"'));
    Some(message.replace("\\\"", "\"").trim_matches([' ', '⨯']).to_owned())
}
