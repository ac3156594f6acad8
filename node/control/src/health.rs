//! Watches this node's GPUs for risks and its leases for idleness, and reports changes.

use std::collections::BTreeMap;
use std::time::Duration;

use holdfast_consensus::clock::SKEW_MS_MAX;
use holdfast_device::Sample;
use holdfast_device::risk::{History, Signal, behind_peers};
use holdfast_device::telemetry::Telemetry;
use holdfast_device::telemetry::task::SharedTelemetry;
use holdfast_proto::command::by_node;
use holdfast_proto::fleet::{FleetAction, HORIZON, NodeHealth, Risk};
use holdfast_proto::id::{DeviceId, NodeId};
use holdfast_proto::lease::LeaseStatus;
use holdfast_proto::time::Timestamp;
use holdfast_proto::version;
use holdfast_storage::machine::State;
use holdfast_storage::machine::state::{Lease, Slot};

use crate::context::Shared;

const CHECK_INTERVAL_MS: u64 = 5_000;
/// A score that has moved less than this is not worth a log entry.
const SCORE_STEP: u8 = 10;
/// Utilization thresholds in percent: a GPU is idle up to `IDLE_MAX`, and is compared with its peers from `BUSY_MIN`.
const IDLE_MAX: u32 = 2;
const BUSY_MIN: u32 = 90;

#[derive(Default)]
struct GpuTracker {
    history: History,
    /// When its health grade last changed. Clearing a GPU resets its history.
    grade_changed_at: Timestamp,
    /// When it was last busy, or not measured.
    last_busy_at: Timestamp,
}

#[derive(Default)]
struct HealthMonitor(BTreeMap<DeviceId, GpuTracker>);

/// Runs until it is dropped.
pub async fn report(shared: Shared, telemetry: SharedTelemetry, maintainable: bool) {
    let (mut monitor, mut last) = (HealthMonitor::default(), Timestamp(0));
    loop {
        let (state, now, now_ms) = ((shared.state)(), shared.replica.clock().time(), telemetry.now_ms());
        // A step of cluster time is not idle time.
        if std::mem::replace(&mut last, now).0.abs_diff(now.0) > CHECK_INTERVAL_MS + SKEW_MS_MAX {
            monitor.0.values_mut().for_each(|tracker| tracker.last_busy_at = now);
        }
        monitor.observe(&state, shared.me, &telemetry.lock(), (now, now_ms));
        let risks = monitor
            .0
            .iter()
            .filter_map(|(device, tracker)| tracker.risk(*device, state.risk_of(*device), (now, now_ms)));
        let leases = state.leases_on(shared.me).into_iter();
        let idle = leases.filter(|lease| {
            state
                .leases
                .get(lease)
                .is_some_and(|lease| monitor.is_idle(&state, shared.me, lease, now))
        });
        let health = NodeHealth {
            risks: risks.collect(),
            idle: idle.collect(),
            maintainable,
        };
        let is_supported = state.cluster.level >= version::FLEET_HEALTH;
        let is_new = is_supported && health != state.health_of(shared.me).cloned().unwrap_or_default();
        drop(state);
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
    fn observe(&mut self, state: &State, node: NodeId, telemetry: &Telemetry, (now, now_ms): (Timestamp, u64)) {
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
        self.0
            .retain(|device, _| state.devices.get(device).is_some_and(|slot| slot.node == node));
        for slot in state.devices_of(node) {
            let tracker = self.0.entry(slot.device.id).or_insert_with(|| GpuTracker {
                last_busy_at: now,
                ..GpuTracker::default()
            });
            if std::mem::replace(&mut tracker.grade_changed_at, slot.since) != slot.since
                && state.risk_of(slot.device.id).is_none()
            {
                tracker.history = History::default();
            }
            let mut recent = telemetry
                .recent(slot.device.id)
                .filter(|(at_ms, _)| at_ms + 2 * CHECK_INTERVAL_MS >= now_ms);
            let is_idle = recent.all(|(_, sample)| {
                sample
                    .utilisation_percent
                    .as_ref()
                    .is_ok_and(|percent| *percent <= IDLE_MAX)
            });
            if !is_idle || fresh_sample(slot).is_none() {
                tracker.last_busy_at = now;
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
                tracker.history.add(at_ms, signal, reading);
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
                    self.0
                        .get(device)
                        .is_some_and(|tracker| now.since(tracker.last_busy_at.max(lease.since)).0 >= after_ms)
                };
                !member.allocation.devices.is_empty() && member.allocation.devices.iter().all(is_idle)
            })
    }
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
        let findings = self.history.findings(now_ms);
        let (score, warns) = findings.first().map_or((0, false), |first| (first.score, first.warns));
        match known {
            // Errors stop when a lease moves away, so keep a warning for `HORIZON`, even across a daemon restart.
            Some(known)
                if known.warned.is_some_and(|warned| now.since(warned) < HORIZON)
                    && score < known.score + SCORE_STEP =>
            {
                Some(known.clone())
            }
            Some(known) if known.warned.is_none() && !warns && score.abs_diff(known.score) < SCORE_STEP => {
                Some(known.clone())
            }
            _ => (score > 0).then(|| Risk {
                device,
                score,
                warned: warns.then_some(now),
                evidence: findings.into_iter().map(|finding| finding.text).collect(),
            }),
        }
    }
}
