//! The daemon's handle on a probe process. Nothing here waits for the driver.

use std::io::{self, BufRead, BufReader, PipeReader, PipeWriter, Write};
use std::os::unix::process::CommandExt;
use std::process::{Command, ExitStatus, Stdio};
use std::thread::{self, JoinHandle};

use rustix::fs::{OFlags, fcntl_setfl};

use super::PROBE_COMMAND;
use super::protocol::Message;

/// Dropping it makes the process exit.
pub(crate) struct Probe {
    requests: Option<PipeWriter>,
    reader: JoinHandle<()>,
}

impl Probe {
    /// Starts a probe. The last message delivered is always `Failed`, also if it cannot start.
    pub(crate) fn spawn(deliver: impl Fn(Message) + Send + 'static) -> Self {
        let pipe = io::pipe().and_then(|pipe| Ok(fcntl_setfl(&pipe.1, OFlags::NONBLOCK).map(|()| pipe)?));
        let (stdin, requests) = match pipe {
            Ok((stdin, requests)) => (Ok(stdin), Some(requests)),
            Err(error) => (Err(error), None),
        };
        let reader = thread::spawn(move || {
            deliver(Message::Failed(match stdin.and_then(|stdin| run(stdin, &deliver)) {
                Ok(status) => format!("the NVML process ended unexpectedly ({status})"),
                Err(error) => format!("cannot start the NVML process: {error}"),
            }));
        });
        Self { requests, reader }
    }

    /// Requests a round of samples.
    pub(crate) fn request(&mut self, now_ms: u64) {
        if let Some(requests) = &mut self.requests {
            // A full pipe shows up as silence, a closed one as `Failed`.
            let _ = requests.write(format!("{now_ms}\n").as_bytes());
        }
    }

    /// Stops the process. The returned thread finishes once it has been reaped.
    pub(crate) fn stop(self) -> JoinHandle<()> {
        self.reader
    }
}

fn run(stdin: PipeReader, deliver: &impl Fn(Message)) -> io::Result<ExitStatus> {
    // This path names the running build even after an upgrade has replaced the file.
    let mut child = Command::new("/proc/self/exe")
        .arg0("holdfast")
        .arg(PROBE_COMMAND)
        .process_group(0)
        .stdin(stdin)
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()?;
    if let Some(stdout) = child.stdout.take() {
        let lines = BufReader::new(stdout).split(b'\n').map_while(Result::ok);
        // The library may print warnings of its own.
        lines
            .filter_map(|line| serde_json::from_slice(&line).ok())
            .for_each(deliver);
    }
    child.wait()
}
