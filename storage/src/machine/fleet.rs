//! Queries over fleet health and the actions that are due. The scheduler and the state machine share them, so that they
//! agree.
//!
//! A device's `grade` is its health, a `given_up` placement is abandoned, and `cluster.level` is the cluster version.

use holdfast_proto::device::Grade;
use holdfast_proto::fields::Entity;
use holdfast_proto::fleet::{HealthPolicy, LONG_LEASE, Maintenance, MaintenanceStep, NodeHealth, Risk, StepPhase};
use holdfast_proto::id::{DeviceId, LeaseId, NodeId};
use holdfast_proto::lease::LeaseStatus;
use holdfast_proto::node::NodeStatus;
use holdfast_proto::placement::Exit;
use holdfast_proto::stall::{QuietRanks, WARN_AFTER};
use holdfast_proto::telemetry::DRIVER_FAULT;
use holdfast_proto::time::{Span, Timestamp};
use holdfast_proto::version::ACCOUNTING;

use super::State;
use super::state::{Lease, Run, Slot};

/// A collective on a broken link fails at its timeout: ten minutes in PyTorch, and thirty in Transformers and DeepSpeed.
const FAULT_TO_CRASH_MAX: Span = Span::seconds(35 * 60);
/// Maximum number of migrations for faults without an Xid. Such faults clear by themselves, so a program that causes
/// them would otherwise be rerun forever.
const GPU_MOVES_MAX: u32 = 3;

impl State {
    /// Returns the policy for at-risk GPUs and idle leases.
    #[must_use]
    pub fn health_policy(&self) -> HealthPolicy {
        self.fields_of(&Entity::Cluster)
            .health_policy
            .as_deref()
            .copied()
            .unwrap_or_default()
    }

    /// Returns a node's latest health report.
    #[must_use]
    pub fn health_of(&self, node: NodeId) -> Option<&NodeHealth> {
        self.fields_of(&Entity::Node(node)).health.as_deref()
    }

    /// Returns a GPU's risk, if its score is above 0.
    #[must_use]
    pub fn risk_of(&self, device: DeviceId) -> Option<&Risk> {
        self.health_of(self.devices.get(&device)?.node)?
            .risks
            .iter()
            .find(|risk| risk.device == device)
    }

    /// Whether a lease should avoid a GPU: the lease is long, and the GPU has a failure-risk warning.
    #[must_use]
    pub fn avoids(&self, lease: &Lease, device: DeviceId) -> bool {
        lease.duration >= LONG_LEASE && self.risk_of(device).is_some_and(|risk| risk.warned.is_some())
    }

    /// Returns the at-risk GPU from which the health policy migrates a lease, if there is one.
    #[must_use]
    pub fn evacuates(&self, lease: &Lease) -> Option<DeviceId> {
        let can_move =
            self.health_policy().migrate && lease.status == LeaseStatus::Active && !lease.checkpoints.is_empty();
        let placement = lease
            .placement
            .as_ref()
            .filter(|placement| can_move && !placement.given_up)?;
        let mut devices = placement.members.iter().flat_map(|member| &member.allocation.devices);
        devices.find(|device| self.avoids(lease, **device)).copied()
    }

    /// Whether a lease is running, and every one of its nodes reports it idle.
    #[must_use]
    pub fn is_idle(&self, lease: &Lease) -> bool {
        let reports = |node| {
            self.health_of(node)
                .is_some_and(|health| health.idle.contains(&lease.id()))
        };
        self.health_policy().idle_warn_ms.is_some() && lease.status == LeaseStatus::Active && lease.nodes().all(reports)
    }

    /// Returns when a lease was warned that it is idle, unless it has worked or restarted since.
    #[must_use]
    pub fn idle_warned(&self, lease: &Lease) -> Option<Timestamp> {
        self.lease_fields(lease.id())
            .idle_warned
            .filter(|warned| *warned >= lease.since && warned.0 > 0)
    }

    /// Whether the policy releases a lease now.
    #[must_use]
    pub fn is_idle_too_long(&self, lease: &Lease, now: Timestamp) -> bool {
        let times = self.idle_warned(lease).zip(self.health_policy().idle_release_ms);
        times.is_some_and(|(warned, wait_ms)| now.since(warned) >= Span(wait_ms)) && self.is_idle(lease)
    }

    /// Returns a node's ranks that show no progress.
    #[doc(hidden)]
    #[must_use]
    pub fn quiet_ranks(&self, node: NodeId) -> Option<&QuietRanks> {
        self.fields_of(&Entity::Node(node)).quiet_ranks.as_deref()
    }

    /// Returns how long a job may show no progress before it counts as stalled.
    #[doc(hidden)]
    #[must_use]
    pub fn stall_timeout(&self, lease: LeaseId) -> Span {
        self.lease_fields(lease).stall_ms.map_or(WARN_AFTER, Span)
    }

    /// Returns a job's last sign of progress, if its latest attempt has stalled.
    #[doc(hidden)]
    #[must_use]
    pub fn stalled_since(&self, lease: &Lease) -> Option<Timestamp> {
        let (stall, placement) = (self.lease_fields(lease.id()).stall.as_ref()?, lease.placement.as_ref()?);
        stall
            .since
            .filter(|_| (stall.epoch, stall.attempt) == (placement.epoch, placement.attempt))
    }

