//! Replays the openb trace and small synthetic traces.

#![allow(clippy::unwrap_used)]

use super::arrival::{orders, repeated};
use super::*;

#[holdfast_test_macros::needs_data]
#[test]
fn openb_allocation_meets_the_documented_figures() {
    let directory = holdfast_base::testing::data_path("openb");
    let mut inventory = Inventory::read(&directory.join("openb_node_list_gpu_node.csv")).unwrap();
    assert_eq!((inventory.nodes.len(), inventory.milli()), (1_213, 6_212_000));
    for (list, documented_percent, fgd_percent) in [("default", 95.6, 95.23), ("gpuspec33", 92.5, 87.84)] {
        let trace = Trace::read(&directory.join(format!("openb_pod_list_{list}.csv")), &mut inventory).unwrap();
        let order = directory.join(format!("arrival_order/{list}.s42-46.txt"));
        let order = orders(&order, Some(42), trace.requests.len()).unwrap().remove(0);
        let outcome = run(
            &inventory,
            &trace,
            &order.rows,
            PolicyName::Waste,
            MixKnowledge::Online,
            42,
            &mut |_, _| {},
        );
        assert_eq!(outcome.found, [""; 0]);
        assert!(
            outcome.allocated_at_100 >= documented_percent,
            "{list}: {}",
            outcome.allocated_at_100
        );
        assert!(
            outcome.allocated_at_100 >= fgd_percent + 0.2,
            "{list}: {}",
            outcome.allocated_at_100
        );
        assert!(outcome.allocated_at_130 >= outcome.allocated_at_100);
    }
}

#[test]
fn every_policy_passes_the_checker() {
    let directory = tempfile::tempdir().unwrap();
    let (nodes, pods) = (directory.path().join("n.csv"), directory.path().join("p.csv"));
    let mut text = "sn,cpu_milli,memory_mib,gpu,model\n".to_owned();
    for node in 0..12 {
        let model = ["A", "B", "C"][node % 3];
        text += &format!(
            "n{node:02},{},262144,{},{model}\n",
            32_000 * (1 + node % 3),
            [2, 4, 8, 0][node % 4]
        );
    }
    std::fs::write(&nodes, text).unwrap();
    let mut text = "name,cpu_milli,memory_mib,num_gpu,gpu_milli,gpu_spec\n".to_owned();
    for pod in 0..60 {
        let (gpus, milli) = [(1, 1000), (1, 460), (0, 0), (2, 1000), (1, 190), (4, 1000)][pod % 6];
        let spec = ["", "", "A", "B|C"][pod % 4];
        text += &format!(
            "p{pod},{},{},{gpus},{milli},{spec}\n",
            1_000 * (1 + pod % 7),
            4_096 * (pod % 5)
        );
    }
    std::fs::write(&pods, text).unwrap();
    let mut inventory = Inventory::read(&nodes).unwrap();
    let trace = Trace::read(&pods, &mut inventory).unwrap();
    let order = repeated(&inventory, &trace, Some(5)).rows;
    for policy in [
        PolicyName::Waste,
        PolicyName::BestFit,
        PolicyName::Fgd,
        PolicyName::Dot,
        PolicyName::Random,
    ] {
        for mix in [MixKnowledge::Online, MixKnowledge::Known] {
            let outcome = run(&inventory, &trace, &order, policy, mix, 5, &mut |_, _| {});
            assert_eq!(outcome.found, [""; 0], "{policy:?}");
            assert!(
                outcome.allocated_at_130 > 60.0 && outcome.unplaced > 0,
                "{policy:?}: {outcome:?}"
            );
        }
    }
}

#[test]
fn oversized_request_counts_as_unplaced() {
    let directory = tempfile::tempdir().unwrap();
    let nodes = directory.path().join("n.csv");
    std::fs::write(&nodes, "sn,cpu_milli,memory_mib,gpu,model\nn1,9000,9000,2,A\n").unwrap();
    let inventory = Inventory::read(&nodes).unwrap();
    let one = |devices| holdfast_scheduler::pack::Request::of(devices, 1000, 1, 1);
    let trace = Trace {
        requests: vec![one(1), one(200), one(1)],
        ..Trace::default()
    };
    let online = MixKnowledge::Online;
    let outcome = run(
        &inventory,
        &trace,
        &[0, 1, 2],
        PolicyName::Waste,
        online,
        0,
        &mut |_, _| {},
    );
    assert_eq!((outcome.decisions, outcome.unplaced, outcome.violations), (2, 1, 0));
    assert_eq!((outcome.allocated_at_100, outcome.allocated_at_130), (50.0, 50.0));
}

#[test]
fn request_for_an_absent_model_is_rejected() {
    let mut inventory = Inventory::default();
    inventory.models.push("A".to_owned());
    let request = holdfast_scheduler::pack::Request {
        models: holdfast_scheduler::pack::Models(2),
        ..holdfast_scheduler::pack::Request::of(1, 1000, 1, 1)
    };
    let trace = Trace {
        requests: vec![request],
        ..Trace::default()
    };
    let online = MixKnowledge::Online;
    let outcome = run(&inventory, &trace, &[0], PolicyName::Waste, online, 0, &mut |_, _| {});
    assert_eq!((outcome.violations, outcome.allocated_at_130), (0, 0.0));
}
