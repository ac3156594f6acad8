//! This node's part of rolling maintenance: its command, its reboot, the active checks, `holdfast doctor` and a count of
//! its GPUs.
//!
//! A durable marker records each stage before it begins, so that neither the command nor the reboot is repeated after a restart.

mod capacity;

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use holdfast_base::identity::data_dir::write_durably;
use holdfast_base::text;
use holdfast_consensus::Linearize;
use holdfast_consensus::poll::aligned;
use holdfast_proto::command::by_node;
use holdfast_proto::fleet::{FleetAction, StepPhase};
use holdfast_proto::limits::TEXT_BYTES_MAX;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::process::Command;

use self::capacity::Capacity;
use crate::check::Checks;
use crate::context::Shared;
use crate::script;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The node's capacity is back once this many polls in a row show it. Containers are probed every five seconds, and a
/// hung GPU takes four to notice.
const STEADY_POLLS: u32 = 6;
/// Time for the driver to find the GPUs, which is slow without persistence mode.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(40);

/// The `[maintenance]` table of the node's configuration. Commands run in `sh`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Config {
    /// Runs once the node is drained.
    pub command: Option<String>,
    /// Runs after that; the node continues when its daemon has restarted.
    pub reboot: Option<String>,
}

#[derive(Debug, Serialize, Deserialize)]
enum Stage {
    Begun,
    Finished(Option<String>),
}

/// The maintenance task's dependencies.
pub struct Task {
    /// The node.
    pub shared: Shared,
    /// Its commands.
    pub config: Config,
    /// The marker file.
    pub marker: PathBuf,
    /// The program and arguments of `holdfast --json doctor` for this node.
    pub doctor: (PathBuf, Vec<OsString>),
}

impl Task {
    /// Runs until it is dropped.
    pub async fn run(self) {
        self.run_with(None).await;
    }

    /// As [`Self::run`], and a node must also pass `checks`.
    #[doc(hidden)]
    pub async fn run_with(self, checks: Option<Checks>) {
        let (checks, mut has_run) = (checks.as_ref(), false);
        loop {
            tokio::time::sleep(aligned(POLL_INTERVAL)).await;
            // By now the node is in service, or needs its driver closed for the repair.
            if let Some(gpus) = checks
                .and_then(|checks| checks.gpus.as_ref())
                .filter(|_| std::mem::take(&mut has_run))
            {
                gpus.reopen(false);
            }
            // After a restart, the applied state may be stale, so confirm it with a linearizable read.
            if self.active_run().is_none() || self.shared.replica.linearize().await.is_err() {
                continue;
            }
            let Some((run, limit)) = self.active_run() else {
                continue;
            };
            has_run = true;
            let marked = std::fs::read(&self.marker)
                .ok()
                .and_then(|bytes| serde_json::from_slice::<(u64, Stage)>(&bytes).ok());
            let result = match marked.filter(|(number, _)| *number == run) {
                None => self.perform(run, limit, checks).await,
                Some((_, Stage::Begun)) => self.resume(limit, checks).await,
                Some((_, Stage::Finished(problem))) => problem.map_or(Ok(()), Err),
            };
            let problem = result.err().map(|why| {
                let why = text::plain(&why);
                why[..why.floor_char_boundary(TEXT_BYTES_MAX)].to_owned()
            });
            drop(self.write_marker(run, &Stage::Finished(problem.clone())));
            let finish = FleetAction::Finish(self.shared.me, run, problem);
            let outcome = self
                .shared
                .propose
                .propose(by_node(self.shared.me, finish.into()))
                .await;
            tracing::debug!(?outcome, "maintenance report");
        }
    }

    /// The run and its time limit, if it is this node's turn.
    fn active_run(&self) -> Option<(u64, Duration)> {
        let state = (self.shared.state)();
        let run = state.maintenance()?;
        let is_running_here = run
            .steps
            .iter()
            .any(|step| step.node == self.shared.me && step.phase == StepPhase::Running);
        is_running_here.then(|| (run.run, Duration::from_millis(run.terms.timeout_ms)))
    }

    fn write_marker(&self, run: u64, stage: &Stage) -> Result<(), String> {
        let text = serde_json::json!((run, stage)).to_string();
        write_durably(&self.marker, text.as_bytes(), 0o600)
            .map_err(|error| format!("cannot record the progress: {error}"))
    }

    async fn perform(&self, run: u64, limit: Duration, checks: Option<&Checks>) -> Result<(), String> {
        let command = self
            .config
            .command
            .as_ref()
            .ok_or("the node has no maintenance command")?;
        self.capacity()?;
        drop(std::fs::remove_file(self.exit_file()));
        self.write_marker(run, &Stage::Begun)?;
        for (name, script) in [("command", command)]
            .into_iter()
            .chain(self.config.reboot.iter().map(|script| ("reboot", script)))
        {
            tracing::info!(script, "maintenance: running");
            let shell = match name {
                "command" => script::recorded(script, &self.exit_file()),
                _ => script::shell(script),
            };
            let (failure, output) = script::run(shell, limit).await;
            tracing::info!(failure = ?failure.as_ref().map(ToString::to_string), output, "maintenance: {name} ended");
            // A shutdown ends the command with a signal, and this process a moment later.
            if failure.as_ref().is_some_and(script::Failure::is_signal) {
                tokio::time::sleep(30 * POLL_INTERVAL).await;
            }
            if let Some(why) = failure {
                let last = output
                    .lines()
                    .rfind(|line| !line.trim().is_empty())
                    .map(|line| format!(": {line}"));
                return Err(format!("the {name} failed ({why}){}", last.unwrap_or_default()));
            }
        }
        if self.config.reboot.is_some() {
            tokio::time::sleep(limit).await;
            return Err("the node did not reboot".to_owned());
        }
        self.check(limit, checks).await
    }

