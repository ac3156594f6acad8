#![allow(clippy::unwrap_used)]

use std::sync::Arc;

use futures_util::FutureExt;
use holdfast_proto::command::Command;
use holdfast_proto::event::{Event, EventRecord};
use holdfast_proto::id::{Attempt, Cursor, Digest, Epoch, Era, FencingToken, LeaseId};
use holdfast_proto::node::NodeStatus;
use holdfast_proto::placement::Exit;
use holdfast_proto::time::Timestamp;
use serde_json::{Value, json};

use super::*;

type Rt = openraft_rt_tokio::TokioRuntime;

/// The attempt under test. `Epoch` counts a lease's placements; it is not a Raft term.
const GANG_ATTEMPT: GangAttempt = GangAttempt {
    lease: LeaseId { cell: 0, index: 7 },
    epoch: Epoch(1),
    attempt: Attempt(1),
};
const NODES: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];

/// Applies an event of `GANG_ATTEMPT` to the state.
fn apply_event(state: &mut State, kind: &str, mut event: Value) {
    (event["type"], event["lease"]) = (json!(kind), json!(GANG_ATTEMPT.lease));
    (event["epoch"], event["attempt"]) = (json!(1), json!(1));
    let event: Event = serde_json::from_value(event).unwrap();
    state.fold(&EventRecord {
        cursor: Cursor::default(),
        at: Timestamp(0),
        request: None,
        event,
    });
}

fn set_status(state: &mut State, node: NodeId, status: NodeStatus) {
    Arc::make_mut(state.nodes.get_mut(&node).unwrap()).status = status;
}

/// A gang on three nodes, whose start has been accepted.
fn starting_gang() -> State {
    let mut state = State::default();
    // `level` is the cluster version.
    (state.cluster.level, state.cluster.voters) = (RESILIENCE, vec![NODES[0]]);
    let lease = json!({
        "tenant": "blue", "kind": "job", "tariff": 1,
        "request": {
            "devices_min": 3, "devices_max": 3, "models": [], "same_model": false, "single_node": false,
            "cpu_milli_per_device": 0, "memory_mib_per_device": 0, "zones": [], "spread": "pack",
        },
        "terms": { "duration": 1, "plan": "on-demand", "isolation": "freeze", "priority": 0, "grace": 0 },
        "workload": { "command": [], "environment": [], "checkpoints": false },
    });
    apply_event(&mut state, "lease-requested", lease);
    let ranks = NODES.map(|node| json!({ "node": node, "rank": 0, "devices": [], "cpu_milli": 0, "memory_mib": 0 }));
    // `Era` counts restores from a backup; it is unrelated to `Epoch` and to Raft terms.
    let token = FencingToken { era: Era(0), index: 8 };
    let placement = json!({ "token": token, "allocations": ranks, "micros_per_hour": 0 });
    apply_event(&mut state, "placement-committed", placement);
    for node in NODES {
        let spec = json!({
            "node": node, "label": "n", "zone": "a", "role": "replica", "key": Digest([0; 32]),
            "address": { "host": "n", "main_port": 1, "lease_port": 2, "bulk_port": 3 },
        });
        apply_event(&mut state, "node-joined", json!({ "spec": spec }));
        set_status(&mut state, node, NodeStatus::Ready);
        let prepared = json!({ "node": node, "follows": 0, "incarnation": "i-0000000000000001" });
        apply_event(&mut state, "allocation-prepared", prepared);
    }
    apply_event(&mut state, "start-accepted", json!({}));
    state
}

/// Start reports of these nodes, in a window that is far from its end.
fn batch(nodes: &[u64]) -> Batch<Rt> {
    let mut open = BTreeMap::new();
    for node in nodes {
        enqueue::<Rt>(
            &mut open,
            (GANG_ATTEMPT, NodeId(*node), Report::Started, oneshot::channel().0),
        );
    }
    let mut batch = open.remove(&GANG_ATTEMPT).unwrap().remove(0);
    batch.opened += Duration::from_secs(3_600);
    batch
}

#[test]
fn a_batch_waits_for_reachable_ranks_until_its_window_ends() {
    let mut state = starting_gang();
    assert!(batch(&[1, 2, 3]).poll_flush(&state, GANG_ATTEMPT));
    let mut partial = batch(&[1, 2, 2]);
    assert!(!partial.poll_flush(&state, GANG_ATTEMPT));
    partial.opened -= Duration::from_secs(3_600) + WINDOW_MAX;
    assert!(partial.poll_flush(&state, GANG_ATTEMPT));
    set_status(&mut state, NODES[2], NodeStatus::Unreachable);
    assert!(batch(&[1, 2]).poll_flush(&state, GANG_ATTEMPT));
}

#[test]
fn an_applied_report_is_not_proposed_again() {
    let (mut state, mut batch) = (starting_gang(), batch(&[1, 2, 3]));
    apply_event(&mut state, "allocation-started", json!({ "node": NODES[0] }));
    assert!(batch.poll_flush(&state, GANG_ATTEMPT));
    assert!(batch.buffered.keys().eq(&NODES[1..]));
}

#[test]
fn first_failures_node_faults_and_reports_for_another_node_are_never_batched() {
    let is_batched = |state: &State, sender: NodeId, exit: Exit| {
        let (state, (proposer, _queue)) = (Arc::new(state.clone()), <Rt as AsyncRuntime>::Mpsc::channel(1));
        let (batcher, _task) = ReportBatcher::new::<Rt>(NODES[0], Arc::new(move || state.clone()), proposer);
        let (GangAttempt { lease, epoch, attempt }, node) = (GANG_ATTEMPT, NODES[1]);
        let envelope = by_node(
            sender,
            Command::ReportExited {
                lease,
                epoch,
                attempt,
                node,
                exit,
            },
        );
        // The task never runs, so a batched report stays pending, while any other returns at once.
        batcher.submit(&envelope).now_or_never().is_none()
    };
    let exits =
        |state: &State| [Exit::Code(0), Exit::Code(1), Exit::Vanished].map(|exit| is_batched(state, NODES[1], exit));
    let mut state = starting_gang();
    // Whether a success, a failure and a vanished process are batched, in that order.
    assert_eq!(exits(&state), [true, false, false]);
    assert!(!is_batched(&state, NODES[2], Exit::Code(0)));
    apply_event(&mut state, "attempt-ended", json!({}));
    assert_eq!(exits(&state), [true, true, false]);
    state.cluster.level = RESILIENCE - 1;
    assert_eq!(exits(&state), [false; 3]);
}
