//! Watches this node's GPUs for risks and its leases for idleness, and reports changes.

mod store;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::Duration;

use holdfast_consensus::clock::SKEW_MS_MAX;
use holdfast_device::Sample;
use holdfast_device::history::{History, Incident};
use holdfast_device::risk::{Signal, behind_peers};
use holdfast_device::telemetry::Telemetry;
use holdfast_device::telemetry::task::SharedTelemetry;
use holdfast_executor::activity;
use holdfast_proto::command::by_node;
use holdfast_proto::fleet::{FleetAction, HORIZON, NodeHealth, Risk};
use holdfast_proto::id::{DeviceId, Epoch, LeaseId, NodeId, TenantId};
use holdfast_proto::lease::LeaseStatus;
use holdfast_proto::telemetry::XID_UNCORRECTABLE;
use holdfast_proto::time::Timestamp;
use holdfast_proto::version;
use holdfast_storage::machine::State;
use holdfast_storage::machine::state::{Lease, Slot};
use serde::{Deserialize, Serialize};

use crate::context::Shared;

const CHECK_INTERVAL_MS: u64 = 5_000;
/// Trends are saved this often, and whatever changes a report is saved at once.
const SAVE_INTERVAL_MS: u64 = 60_000;
/// A score that has moved less than this is not worth a log entry.
const SCORE_STEP: u8 = 10;
/// Utilization thresholds in percent: a GPU is idle up to `IDLE_MAX`, and is compared with its peers from `BUSY_MIN`.
const IDLE_MAX: u32 = 2;
const BUSY_MIN: u32 = 90;

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct GpuTracker {
    history: History,
    /// When its health grade last changed.
    grade_changed_at: Timestamp,
    /// Its last risk was a warning.
    has_warned: bool,
    /// When it was last busy, or not measured.
    #[serde(skip)]
    last_busy_at: Option<Timestamp>,
    /// Its users at the last check. A lease that hangs may be gone by the next.
    #[serde(skip)]
    users: Vec<User>,
}

/// A placement that holds a GPU.
#[derive(Clone)]
struct User {
    lease: LeaseId,
    epoch: Epoch,
    tenant: TenantId,
    /// The placement's GPUs on all nodes.
    gpus: u32,
}

struct HealthMonitor {
    gpus: BTreeMap<DeviceId, GpuTracker>,
    /// When somebody last typed in a terminal of each lease.
    typed_at: BTreeMap<LeaseId, Timestamp>,
    /// When the monitor started, on the histories' clock.
    started_ms: u64,
    /// How far that clock is ahead of the boot clock.
    offset_ms: u64,
}

/// Runs until it is dropped.
pub async fn report(shared: Shared, telemetry: SharedTelemetry, maintainable: bool) {
    report_with(shared, telemetry, maintainable, None).await;
}

/// As [`report`], and keeps the GPUs' histories in `file`.
#[doc(hidden)]
pub async fn report_with(shared: Shared, telemetry: SharedTelemetry, maintainable: bool, file: Option<PathBuf>) {
    let (saved_ms, gpus) = file.as_deref().map(store::load).unwrap_or_default();
    // The wall clock tells how long the daemon was down. Afterwards it is ignored, because it may jump.
    let started_ms = saved_ms.max(shared.clock.wall_ms());
    let offset_ms = started_ms.saturating_sub(telemetry.now_ms());
    let mut monitor = HealthMonitor {
        gpus,
        typed_at: BTreeMap::new(),
        started_ms,
        offset_ms,
    };
    let (mut last, mut save_at_ms) = (Timestamp(0), 0);
    loop {
        let (state, now, now_ms) = ((shared.state)(), shared.replica.clock().time(), telemetry.now_ms());
        // A step of cluster time is not idle time.
        if std::mem::replace(&mut last, now).0.abs_diff(now.0) > CHECK_INTERVAL_MS + SKEW_MS_MAX {
            monitor
                .gpus
                .values_mut()
                .for_each(|tracker| tracker.last_busy_at = Some(now));
        }
        monitor.observe(&state, shared.me, &mut telemetry.lock(), (now, now_ms));
        let history_ms = now_ms + offset_ms;
        let risks = state.devices_of(shared.me).filter_map(|slot| {
            let (device, tracker) = (slot.device.id, monitor.gpus.get_mut(&slot.device.id)?);
            let risk = tracker.risk(device, state.risk_of(device), (now, history_ms));
            tracker.has_warned = risk.as_ref().is_some_and(|risk| risk.warned.is_some());
            risk
        });
        let risks = risks.collect();
        let leases = state.leases_on(shared.me).into_iter();
        let idle = leases.filter(|lease| {
            state
                .leases
                .get(lease)
                .is_some_and(|lease| monitor.is_idle(&state, shared.me, lease, now))
        });
        let health = NodeHealth {
            risks,
            idle: idle.collect(),
            maintainable,
        };
        let is_supported = state.cluster.level >= version::FLEET_HEALTH;
        let is_new = is_supported && health != state.health_of(shared.me).cloned().unwrap_or_default();
        drop(state);
        if let Some(file) = file
            .as_ref()
            .filter(|_| !monitor.gpus.is_empty() && (is_new || now_ms >= save_at_ms))
        {
            store::save(file.clone(), history_ms, &monitor.gpus).await;
            save_at_ms = now_ms + SAVE_INTERVAL_MS;
        }
        if is_new {
            let outcome = shared
                .propose
                .propose(by_node(shared.me, FleetAction::Report(shared.me, health).into()))
                .await;
            tracing::debug!(?outcome, "health report");
        }
        // A new cluster reaches its version within a second, and its operator may be waiting to start maintenance.
        tokio::time::sleep(Duration::from_millis(if is_supported {
            CHECK_INTERVAL_MS
        } else {
            CHECK_INTERVAL_MS / 10
        }))
        .await;
    }
}