    /// Whether a job's latest attempt has reached the stall timeout that it set.
    pub(super) fn has_timed_out(&self, lease: &Lease) -> bool {
        self.stalled_since(lease).is_some() && self.lease_fields(lease.id()).stall_ms.is_some()
    }

    /// Returns the GPUs of a lease's placement that are graded suspect.
    pub(super) fn suspect_gpus(&self, lease: &Lease) -> impl Iterator<Item = &Slot> {
        let members = lease.placement.iter().flat_map(|placement| &placement.members);
        let devices = members.flat_map(|member| &member.allocation.devices);
        devices.filter_map(|device| {
            self.devices
                .get(device)
                .map(AsRef::as_ref)
                .filter(|slot| slot.grade == Grade::Suspect)
        })
    }

    /// Returns the GPU whose fault explains why a lease's attempt has crashed or reached its stall timeout.
    pub(super) fn gpu_to_blame(&self, lease: &Lease, at: Timestamp) -> Option<&Slot> {
        let placement = lease.placement.as_ref().filter(|_| self.cluster.level >= ACCOUNTING)?;
        let timed_out = self.has_timed_out(lease);
        let crashed = placement.members.iter().any(
            |member| matches!(&member.run, Run::Exited(exit @ (Exit::Code(_) | Exit::Signal(_))) if !exit.is_success()),
        );
        let has_migrations_left = self.lease_fields(lease.id()).gpu_moves < Some(GPU_MOVES_MAX);
        let is_fatal =
            |slot: &Slot| slot.xid.is_some() || (has_migrations_left && slot.reason.starts_with(DRIVER_FAULT));
        self.suspect_gpus(lease)
            .find(|slot| timed_out || (crashed && is_fatal(slot) && at.since(slot.since) <= FAULT_TO_CRASH_MAX))
    }

    /// Returns the current or the last maintenance run.
    #[must_use]
    pub fn maintenance(&self) -> Option<&Maintenance> {
        self.fields_of(&Entity::Cluster).maintenance.as_deref()
    }

    /// Whether the voters that are up and not under maintenance are a quorum without this node.
    fn can_spare(&self, run: &Maintenance, node: NodeId) -> bool {
        let is_up = |voter: &&NodeId| {
            let is_busy = run.steps.iter().any(|step| step.node == **voter && step.is_busy());
            **voter != node && !is_busy && self.status_of(**voter) == NodeStatus::Ready
        };
        let voters = &self.cluster.voters;
        !voters.contains(&node) || voters.iter().filter(is_up).count() * 2 > voters.len()
    }

    /// Returns what blocks a node's next phase, unless it is only waiting for its turn.
    #[must_use]
    pub fn maintenance_waits_for(&self, run: &Maintenance, step: &MaintenanceStep) -> Option<&'static str> {
        let is_drained = self.drains.get(&step.node).is_some_and(|drain| drain.drained.is_some());
        match step.phase {
            StepPhase::Running => Some("its command, its restart if it has `reboot`, and doctor"),
            _ if run.stopped.is_some() => None,
            StepPhase::Done | StepPhase::Failed => None,
            _ if self.status_of(step.node) != NodeStatus::Ready => Some("the node to be reachable"),
            StepPhase::Draining if !is_drained => Some("its leases to leave"),
            _ => (!self.can_spare(run, step.node)).then_some("other voters, to keep the quorum"),
        }
    }

    /// Returns the next change that is due in the maintenance run: a step's position, and its new phase or why it fails.
    #[must_use]
    pub fn maintenance_due(&self, now: Timestamp) -> Option<(usize, Result<StepPhase, &'static str>)> {
        let run = self.maintenance()?;
        let has_room = run.stopped.is_none()
            && run.steps.iter().filter(|step| step.is_busy()).count() < run.terms.parallel as usize;
        let due = |step: &MaintenanceStep| {
            let (status, drain) = (self.status_of(step.node), self.drains.get(&step.node));
            let can_take_down = || status == NodeStatus::Ready && self.can_spare(run, step.node);
            match step.phase {
                StepPhase::Done | StepPhase::Failed => None,
                _ if status == NodeStatus::Removed => Some(Ok(StepPhase::Done)),
                StepPhase::Waiting => (has_room && can_take_down()).then_some(Ok(StepPhase::Draining)),
                _ if drain.is_none() => Some(Err("it was uncordoned")),
                StepPhase::Draining if run.stopped.is_some() => Some(Ok(StepPhase::Waiting)),
                StepPhase::Draining if status == NodeStatus::Lost => Some(Err("it was lost")),
                StepPhase::Draining => (drain.is_some_and(|drain| drain.drained.is_some()) && can_take_down())
                    .then_some(Ok(StepPhase::Running)),
                StepPhase::Running => {
                    (now.since(step.since) >= Span(run.terms.timeout_ms)).then_some(Err("it did not finish in time"))
                }
            }
        };
        // Handle failures before starting to drain another node.
        let all = run
            .steps
            .iter()
            .enumerate()
            .filter_map(|(at, step)| Some((at, due(step)?)));
        all.min_by_key(|(_, change)| (change.is_ok(), *change == Ok(StepPhase::Draining)))
    }
}
