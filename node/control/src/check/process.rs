//! Runs one check as a process group, and interprets how it ended.

use std::collections::BTreeMap;
use std::io;
use std::os::unix::process::ExitStatusExt;
use std::pin::pin;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use futures_util::future::maybe_done;
use holdfast_base::text;
use holdfast_device::cuda;
use holdfast_executor::priority::Demotion;
use holdfast_proto::check::CheckOutcome;
use holdfast_proto::time::Span;
use rustix::process::{Pid, Signal, kill_process, kill_process_group};
use tokio::io::AsyncReadExt;
use tokio::net::unix::pipe;
use tokio::process::{Child, Command};
use tokio::time::timeout;

use super::config::Check;

/// Size of the output tail that is kept.
const OUTPUT_BYTES_MAX: usize = 60 << 10;
/// Between SIGTERM and SIGKILL. `dcgmi` must cancel its diagnostic, which runs in DCGM's own daemon.
const GRACE: Duration = Duration::from_secs(2);
const SWEEPS_MAX: usize = 100;
const KILL_POLL: Duration = Duration::from_millis(50);
/// The variable that marks a run's processes, even those that leave its process group as `mpirun`'s ranks do.
pub(super) const TAG: &str = "HOLDFAST_CHECK";
/// Runs `$1` beside a watchdog that ends their process group when stdin closes, as it does if the daemon is killed.
const WATCHDOG: &str = r#"exec 3<&0 </dev/null
(trap '' TERM; read -r _ <&3; kill -TERM 0; sleep 2; kill -KILL 0) >/dev/null 2>&1 &
exec sh -c "$1" 3<&-"#;

pub(super) struct Verdict {
    pub(super) outcome: CheckOutcome,
    pub(super) detail: String,
    pub(super) output: String,
    pub(super) timed_out: bool,
}

/// Runs a check until it exits, times out or is preempted. A preempted check has no verdict.
///
/// Also returns the child, which may outlive SIGKILL if it is stuck in the driver.
pub(super) async fn run(
    check: &Check,
    env: BTreeMap<String, String>,
    preempted: impl Future<Output = ()>,
) -> (Option<Verdict>, Option<Child>) {
    let (mut child, pipe) = match spawn(check, env) {
        Ok(spawned) => spawned,
        Err(error) => return (Some(interpret_exit(check, Err(error), &[])), None),
    };
    // `wait` would close stdin, which triggers the watchdog.
    let _stdin = child.stdin.take();
    let group = child.id().and_then(|pid| Pid::from_raw(pid.cast_signed()));
    let signal = |signal| group.map(|group| kill_process_group(group, signal));
    let mut output = Vec::new();
    let status = {
        let mut reading = pin!(maybe_done(read_tail(pipe, &mut output)));
        let read_for_ever = async {
            reading.as_mut().await;
            std::future::pending().await
        };
        let status = tokio::select! {
            status = timeout(check.timeout, child.wait()) => Some(status.ok().transpose()),
            () = preempted => None,
            () = read_for_ever => None,
        };
        signal(Signal::TERM);
        // The shell dies at once, but the pipe stays open while its children clean up.
        drop(timeout(GRACE, async { tokio::join!(reading, child.wait()) }).await);
        signal(Signal::KILL);
        status
    };
    (status.map(|status| interpret_exit(check, status, &output)), Some(child))
}

/// Kills the processes whose [`TAG`] starts with `prefix`, until none is left.
pub(super) async fn kill_tagged(prefix: String) {
    let entry = format!("{TAG}={prefix}");
    let kill = move |process: std::fs::DirEntry| {
        let pid = Pid::from_raw(process.file_name().to_str()?.parse().ok()?)?;
        let environment = std::fs::read(process.path().join("environ")).ok()?;
        environment
            .split(|byte| *byte == 0)
            .find(|variable| variable.starts_with(entry.as_bytes()))?;
        kill_process(pid, Signal::KILL).ok()
    };
    let sweep = move || {
        std::fs::read_dir("/proc")
            .into_iter()
            .flatten()
            .flatten()
            .filter_map(&kill)
            .count()
    };
    // Bounded, because a tenant can set the variable too. A process that survives on a GPU gets that GPU marked dirty.
    for _ in 0..SWEEPS_MAX {
        if tokio::task::spawn_blocking(sweep.clone()).await.unwrap_or(0) == 0 {
            return;
        }
        tokio::time::sleep(KILL_POLL).await;
    }
}

