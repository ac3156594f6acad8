//! Starts the batch script on rank 0, and reports how it ends.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;

use super::job;
use super::message::Outcome;
use super::state::Agent;
use crate::environment::Variables;

/// Bash reads this after the profile of a login shell, which may reset `PATH`. It then sources the user's own file.
const BASH_ENV: &str = r#"[[ $PATH == "$HOLDFAST_SLURM_PROGRAMS":* ]] || PATH=$HOLDFAST_SLURM_PROGRAMS:$PATH
unset BASH_ENV
if [[ -v HOLDFAST_BASH_ENV ]]; then export BASH_ENV=$HOLDFAST_BASH_ENV; [[ ! -r $BASH_ENV ]] || . "$BASH_ENV"; fi
"#;

/// Returns how many processes of this rank the kernel has killed for lack of memory.
fn oom_kills() -> u64 {
    let groups = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    let files = groups
        .lines()
        .filter_map(|line| match line.split_once(':')?.1.split_once(':')? {
            ("memory", path) => Some(format!("/sys/fs/cgroup/memory{path}/memory.oom_control")),
            ("", path) => Some(format!("/sys/fs/cgroup{path}/memory.events")),
            _ => None,
        });
    let count = |text: String| {
        text.lines()
            .find_map(|line| line.strip_prefix("oom_kill ")?.parse().ok())
    };
    files
        .filter_map(|file| count(fs::read_to_string(file).ok()?))
        .max()
        .unwrap_or(0)
}

pub(super) fn start(agent: Arc<Agent>, script: &[u8], exported: Variables) -> io::Result<()> {
    let (job, launch) = (&agent.job, &agent.job.launch);
    let directory = Path::new(&launch.job.directory);
    if let Err(error) = fs::read_dir(directory) {
        let error = job::at(directory, &error);
        return Err(io::Error::other(format!("{error}; it must be shared with this node")));
    }
    let path = |pattern: &str| directory.join(job.symbols().expand(pattern));
    let (output_path, error_path) = (path(&launch.job.output), path(&launch.job.error));
    let output = job::open_output(&output_path, launch.appends)?;
    let mut log = match launch.job.error.is_empty() || error_path == output_path {
        true => output.try_clone()?,
        false => job::open_output(&error_path, launch.appends)?,
    };
    let input = (!launch.job.input.is_empty()).then(|| path(&launch.job.input));
    let input = input
        .map(|path| File::open(&path).map_err(|error| job::at(&path, &error)))
        .transpose()?;
    eprintln!("The job's output is in {}", output_path.display());
    let first = String::from_utf8_lossy(script.split(|byte| *byte == b'\n').next().unwrap_or_default());
    let mut variables = job.script_variables(exported);
    if first.contains("bash") {
        let file = job::create("bash_env", BASH_ENV.as_bytes(), 0o600)?
            .display()
            .to_string();
        let own = variables.insert("BASH_ENV".to_owned(), file);
        variables.extend(own.map(|own| ("HOLDFAST_BASH_ENV".to_owned(), own)));
    }
    let mut command = Command::new(job::create("slurm_script", script, 0o700)?);
    command
        .args(&launch.arguments)
        .current_dir(directory)
        .env_clear()
        .envs(variables);
    command
        .stdin(input.map_or_else(Stdio::null, Stdio::from))
        .stdout(output)
        .stderr(log.try_clone()?);
    let (agents_log, kills_before) = (log.try_clone()?, oom_kills());
    agent.change(|state| state.log = Some(agents_log));
    let child = match agent.spawn(&mut command, None) {
        Ok(child) => child,
        Err(error) => {
            agent.change(|state| state.outcome = Some(Outcome::of_failure(&error)));
            return log.write_all(format!("slurmstepd: error: cannot run {first}: {error}\n").as_bytes());
        }
    };
    std::thread::spawn(move || {
        agent.reap(child, |outcome| {
            let kills = oom_kills().saturating_sub(kills_before);
            if kills > 0 {
                let text = format!(
                    "slurmstepd: error: Detected {kills} oom-kill event(s) in job {}; raise --mem\n",
                    agent.job.id
                );
                let _ = log.write_all(text.as_bytes());
            }
            // As in Slurm, that fails the job even if the script carries on. If it hit a step, the script has had its exit code.
            agent.change(|state| {
                let hides_kill = kills > 0 && state.granted == 0 && outcome == Outcome::Code(0);
                state.outcome = Some(if hides_kill { Outcome::Code(1) } else { outcome });
            });
        });
    });
    Ok(())
}
