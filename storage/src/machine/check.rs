//! Derives a GPU's health from the results of active checks.
//!
//! A failed check puts a hold on the GPU: if it is otherwise healthy, its health status (`grade`) becomes suspect, with
//! the hold as the reason.

use holdfast_proto::check::{CheckOutcome, CheckResult};
use holdfast_proto::device::Grade;
use holdfast_proto::fields::Entity;
use holdfast_proto::id::{DeviceId, NodeId};
use holdfast_proto::time::Timestamp;

use super::state::{Slot, State};

impl State {
    /// Returns the results of a node's checks. They may precede the inventory that lists their GPUs.
    #[must_use]
    pub fn checks_on(&self, node: NodeId) -> &[CheckResult] {
        self.fields_of(&Entity::Node(node))
            .checks
            .as_deref()
            .unwrap_or_default()
    }

    /// Returns the results of a GPU's checks.
    pub fn checks_of(&self, device: DeviceId) -> impl Iterator<Item = &CheckResult> {
        let results = self.devices.get(&device).map(|slot| self.checks_on(slot.node));
        results
            .into_iter()
            .flatten()
            .filter(move |result| result.device == device)
    }

    /// Returns the time since which each of these GPUs has passed a check; `None` if one never has.
    pub fn checks_passed(&self, devices: impl IntoIterator<Item = DeviceId>) -> Option<Timestamp> {
        let latest = |device| self.checks_of(device).filter_map(|result| result.passed).max();
        devices.into_iter().map(latest).min().flatten()
    }

    /// Returns why a check keeps a GPU out of service.
    #[must_use]
    pub fn check_hold(&self, device: DeviceId) -> Option<String> {
        let failed = self
            .checks_of(device)
            .find(|result| result.outcome == CheckOutcome::Failed);
        if let Some(CheckResult { check, detail, .. }) = failed {
            return Some(format!("{check} check failed: {detail}"));
        }
        if let Some(CheckResult { check, .. }) = self.checks_of(device).find(|result| result.retest) {
            return Some(format!("{check} check pending: it failed, and has yet to pass"));
        }
        let kernel = self.checks_of(device).find(|result| result.is_kernel())?;
        (kernel.outcome == CheckOutcome::Pending).then(|| format!("kernel check pending: {}", kernel.detail))
    }

    /// Returns a GPU's grade ignoring check holds. The node's health monitor reconciles against this grade.
    #[must_use]
    pub fn passive_grade(&self, slot: &Slot) -> Grade {
        let is_hold = slot.grade == Grade::Suspect && self.check_hold(slot.device.id).as_ref() == Some(&slot.reason);
        if is_hold { Grade::Healthy } else { slot.grade }
    }
}