fn spawn(check: &Check, env: BTreeMap<String, String>) -> io::Result<(Child, pipe::Receiver)> {
    let (program, arguments) = match &check.command {
        Some(script) => ("sh", vec!["-c", WATCHDOG, "sh", script]),
        // Unlike the binary's path, this survives an upgrade.
        None => ("/proc/self/exe", vec![cuda::COMMAND]),
    };
    let (reader, writer) = io::pipe()?;
    let reader = pipe::Receiver::from_owned_fd(reader.into())?;
    let mut command = Command::new(program);
    Demotion::default().before_exec(command.as_std_mut());
    command.args(arguments).env_remove("CUDA_VISIBLE_DEVICES").envs(env);
    command.stdin(Stdio::piped()).stdout(writer.try_clone()?).stderr(writer);
    Ok((
        command.process_group(0).kill_on_drop(check.is_kernel()).spawn()?,
        reader,
    ))
}

async fn read_tail(mut pipe: pipe::Receiver, output: &mut Vec<u8>) {
    while pipe.read_buf(output).await.is_ok_and(|bytes| bytes > 0) {
        output.drain(..output.len().saturating_sub(OUTPUT_BYTES_MAX));
    }
}

/// `status` is `Ok(None)` after a timeout.
fn interpret_exit(check: &Check, status: io::Result<Option<ExitStatus>>, output: &[u8]) -> Verdict {
    let output = String::from_utf8_lossy(output).into_owned();
    let timed_out = matches!(status, Ok(None));
    // The codes follow the shell: 128 plus the signal, 124 for a timeout and 126 if it cannot run.
    let (code, exit_summary) = match status {
        Ok(Some(status)) => {
            let code = status.code().unwrap_or_else(|| 128 + status.signal().unwrap_or(0));
            (code, format!("exit code {code}"))
        }
        Ok(None) => (
            124,
            format!("timed out after {}", Span::seconds(check.timeout.as_secs())),
        ),
        Err(error) => (126, format!("cannot run it: {error}")),
    };
    let outcome = match (code, check.is_kernel()) {
        (0, _) => CheckOutcome::Passed,
        (code, true) if code == i32::from(cuda::NO_LIBRARY) => CheckOutcome::Skipped,
        // Not executable, not found, or ended by SIGINT, SIGKILL or SIGTERM, as in a shutdown.
        (126 | 127 | 130 | 137 | 143, false) => CheckOutcome::Inconclusive,
        _ => CheckOutcome::Failed,
    };
    let detail = match (
        cuda_problem(&output).filter(|_| check.is_kernel()),
        failure_line(&output),
    ) {
        _ if code == 0 => String::new(),
        (Some(problem), _) => problem,
        (None, Some(line)) => format!("{exit_summary}: {line}"),
        (None, None) => exit_summary,
    };
    let detail = text::plain(&detail);
    Verdict {
        outcome,
        detail,
        output,
        timed_out,
    }
}

/// Returns the first problem in the report of `holdfast gpu-check`.
fn cuda_problem(output: &str) -> Option<String> {
    let report: cuda::Report = output.lines().find_map(|line| serde_json::from_str(line).ok())?;
    report
        .problem
        .or_else(|| report.gpus.into_iter().find_map(|gpu| gpu.problem))
}

/// Picks the last line that mentions a failure, or else the last with any words. Tools often end with a table's border.
fn failure_line(output: &str) -> Option<String> {
    let is_failure = |line: &&str| ["fail", "error"].iter().any(|word| line.to_lowercase().contains(word));
    let line = output.lines().rfind(is_failure);
    let line = line.or_else(|| output.lines().rfind(|line| line.contains(char::is_alphanumeric)))?;
    Some(line.split_whitespace().collect::<Vec<_>>().join(" "))
}