    /// Returns what the node offered before this drain, and records it on the first call.
    fn capacity(&self) -> Result<Capacity, String> {
        let (state, file) = ((self.shared.state)(), self.marker.with_extension("capacity"));
        let since = state.drains.get(&self.shared.me).ok_or("it was uncordoned")?.since;
        let recorded = std::fs::read(&file).ok();
        let recorded = recorded.and_then(|bytes| serde_json::from_slice::<Capacity>(&bytes).ok());
        if let Some(capacity) = recorded.filter(|capacity| capacity.drained_since == since) {
            return Ok(capacity);
        }
        let capacity = Capacity::before(&state, self.shared.me, since);
        write_durably(&file, serde_json::json!(capacity).to_string().as_bytes(), 0o600)
            .map_err(|error| format!("cannot record the progress: {error}"))?;
        Ok(capacity)
    }

    /// Waits until the node offers as much as it did.
    async fn check_capacity(&self, limit: Duration, checks: Option<&Checks>) -> Result<(), String> {
        let (capacity, timeout) = (self.capacity()?, RECOVERY_TIMEOUT.min(limit / 2));
        // Compare containers while NVML is still closed, as it was before. `doctor` has tried them with the GPUs.
        if !capacity.features.is_empty() {
            settle(timeout, || capacity.lost_containers(&self.shared.host.borrow())).await?;
        }
        if let Some(gpus) = checks.and_then(|checks| checks.gpus.as_ref()) {
            gpus.reopen(true);
        }
        settle(timeout, || capacity.lost_gpus(&(self.shared.state)(), self.shared.me)).await
    }

    fn exit_file(&self) -> PathBuf {
        self.marker.with_extension("exit")
    }

    /// Continues after a restart of the daemon, which the command may have outlived.
    async fn resume(&self, limit: Duration, checks: Option<&Checks>) -> Result<(), String> {
        match tokio::time::timeout(limit, script::recorded_exit(&self.exit_file())).await {
            Err(_) => Err("the command is still running".to_owned()),
            // Higher codes are signals, as in a shutdown.
            Ok(Some(code @ 1..128)) => Err(format!("the command failed (exit status: {code})")),
            Ok(_) => self.check(limit, checks).await,
        }
    }

    async fn check(&self, limit: Duration, checks: Option<&Checks>) -> Result<(), String> {
        if let Some(checks) = checks {
            checks.after_maintenance(limit).await?;
        }
        let mut doctor = Command::new(&self.doctor.0);
        doctor.args(&self.doctor.1);
        let (Some(failure), output) = script::run(doctor, limit).await else {
            // Wait until this node is ready and has reported its inventory, before the next one is drained.
            while !(self.shared.state)().nodes.get(&self.shared.me).is_some_and(|node| {
                node.status == holdfast_proto::node::NodeStatus::Ready
                    && node.inventory_by == Some(self.shared.incarnation)
            }) {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            let lost = self.check_capacity(limit, checks).await;
            return lost.map_err(|what| format!("{what}; repair that, or uncordon the node to accept it"));
        };
        let report: Value = output
            .lines()
            .find_map(|line| serde_json::from_str(line).ok())
            .unwrap_or_default();
        let errors = report["checks"]
            .as_array()
            .into_iter()
            .flatten()
            .filter(|check| check["status"] == "error");
        let details: Vec<&str> = errors.filter_map(|check| check["detail"].as_str()).collect();
        Err(format!(
            "doctor failed: {}",
            if details.is_empty() {
                failure.to_string()
            } else {
                details.join("; ")
            }
        ))
    }
}

/// Waits until there is steadily no `problem`, or returns the one that is left after `timeout`.
async fn settle(timeout: Duration, problem: impl Fn() -> Option<String>) -> Result<(), String> {
    let wait = async {
        let mut steady = 0;
        while steady < STEADY_POLLS {
            tokio::time::sleep(POLL_INTERVAL).await;
            steady = if problem().is_some() { 0 } else { steady + 1 };
        }
    };
    let settled = tokio::time::timeout(timeout, wait).await;
    settled.or_else(|_| problem().map_or(Ok(()), Err))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A node that is upgraded by its maintenance command reads the previous release's marker. If it could not, it would
    /// run the command again.
    #[test]
    fn released_markers_decode() {
        let decode = |text| serde_json::from_str::<(u64, Stage)>(text).ok();
        assert!(matches!(decode(r#"[77,"Begun"]"#), Some((77, Stage::Begun))));
        assert!(matches!(
            decode(r#"[77,{"Finished":null}]"#),
            Some((77, Stage::Finished(None)))
        ));
        let failed = decode(r#"[77,{"Finished":"doctor failed"}]"#);
        assert!(matches!(failed, Some((77, Stage::Finished(Some(why)))) if why == "doctor failed"));
    }
}
