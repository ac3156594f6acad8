//! Derives a GPU's health state (its `Grade`) from its samples and Xid errors. A greater grade is worse.
//!
//! Transient faults (overheating, timeouts, a pending remap) clear after a period of good readings. Latched faults
//! remain until an operator clears the GPU.
//!
//! Reporting is level-triggered: [`HealthTracker`] requests a transition for as long as the applied grade (the one in
//! the replicated state) differs from its own. It never clears a grade set by an operator or by the post-lease check.

use holdfast_proto::device::{Device, Grade};
use holdfast_proto::id::DeviceId;
use holdfast_proto::telemetry::{HealthEdge, XID_CONTAINED, XID_UNCORRECTABLE};
use holdfast_storage::machine::state::Slot;

use super::xid::{self, XidClass};
use crate::condition::{Condition, HUNG};
use crate::{DeviceFault, Sample, catalog};

/// Consecutive failed samples after which a GPU is suspect and gets no new leases.
const MISSED_SAMPLES: u32 = 3;
/// Samples at the slowdown temperature, without cooling down in between, after which a GPU is suspect.
const HOT_SAMPLES: u32 = 10;
/// A transient fault clears after this long with good readings.
const RECOVERY_MS: u64 = 60_000;
/// Samples before and after an uncorrectable ECC error in which the driver may report it as contained.
const CONTAINMENT_SAMPLES: u32 = 10;
/// A day of samples. Each error costs a job its progress, so a second one that soon stays quarantined.
const PROBATION_SAMPLES: u32 = 86_400;
/// Hysteresis: a GPU counts as cool this far below its slowdown temperature.
const COOL_MARGIN_C: i32 = 5;
/// Slowdown temperature for models not in the catalog, °C.
const SLOWDOWN_C_DEFAULT: i32 = 90;

/// A detected fault and the grade that it implies.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Finding {
    grade: Grade,
    xid: Option<u32>,
    reason: String,
}

/// An uncorrectable ECC error quarantines at once: even a contained one kills a process, whose lease must move instead of failing.
#[derive(Debug, Default)]
struct Containment {
    /// The error, and the samples left until containment is decided.
    pending: Option<(Finding, u32)>,
    /// Samples for which the last Xid 94 still counts.
    reported: u32,
    /// The last error was contained, so its quarantine may end.
    confirmed: bool,
    /// Samples until another contained error is tolerated.
    probation: u32,
}

/// Tracks one GPU's health.
#[derive(Debug)]
pub struct HealthTracker {
    pub(super) slowdown_c: i32,
    /// The current [`Condition`].
    condition: Option<Finding>,
    /// That condition is a hang.
    is_unresponsive: bool,
    /// Consecutive missed samples; unset while another problem of the driver, such as a drain, explains them.
    unexplained: Option<u32>,
    /// The most severe fault that only an operator can clear.
    latched: Option<Finding>,
    /// A fault in recent readings, which clears by itself.
    transient: Option<Finding>,
    /// The time of the last transient fault, or else of the first sample.
    last_fault_ms: Option<u64>,
    missed: u32,
    hot: u32,
    ecc_double: Option<u64>,
    containment: Containment,
    /// The grade last seen in the log.
    applied: Grade,
    /// The grade that this tracker and the log last agreed on.
    agreed: Option<Grade>,
    /// The last proposed grade, until it is applied.
    proposed: Option<Grade>,
}

impl HealthTracker {
    /// Creates a tracker for a GPU that is assumed healthy.
    pub fn new(device: &Device) -> Self {
        let known = catalog::find(device.model.as_str());
        Self {
            slowdown_c: known.map_or(SLOWDOWN_C_DEFAULT, |model| model.slowdown_c),
            condition: None,
            is_unresponsive: false,
            unexplained: Some(0),
            latched: None,
            transient: None,
            last_fault_ms: None,
            missed: 0,
            hot: 0,
            ecc_double: None,
            containment: Containment::default(),
            applied: Grade::Healthy,
            agreed: None,
            proposed: None,
        }
    }

    /// Records an Xid, with the severity from the Xid table.
    pub fn record_xid(&mut self, xid: u32) {
        if xid == XID_CONTAINED {
            self.containment.reported = CONTAINMENT_SAMPLES;
        }
        let (grade, what) = match xid::class_of(xid) {
            XidClass::Application | XidClass::Informational => return,
            XidClass::Link => (Grade::Suspect, "NVLink error"),
            XidClass::Unknown => (Grade::Suspect, "unknown error"),
            XidClass::Reset => (Grade::Quarantined, "GPU reset required"),
            XidClass::Lost => (Grade::Missing, "GPU has fallen off the bus"),
        };
        self.escalate(Finding {
            grade,
            xid: Some(xid),
            reason: format!("xid {xid}: {what}"),
        });
    }