impl HealthMonitor {
    fn observe(&mut self, state: &State, node: NodeId, telemetry: &mut Telemetry, (now, now_ms): (Timestamp, u64)) {
        // After a restart the state may lack this node's GPUs for a moment, so only one that has moved is dropped.
        self.gpus
            .retain(|device, _| state.devices.get(device).is_none_or(|slot| slot.node == node));
        for slot in state.devices_of(node) {
            self.observe_incidents(state, slot, telemetry, (now, now_ms));
        }
        self.observe_samples(state, node, telemetry, (now, now_ms));
        let leases = state.leases_on(node);
        self.typed_at
            .extend(activity::take_typing().into_iter().map(|lease| (lease, now)));
        self.typed_at.retain(|lease, _| leases.contains(lease));
    }

    fn observe_incidents(
        &mut self,
        state: &State,
        slot: &Slot,
        telemetry: &mut Telemetry,
        (now, now_ms): (Timestamp, u64),
    ) {
        let (device, history_ms) = (slot.device.id, now_ms + self.offset_ms);
        let tracker = self.gpus.entry(device).or_default();
        let history = &mut tracker.history;
        history.expire(history_ms);
        // Only `gpu clear` both grades a GPU and removes its risk.
        if slot.since > tracker.grade_changed_at && tracker.has_warned && state.risk_of(device).is_none() {
            history.clear_warning(history_ms);
        }
        tracker.grade_changed_at = slot.since;
        if let Some(at_ms) = history
            .last_xid(XID_UNCORRECTABLE)
            .filter(|at_ms| *at_ms < self.started_ms)
        {
            telemetry.recall_memory_error(device, history_ms - at_ms);
        }
        let mut users = std::mem::replace(&mut tracker.users, users_of(state, device));
        users.extend(tracker.users.iter().cloned());
        for incident in telemetry.take_incidents(device) {
            history.add_incident(
                history_ms,
                incident,
                users.iter().map(|user| user.tenant.clone()).collect(),
            );
        }
        for User {
            lease,
            epoch,
            tenant,
            gpus,
        } in users
        {
            let stall = state.lease_fields(lease).stall.as_ref();
            let Some(since) = stall.and_then(|stall| stall.since.filter(|_| stall.epoch == epoch)) else {
                continue;
            };
            // A job that sleeps, or waits for its data, says nothing about the GPU.
            let from_ms = now_ms.saturating_sub(now.since(since).0);
            // After the timeout the job may have been stopped, which leaves the GPU idle until this check.
            let stalled = from_ms..=from_ms.saturating_add(state.stall_timeout(lease).0);
            let samples = telemetry.recent(device).filter(|(at_ms, _)| stalled.contains(at_ms));
            let (idle, busy): (Vec<_>, Vec<_>) = samples.partition(|(_, sample)| is_idle(sample));
            if busy.len() > idle.len() {
                history.add_incident(
                    history_ms,
                    Incident::Stall { lease, since, gpus },
                    BTreeSet::from([tenant]),
                );
            }
        }
    }

    fn observe_samples(&mut self, state: &State, node: NodeId, telemetry: &Telemetry, (now, now_ms): (Timestamp, u64)) {
        let fresh_sample = |slot: &Slot| {
            telemetry
                .newest(slot.device.id)
                .filter(|(at_ms, _)| at_ms + CHECK_INTERVAL_MS >= now_ms)
        };
        let under_load = |sample: &Sample| {
            let readings = sample.temperature_c.clone().ok().zip(sample.sm_clock_mhz.clone().ok());
            let is_busy = sample
                .utilisation_percent
                .as_ref()
                .is_ok_and(|percent| *percent >= BUSY_MIN);
            readings
                .filter(|_| is_busy)
                .map(|(celsius, mhz)| (f64::from(celsius), f64::from(mhz)))
        };
        for slot in state.devices_of(node) {
            let tracker = self.gpus.entry(slot.device.id).or_default();
            let mut recent = telemetry
                .recent(slot.device.id)
                .filter(|(at_ms, _)| at_ms + 2 * CHECK_INTERVAL_MS >= now_ms);
            if !recent.all(|(_, sample)| is_idle(sample))
                || fresh_sample(slot).is_none()
                || tracker.last_busy_at.is_none()
            {
                tracker.last_busy_at = Some(now);
            }
            let Some((at_ms, sample)) = fresh_sample(slot) else {
                continue;
            };
            let peers = state
                .devices_of(node)
                .filter(|peer| peer.device.model == slot.device.model && peer.device.id != slot.device.id);
            let peers: Vec<_> = peers.filter_map(|peer| under_load(fresh_sample(peer)?.1)).collect();
            let compared = under_load(sample)
                .and_then(|own| behind_peers(own, &peers))
                .into_iter()
                .flatten();
            for (signal, reading) in readings(sample)
                .chain(compared)
                .chain(telemetry.ambient.link_errors.map(|count| (Signal::Link, count)))
            {
                tracker.history.add_reading(at_ms + self.offset_ms, signal, reading);
            }
        }
    }

