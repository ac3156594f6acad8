//! The three tables of `top`, as text with sort keys.

use std::collections::BTreeMap;

use holdfast_client::history::plan_word;
use holdfast_client::wire::node::GpuView;
use holdfast_proto::device::Grade;
use holdfast_proto::id::{DeviceId, LeaseId};
use holdfast_proto::node::NodeStatus;

use super::snapshot::{Snapshot, gib, mean, percent};
use crate::command::{amount, render};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Tab {
    Gpus,
    Leases,
    Queue,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Cell {
    /// The primary sort key, with `text` breaking ties. Largest first, and cells without a number last.
    pub(super) key: std::cmp::Reverse<Option<i64>>,
    /// Free of control characters.
    pub(super) text: String,
    pub(super) is_fault: bool,
}

fn text(value: impl ToString) -> Cell {
    Cell {
        key: std::cmp::Reverse(None),
        text: render::cell(&value.to_string()),
        is_fault: false,
    }
}

fn number(value: Option<impl TryInto<i64>>, format: impl FnOnce(i64) -> String) -> Cell {
    let value = value.and_then(|value| value.try_into().ok());
    Cell {
        key: std::cmp::Reverse(value),
        ..text(value.map(format).unwrap_or_default())
    }
}

fn count(value: impl TryInto<i64>) -> Cell {
    number(Some(value), |value| value.to_string())
}

/// Builds a status cell. Faults sort first.
fn status(word: String, is_fault: bool) -> Cell {
    Cell {
        is_fault,
        ..number(Some(is_fault), |_| word)
    }
}

fn lease(id: LeaseId) -> Cell {
    number(Some(id.index), |_| id.to_string())
}

impl Tab {
    pub(super) const ALL: [Self; 3] = [Self::Gpus, Self::Leases, Self::Queue];

    pub(super) fn title(self) -> &'static str {
        ["GPUs", "Leases", "Queue"][self as usize]
    }

    pub(super) fn columns(self) -> &'static [&'static str] {
        match self {
            Self::Gpus => &[
                "zone", "node", "#", "model", "util", "temp", "power", "GiB", "health", "lease",
            ],
            Self::Leases => &[
                "lease", "name", "tenant", "status", "GPUs", "util", "age", "cost", "nodes",
            ],
            Self::Queue => &["place", "lease", "tenant", "GPUs", "model", "plan", "waited", "reason"],
        }
    }

    /// GPUs by zone and node, leases newest first, and the queue in its order.
    pub(super) fn rows(self, snapshot: &Snapshot) -> Vec<Vec<Cell>> {
        match self {
            Self::Gpus => gpus(snapshot),
            Self::Leases => leases(snapshot),
            Self::Queue => queue(snapshot),
        }
    }
}

fn gpus(snapshot: &Snapshot) -> Vec<Vec<Cell>> {
    let readings: BTreeMap<_, _> = snapshot.readings.iter().map(|reading| (reading.gpu, reading)).collect();
    let nodes: BTreeMap<_, _> = snapshot.nodes.iter().map(|node| (node.id, node)).collect();
    let mut gpus: Vec<&GpuView> = snapshot.gpus.iter().collect();
    gpus.sort_by_key(|gpu| (&gpu.zone, &gpu.label, gpu.id));
    // `label` is the node's name, and `grade` is the GPU's health.
    let by_node = gpus.chunk_by(|one, next| one.node == next.node);
    let row = |(position, gpu): (usize, &&GpuView)| {
        let reading = readings.get(&gpu.id);
        let health = match nodes.get(&gpu.node) {
            Some(node) if node.status != NodeStatus::Ready => status(render::variant_name(&node.status), true),
            Some(node) if node.cordoned.is_some() && gpu.grade == Grade::Healthy => status("cordoned".to_owned(), true),
            _ => status(render::variant_name(&gpu.grade), gpu.grade != Grade::Healthy),
        };
        let memory = |mib| format!("{}/{}", gib(mib), gib(gpu.memory_mib.into()));
        vec![
            text(&gpu.zone),
            text(&gpu.label),
            count(position),
            text(&gpu.model),
            number(reading.and_then(|sample| sample.utilisation_permille), percent),
            number(reading.and_then(|sample| sample.temperature_c), |celsius| {
                format!("{celsius}°C")
            }),
            number(reading.and_then(|sample| sample.power_mw), |mw| {
                format!("{} W", mw / 1_000)
            }),
            number(reading.and_then(|sample| sample.memory_used_mib), memory),
            health,
            holder(gpu),
        ]
    };
    by_node.flat_map(|gpus| gpus.iter().enumerate()).map(row).collect()
}

fn holder(gpu: &GpuView) -> Cell {
    match gpu.lease.or_else(|| gpu.parts.iter().find_map(|part| part.lease)) {
        Some(id) if gpu.parts.len() > 1 => number(Some(id.index), |_| format!("{id} +{}", gpu.parts.len() - 1)),
        Some(id) => lease(id),
        None if gpu.leased => number(Some(0), |_| "(leased)".to_owned()),
        None => text(""),
    }
}

fn since(snapshot: &Snapshot, at_ms: u64) -> Cell {
    let ms = snapshot.cluster.time_ms.saturating_sub(at_ms);
    number(Some(ms), |_| render::duration(ms))
}

fn leases(snapshot: &Snapshot) -> Vec<Vec<Cell>> {
    let readings = snapshot.readings.iter();
    let utilization: BTreeMap<DeviceId, i64> = readings
        .filter_map(|reading| Some((reading.gpu, reading.utilisation_permille?)))
        .collect();
    let rows = snapshot.leases.iter().map(|view| {
        let gpus = view.members.iter().flat_map(|member| &member.devices);
        let nodes: Vec<&str> = view.members.iter().map(|member| member.label.as_str()).collect();
        let cost = format!(
            "{} {}",
            amount::rounded(view.so_far_micros, &view.currency),
            view.currency
        );
        vec![
            lease(view.id),
            text(view.label.as_ref().map_or("", |name| name.as_str())),
            text(&view.tenant),
            status(view.status.clone(), matches!(&*view.status, "frozen" | "migrating")),
            count(view.devices),
            number(mean(gpus.filter_map(|gpu| utilization.get(gpu).copied())), percent),
            since(snapshot, view.requested_ms),
            number(Some(view.so_far_micros), |_| cost),
            text(nodes.join(",")),
        ]
    });
    rows.collect()
}

fn queue(snapshot: &Snapshot) -> Vec<Vec<Cell>> {
    let rows = snapshot.queue.iter().map(|queued| {
        let models: Vec<&str> = queued.models.iter().map(|model| model.as_str()).collect();
        vec![
            number(Some(-i64::from(queued.place)), |_| queued.place.to_string()),
            lease(queued.lease),
            text(&queued.tenant),
            count(queued.devices),
            text(if models.is_empty() {
                "any".to_owned()
            } else {
                models.join(",")
            }),
            text(plan_word(queued.plan)),
            since(snapshot, queued.requested_ms),
            text(queued.waits_because.as_deref().unwrap_or_default()),
        ]
    });
    rows.collect()
}