    /// Records an Xid, with the severity from the driver's recovery action.
    pub(super) fn record_recovery(&mut self, xid: u32, action: u32) {
        if let Some(reset @ Condition::Reset(_)) = Condition::of_recovery(action) {
            self.escalate(Finding {
                grade: reset.grade(),
                xid: Some(xid),
                reason: format!("xid {xid}: {}", reset.reason()),
            });
        }
    }

    pub(super) fn set_condition(&mut self, condition: Option<&Condition>) {
        self.is_unresponsive = matches!(condition, Some(Condition::Driver(problem)) if problem == HUNG);
        let explains = !self.is_unresponsive && matches!(condition, Some(Condition::Driver(_)));
        self.unexplained = (!explains).then_some(self.unexplained.unwrap_or(0));
        self.condition = condition.map(|condition| without_xid(condition.grade(), condition.reason()));
        if let Some(reset) = self.condition.take_if(|finding| finding.grade == Grade::Quarantined) {
            self.escalate(reset);
        }
    }

    pub(super) fn is_hung(&self) -> bool {
        self.is_unresponsive || self.unexplained >= Some(MISSED_SAMPLES)
    }

    /// Whether it gives no samples, for whatever reason.
    pub(super) fn is_silent(&self) -> bool {
        self.is_unresponsive || self.missed >= MISSED_SAMPLES
    }

    /// Continues the probation after an uncorrectable error that an earlier daemon saw `age` samples ago.
    pub(super) fn resume_probation(&mut self, age: u64) {
        let left = PROBATION_SAMPLES.saturating_sub(u32::try_from(age).unwrap_or(u32::MAX));
        self.containment.probation = self.containment.probation.max(left);
    }

    /// Adopts a stored grade that this node set, possibly before a restart.
    pub(super) fn inherit(&mut self, slot: &Slot) {
        if slot.grade == Grade::Quarantined && slot.xid != Some(XID_UNCORRECTABLE) && self.containment.confirmed {
            // An operator has quarantined it since.
            (self.containment.confirmed, self.agreed) = (false, None);
        }
        let by_xid = slot.grade == Grade::Suspect && slot.xid.is_some();
        if by_xid {
            self.escalate(Finding {
                grade: slot.grade,
                xid: slot.xid,
                reason: slot.reason.clone(),
            });
        }
        if by_xid || Condition::explains(slot.grade, &slot.reason) {
            self.agreed = Some(slot.grade);
        }
    }

    /// Records a sample or a failure to take one.
    pub fn observe(&mut self, now_ms: u64, sample: &Result<Sample, DeviceFault>) {
        let finding = match sample {
            Ok(sample) => {
                self.reset_missed();
                self.quarantine_if_missing();
                self.check_sample(sample)
            }
            Err(DeviceFault::Lost) => {
                self.escalate(without_xid(Grade::Missing, "GPU has fallen off the bus".to_owned()));
                None
            }
            Err(fault) => {
                self.missed += 1;
                self.unexplained = self.unexplained.map(|count| count + 1);
                let reason = || format!("no sample for {} periods: {fault}", self.missed);
                (self.missed >= MISSED_SAMPLES).then(|| without_xid(Grade::Suspect, reason()))
            }
        };
        if finding.is_some() || self.last_fault_ms.is_none() {
            self.last_fault_ms = Some(now_ms);
        }
        match (finding, &self.transient) {
            // Keep the first reason, so that the reported text does not change with every sample.
            (Some(finding), Some(before)) if before.grade == finding.grade => {}
            (Some(finding), _) => self.transient = Some(finding),
            (None, _) if self.is_steady(now_ms) => self.transient = None,
            (None, _) => {}
        }
    }

    fn reset_missed(&mut self) {
        (self.missed, self.unexplained) = (0, self.unexplained.and(Some(0)));
    }

    /// Latches any permanent faults in a sample, and returns the transient one.
    fn check_sample(&mut self, sample: &Sample) -> Option<Finding> {
        if let Ok(total) = sample.ecc_double_bit {
            // The first reading is the baseline, so a restarted daemon does not count old errors again.
            let before = *self.ecc_double.get_or_insert(total);
            self.ecc_double = Some(total);
            if total > before {
                self.escalate(Finding {
                    grade: Grade::Quarantined,
                    xid: Some(XID_UNCORRECTABLE),
                    reason: format!("{} uncorrected memory errors", total - before),
                });
            }
        }
        if sample.remap_failed == Ok(true) {
            self.escalate(without_xid(
                Grade::Quarantined,
                "memory row remapping failed; replace the GPU".to_owned(),
            ));
        }
        self.check_containment();
        if sample.remap_pending == Ok(true) {
            return Some(without_xid(
                Grade::Suspect,
                "memory row remapping is pending; reset the GPU".to_owned(),
            ));
        }
        self.check_temperature(sample)
    }