    /// A service's instances are left to its autoscaler, and a reservation is paid for either way.
    fn is_idle(&self, state: &State, node: NodeId, lease: &Lease, now: Timestamp) -> bool {
        let applies =
            lease.status == LeaseStatus::Active && !state.is_instance(lease) && state.claim_of(lease.id()).is_none();
        let member = lease
            .placement
            .as_ref()
            .and_then(|placement| placement.member(node))
            .filter(|_| applies);
        member
            .zip(state.health_policy().idle_warn_ms)
            .is_some_and(|(member, after_ms)| {
                let is_idle = |device| {
                    let last_busy_at = self.gpus.get(device).and_then(|tracker| tracker.last_busy_at);
                    last_busy_at.is_some_and(|at| now.since(at.max(lease.since)).0 >= after_ms)
                };
                let is_in_use = self
                    .typed_at
                    .get(&lease.id())
                    .is_some_and(|at| now.since(*at).0 < after_ms);
                !is_in_use && !member.allocation.devices.is_empty() && member.allocation.devices.iter().all(is_idle)
            })
    }
}

fn is_idle(sample: &Sample) -> bool {
    sample
        .utilisation_percent
        .as_ref()
        .is_ok_and(|percent| *percent <= IDLE_MAX)
}

fn users_of(state: &State, device: DeviceId) -> Vec<User> {
    let users = state.holders(device).into_iter().filter_map(|holder| {
        let lease = state.leases.get(&holder.lease)?;
        let members = lease.placement.iter().flat_map(|placement| &placement.members);
        Some(User {
            lease: holder.lease,
            epoch: holder.epoch,
            tenant: lease.requested.tenant.clone(),
            gpus: members.map(|member| member.allocation.devices.len() as u32).sum(),
        })
    });
    users.collect()
}

fn readings(sample: &Sample) -> impl Iterator<Item = (Signal, f64)> {
    let count = |reading: &Result<u64, _>| reading.as_ref().ok().map(|count| *count as f64);
    let rows = sample
        .remapped_correctable
        .iter()
        .zip(&sample.remapped_uncorrectable)
        .next();
    let all = [
        (Signal::Ecc, count(&sample.ecc_single_bit)),
        (Signal::Pcie, count(&sample.pcie_replays)),
        (Signal::NvLink, count(&sample.nvlink_crc_errors)),
        (
            Signal::Rows,
            rows.map(|(one, other)| f64::from(*one) + f64::from(*other)),
        ),
        (
            Signal::Coolant,
            sample.coolant_decic.as_ref().ok().map(|decic| f64::from(*decic) / 10.0),
        ),
        (
            Signal::Optical,
            sample
                .optical_rx_centidbm
                .as_ref()
                .ok()
                .map(|centi| f64::from(*centi) / 100.0),
        ),
    ];
    all.into_iter().filter_map(|(signal, reading)| Some((signal, reading?)))
}

impl GpuTracker {
    /// Returns the risk to report; `known` is the one in the state.
    fn risk(&self, device: DeviceId, known: Option<&Risk>, (now, now_ms): (Timestamp, u64)) -> Option<Risk> {
        let mut findings = self.history.incident_findings();
        let lists_incidents = known.is_some_and(|known| findings.iter().all(|one| known.evidence.contains(&one.text)));
        findings.extend(self.history.trend_findings(now_ms));
        findings.sort_by_key(|finding| std::cmp::Reverse(finding.score));
        let (score, warns) = findings.first().map_or((0, false), |first| (first.score, first.warns));
        let evidence = findings.into_iter().map(|finding| finding.text);
        // Errors stop when a lease moves away, so keep a warning for `HORIZON`.
        let warning = known.filter(|known| known.warned.is_some_and(|warned| now.since(warned) < HORIZON));
        match (warning, known) {
            (Some(known), _) if lists_incidents && score < known.score + SCORE_STEP => Some(known.clone()),
            (Some(known), _) if !warns => Some(Risk {
                evidence: known.evidence.iter().take(1).cloned().chain(evidence).collect(),
                ..known.clone()
            }),
            (_, Some(known))
                if known.warned.is_none() && !warns && lists_incidents && score.abs_diff(known.score) < SCORE_STEP =>
            {
                Some(known.clone())
            }
            _ => (score > 0).then(|| Risk {
                device,
                score,
                warned: warns.then_some(now),
                evidence: evidence.collect(),
            }),
        }
    }
}
