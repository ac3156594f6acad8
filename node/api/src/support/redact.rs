//! The allow-lists of a support bundle. A new field, event or metric label stays out until it is listed here.

use holdfast_proto::event::{Event, EventRecord};
use serde_json::{Value, json};

/// Fields of the cluster status. A warning's message may name a tenant's volume, so only its code is listed.
pub(super) const STATUS: &str = "id era machine_level leader term leader_heard_ms_ago voters nodes nodes_ready devices \
    devices_free leases leases_pending applied time_ms cursor preemption_run_ms currency served_by drills disk \
    raft_log_bytes event_log_bytes snapshot_bytes index_bytes reserve_bytes free_bytes raft_free_bytes warnings code backup interval_ms \
    last_success_ms failures clock cluster_ms wall_ms node_lease_ms";

pub(super) const NODES: &str = "nodes id label zone role status since_ms address voter leader devices devices_free \
    cpu_milli memory_mib isolation simulated version launch_failures clock_offset_ms host unenforced_limits \
    driver_version cuda_version driver_problem network_problem rdma_problem containers architecture sandbox_problem \
    image_problem blocked_paths node blockage drain release commit";

pub(super) const GPUS: &str = "gpus id kind model memory_mib node label zone grade since_ms xid leased lease parts milli \
    uuid island numa details product_name pci_bus_id index mig_parent power_limit_mw slowdown_c shutdown_c checks name \
    outcome at_ms passed_ms retest";

pub(super) const EVENT_TYPES: &str = "cluster-initialized voters-changed machine-level-raised time-set silence-ended \
    clock-suspected node-joined node-registered node-unreachable node-lost node-returned node-cordoned node-removed \
    node-quieted node-draining node-drained device-graded health-warned lease-requested placement-committed \
    placement-deferred placement-abandoned start-accepted allocation-exited attempt-ended lease-activated lease-frozen \
    lease-thawed lease-migrating lease-evicted lease-preempted lease-displaced lease-resized lease-ending lease-ended \
    checkpoint-committed checkpoint-passed-over";

const EVENT_FIELDS: &str = "type cluster era voters level time since until offset_ms spec node role incarnation \
    generation work frozen cordoned edge device grade xid kind lease request epoch attempt allocations rank devices \
    cpu_milli memory_mib avoid exit code signal exit_code expires by cause fence devices_min devices_max \
    cpu_milli_per_device memory_mib_per_device same_model single_node spread";

const METRIC_LABELS: &str = "le method path status model free cause outcome phase use node sensor grade xid disk \
    certificate gpu UUID modelName Hostname hostname pci_bus_id device GPU_I_PROFILE";

pub(super) fn is_listed(list: &str, word: &str) -> bool {
    list.split_ascii_whitespace().any(|listed| listed == word)
}

/// Replaces the value of every field, at any depth, whose name is not allowed.
pub(super) fn json(mut value: Value, allowed: &str) -> Value {
    match &mut value {
        Value::Array(items) => items.iter_mut().for_each(|item| *item = json(item.take(), allowed)),
        Value::Object(fields) => {
            for (name, field) in fields {
                if is_listed(allowed, name) {
                    *field = json(field.take(), allowed);
                } else if !field.is_null() && field.as_str() != Some("") {
                    *field = json!("[redacted]");
                }
            }
        }
        _ => {}
    }
    value
}

pub(super) fn event(record: &EventRecord) -> Value {
    let mut event = json(json!(record.event), EVENT_FIELDS);
    // Other events' reasons are free text.
    if let Event::LeaseEnding { reason, .. } | Event::LeaseEnded { reason, .. } = &record.event {
        event["reason"] = json!(reason);
    }
    json!({"at": record.at.to_string(), "cursor": record.cursor, "event": event})
}

/// Keeps the samples whose labels are all allowed. A leased GPU's samples are kept without the labels that identify its
/// holders.
pub(super) fn metrics(text: &str) -> String {
    let redact = |line: &str| {
        // The holders are the last labels.
        let line = match line.split_once(",tenant=\"").filter(|_| line.starts_with("DCGM_")) {
            Some((start, rest)) => format!("{start}}}{}\n", rest.rsplit_once('}')?.1),
            None => format!("{line}\n"),
        };
        let mut names = line
            .rsplit("=\"")
            .skip(1)
            .filter_map(|piece| piece.rsplit(['{', ',']).next());
        names.all(|name| is_listed(METRIC_LABELS, name)).then(|| line.clone())
    };
    text.lines().filter_map(redact).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_allowed_event_type_exists() {
        for listed in EVENT_TYPES.split_ascii_whitespace() {
            assert!(Event::TABLE.iter().any(|(_, name, _)| *name == listed), "{listed}");
        }
    }

    #[test]
    fn unlisted_fields_are_redacted_at_any_depth() {
        let event =
            json!({"work": [{"exit": {"launch-failed": "a.py"}, "rank": 1}], "env": {"node": "x"}, "label": null});
        let expected =
            json!({"work": [{"exit": {"launch-failed": "[redacted]"}, "rank": 1}], "env": "[redacted]", "label": null});
        assert_eq!(json(event, EVENT_FIELDS), expected);
    }

    #[test]
    fn samples_with_unlisted_labels_are_dropped() {
        for (line, expected) in [
            ("up 1", "up 1"),
            (r#"a{path="/{lease}",le="1"} 2"#, r#"a{path="/{lease}",le="1"} 2"#),
            (
                r#"DCGM_A{gpu="0",tenant="a,b",lease="lease-1"} 3"#,
                r#"DCGM_A{gpu="0"} 3"#,
            ),
            (r#"balance{tenant="a"} 4"#, ""),
            (r#"a{le="1",unknown="a"} 5"#, ""),
        ] {
            assert_eq!(metrics(line).trim_end(), expected);
        }
    }
}
