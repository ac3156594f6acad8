//! The checks that a drained node must pass before maintenance returns it to service.

use std::collections::BTreeMap;
use std::time::Duration;

use holdfast_proto::check::CheckOutcome::{Failed, Passed, Skipped};
use holdfast_proto::device::{DeviceKind, Grade};
use holdfast_proto::id::DeviceId;

use super::Checks;
use super::config::{Check, Trigger};
use super::process::{self, Verdict};
use super::schedule::had_cuda;

const RETRY: Duration = Duration::from_secs(2);

impl Checks {
    /// Runs the kernel check and the commands with the `maintenance` trigger. `limit` is the timeout of the node's
    /// whole maintenance step.
    pub(crate) async fn after_maintenance(&self, limit: Duration) -> Result<(), String> {
        self.kill_orphans().await;
        let state = (self.shared.state)();
        let gpus = state
            .devices_of(self.shared.me)
            .filter(|slot| slot.device.kind == DeviceKind::Gpu && slot.grade != Grade::Missing);
        // A GPU that was out of service before says nothing about the maintenance.
        let (faulty, healthy): (Vec<_>, Vec<_>) = gpus.partition(|slot| {
            slot.grade == Grade::Quarantined || state.checks_of(slot.device.id).any(|result| result.outcome == Failed)
        });
        let healthy: Vec<_> = healthy.iter().map(|slot| slot.device.id).collect();
        let uuid = |device: &DeviceId| state.gpu_details(*device).map_or(device.to_string(), |gpu| gpu.uuid());
        for check in self
            .checks
            .iter()
            .filter(|check| check.is_kernel() || check.after.contains(&Trigger::Maintenance))
        {
            // GPUs are named only if necessary: the maintenance may have changed the MIG layout.
            let is_whole_node = faulty.is_empty() && (check.is_kernel() || !check.per_gpu);
            for devices in healthy.chunks(if is_whole_node { usize::MAX } else { 1 }) {
                let uuids = devices.iter().map(uuid).collect::<Vec<_>>().join(",");
                let mut env =
                    BTreeMap::from_iter((!is_whole_node).then(|| ("CUDA_VISIBLE_DEVICES".to_owned(), uuids.clone())));
                if check.is_kernel() && (is_whole_node || state.gpu_details(devices[0]).is_some()) {
                    self.retry_kernel(check, env, check.timeout.min(limit / 2)).await?;
                } else if !check.is_kernel() && (is_whole_node || check.per_gpu) {
                    env = self.environment(check, devices);
                    // The driver is closed, so the GPUs have no indexes.
                    env.extend(
                        ["CUDA_VISIBLE_DEVICES", "HOLDFAST_DEVICES"].map(|name| (name.to_owned(), uuids.clone())),
                    );
                    self.select_declared(devices, &mut env);
                    self.run_command(check, devices, env).await?;
                }
            }
        }
        Ok(())
    }

    async fn while_drained(&self, check: &Check, env: BTreeMap<String, String>) -> Option<Verdict> {
        let uncordoned = self.until(|state| !state.drains.contains_key(&self.shared.me));
        process::run(check, env, uncordoned).await.0
    }

    /// Retries the kernel check, because the fabric manager may still be starting.
    async fn retry_kernel(
        &self,
        kernel: &Check,
        env: BTreeMap<String, String>,
        retry_timeout: Duration,
    ) -> Result<(), String> {
        let deadline = self.now() + retry_timeout;
        loop {
            match self.while_drained(kernel, env.clone()).await {
                Some(Verdict { outcome: Passed, .. }) | None => return Ok(()),
                Some(Verdict { outcome: Skipped, .. }) if !had_cuda(&(self.shared.state)(), self.shared.me) => {
                    return Ok(());
                }
                Some(Verdict { detail, .. }) if self.now() >= deadline => {
                    return Err(format!("kernel check failed: {detail}"));
                }
                Some(_) => tokio::time::sleep(RETRY).await,
            }
        }
    }

    /// A failure is not recorded: the node stays cordoned, and a resumed run must test the same GPUs again.
    async fn run_command(
        &self,
        check: &Check,
        devices: &[DeviceId],
        env: BTreeMap<String, String>,
    ) -> Result<(), String> {
        let verdict = self.while_drained(check, env).await;
        process::kill_tagged(self.tag(devices)).await;
        let Some(verdict) = verdict else { return Ok(()) };
        self.log(check, devices, &verdict).await;
        if verdict.outcome != Passed {
            return Err(format!("{} check failed: {}", check.name, verdict.detail));
        }
        self.unscheduled
            .send_modify(|runs| runs.push((check.clone(), devices.to_vec(), Some(verdict))));
        Ok(())
    }
}