    fn check_containment(&mut self) {
        let Containment {
            pending,
            reported,
            confirmed,
            probation,
        } = &mut self.containment;
        *probation = probation.saturating_sub(1);
        if let Some((_, left)) = pending {
            *left -= 1;
        } else {
            *reported = reported.saturating_sub(1);
        }
        if let Some((error, _)) = pending.take_if(|(_, left)| *left == 0) {
            *confirmed = std::mem::take(reported) > 0 && self.latched.is_none() && *probation == 0;
            *probation = PROBATION_SAMPLES;
            if !*confirmed {
                self.latch(error);
            }
        }
    }

    fn check_temperature(&mut self, sample: &Sample) -> Option<Finding> {
        let celsius = *sample.temperature_c.as_ref().ok()?;
        if celsius >= self.slowdown_c {
            self.hot += 1;
        } else if celsius <= self.slowdown_c - COOL_MARGIN_C {
            self.hot = 0;
        }
        let reason = || format!("{celsius} °C; thermal slowdown starts at {} °C", self.slowdown_c);
        (self.hot >= HOT_SAMPLES).then(|| without_xid(Grade::Suspect, reason()))
    }

    fn escalate(&mut self, finding: Finding) {
        // A contained error must not end a quarantine that began before it.
        let may_end = self.containment.pending.is_some() || !self.applied.ends_work();
        if finding.xid == Some(XID_UNCORRECTABLE) && may_end {
            self.containment.pending.get_or_insert((finding, CONTAINMENT_SAMPLES));
        } else {
            self.latch(finding);
        }
    }

    fn latch(&mut self, finding: Finding) {
        if self
            .latched
            .as_ref()
            .is_none_or(|latched| latched.grade < finding.grade)
        {
            self.latched = Some(finding);
        }
    }

    /// Quarantines a missing GPU that responds again, because its state is unknown.
    fn quarantine_if_missing(&mut self) {
        if let Some(latched) = self.latched.as_mut().filter(|latched| latched.grade == Grade::Missing) {
            latched.grade = Grade::Quarantined;
            latched.reason = format!("responding again after: {}", latched.reason);
        }
    }

    fn is_steady(&self, now_ms: u64) -> bool {
        self.last_fault_ms
            .is_some_and(|at_ms| now_ms.saturating_sub(at_ms) >= RECOVERY_MS)
    }

    fn worst(&self) -> Option<&Finding> {
        self.condition
            .iter()
            .chain(self.containment.pending.iter().map(|(error, _)| error))
            .chain(&self.latched)
            .chain(&self.transient)
            .max_by_key(|finding| finding.grade)
    }

    /// Returns the locally computed grade and the reason.
    pub fn verdict(&self) -> (Grade, String) {
        match self.worst() {
            Some(finding) => (finding.grade, finding.reason.clone()),
            None => (Grade::Healthy, "all readings are good".to_owned()),
        }
    }

    /// Returns the transition to propose, if the applied grade differs and this tracker may change it.
    pub fn wanted_edge(&mut self, now_ms: u64, device: DeviceId, applied: Grade) -> Option<HealthEdge> {
        self.applied = applied;
        // The local grade may have changed while the proposal was in flight, but this tracker still owns the applied
        // one.
        if self.proposed.take_if(|proposed| *proposed == applied).is_some() {
            self.agreed = Some(applied);
        }
        let (wanted, _) = self.verdict();
        if applied < wanted && self.agreed == Some(wanted) {
            // The log had our grade and now has a better one, so an operator cleared the GPU. Lift its faults; the
            // next sample detects any that persist.
            self.clear();
        }
        let (wanted, reason) = self.verdict();
        if applied == wanted {
            self.agreed = Some(wanted);
            return None;
        }
        let is_worse = wanted > applied;
        // Suspect is assumed to come from a tracker, so a restarted daemon may clear it after enough good readings.
        let is_ours = self.agreed == Some(applied) || (applied == Grade::Suspect && self.is_steady(now_ms));
        let (xid, reason) = match applied == Grade::Quarantined && !is_worse && self.containment.confirmed {
            true if wanted == Grade::Healthy => {
                (Some(XID_CONTAINED), "the driver contained the memory error".to_owned())
            }
            true => (Some(XID_CONTAINED), reason),
            false => (self.worst().and_then(|finding| finding.xid), reason),
        };
        let transition = (is_worse || is_ours).then_some(HealthEdge {
            device,
            grade: wanted,
            xid,
            reason,
        })?;
        self.proposed = Some(wanted);
        Some(transition)
    }

    fn clear(&mut self) {
        self.latched = None;
        // An error that was cleared has still happened.
        let probation = match self.containment.pending {
            Some(_) => PROBATION_SAMPLES,
            None => self.containment.probation,
        };
        self.containment = Containment {
            probation,
            ..Containment::default()
        };
        self.transient = None;
        self.reset_missed();
        self.hot = 0;
        self.agreed = None;
    }
}

fn without_xid(grade: Grade, reason: String) -> Finding {
    Finding {
        grade,
        xid: None,
        reason,
    }
}

released_names!(telemetry::health);

#[cfg(test)]
mod tests;
