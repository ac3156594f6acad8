//! Table-driven planner tests: nodes, a request and the expected placement or reason.

use std::collections::BTreeMap;

use holdfast_proto::condition::{Only, Prefer, Weight};
use holdfast_proto::device::{DeviceKind, ModelName, Traits};
use holdfast_proto::id::{DeviceId, LeaseId, NodeId};
use holdfast_proto::label::Label;
use holdfast_proto::lease::{ResourceRequest, Spread};
use holdfast_scheduler::cluster_view::{Availability, ClusterView, DeviceView, Hold, NodeView, Resources};
use holdfast_scheduler::plan::{BaseDemand, plan};

const LEASE: LeaseId = LeaseId { cell: 0, index: 1 };
const OTHER_LEASE: LeaseId = LeaseId { cell: 0, index: 2 };

/// Parses a node. `n1 a 3/8xa100 2/4xh100` is in zone a, with 3 of 8 a100 and 2 of 4 h100 free. Options: `votes`,
/// `cordoned`, `unreachable`, `starting`, `out=N` (free devices out of service), `mine=N` (held by the lease's earlier
/// epoch), `part=N` (thousandths allocated on the first device), `cpu=N` and `mem=N` (free; ample by default),
/// `islands=N` (devices per island), `vram=N` (MiB per device), `label:cooling=liquid`.
fn node(line: &str) -> (NodeId, NodeView) {
    let words: Vec<&str> = line.split_whitespace().collect();
    let id = words[0][1..].parse::<u64>().unwrap();
    let option = |key: &str| {
        let value = words.iter().find_map(|word| word.strip_prefix(key)?.strip_prefix('='));
        value.map(|value| value.parse::<u32>().unwrap())
    };
    let mut devices = Vec::new();
    for word in words.iter().filter(|word| word.contains('/')) {
        let (free, rest) = word.split_once('/').unwrap();
        let (all, model) = rest.split_once('x').unwrap();
        let (free, all): (u32, u32) = (free.parse().unwrap(), all.parse().unwrap());
        let (out, mine) = (option("out").unwrap_or(0), option("mine").unwrap_or(0));
        for index in 0..all {
            let number = devices.len() as u32;
            let hold = match index {
                index if index < out => Hold::Out,
                0 if option("part").is_some() => Hold::Parts([(OTHER_LEASE, option("part").unwrap() as u16)].into()),
                index if index < free => Hold::Free,
                index if index < free + mine => Hold::By(LEASE),
                _ => Hold::By(OTHER_LEASE),
            };
            devices.push(DeviceView {
                id: DeviceId((u128::from(id) << 32 | u128::from(number)).to_be_bytes()),
                model: model.parse().unwrap(),
                traits: Traits {
                    kind: DeviceKind::Gpu,
                    memory_mib: option("vram").unwrap_or(80_000),
                    compute_capability: 80,
                },
                island: (number / option("islands").unwrap_or(1_000)) as u16,
                hold,
            });
        }
    }
    let takes = match () {
        () if words.contains(&"unreachable") => Availability::Unheard,
        () if words.contains(&"cordoned") => Availability::Cordoned,
        () if words.contains(&"starting") => Availability::Untold,
        () => Availability::Work,
    };
    let others = Resources {
        cpu_milli: 100_000,
        memory_mib: 100_000,
    };
    let view = NodeView {
        label: words[0].parse().unwrap(),
        zone: words[1].parse().unwrap(),
        labels: labels(line).into(),
        votes: words.contains(&"votes"),
        takes,
        cpu_milli: 100_000 + option("cpu").unwrap_or(1_000_000),
        memory_mib: 100_000 + option("mem").unwrap_or(1_000_000),
        devices,
        grants: BTreeMap::from([(OTHER_LEASE, others)]),
    };
    (NodeId(id), view)
}

fn labels(line: &str) -> Vec<Label> {
    let words = line.split_whitespace().filter_map(|word| word.strip_prefix("label:"));
    words.map(|label| label.parse().unwrap()).collect()
}

fn parse_view(nodes: &[&str]) -> ClusterView {
    ClusterView::over(nodes.iter().map(|line| node(line)))
}

/// Parses a request such as `4 a100|h100` or, if elastic, `2..8 any`. Options: `one-node`, `same` (model), `zones`
/// (spread), `in=a` (zone), `cpu=N` and `mem=N` (per device), `alike` (equal prices), `failed=n2`, `prefer=a100:3,b:2`
/// (models and zones), `vram=N` (minimum), `together` (one island), `share=N` (thousandths of a
/// device), `label:cooling=liquid`.
fn parse_request(line: &str, view: &ClusterView) -> (ResourceRequest, Vec<ModelName>, Vec<NodeId>) {
    let words: Vec<&str> = line.split_whitespace().collect();
    let (least, most) = words[0].split_once("..").unwrap_or((words[0], words[0]));
    let models: Vec<ModelName> = match words[1] {
        "any" => Vec::new(),
        models => models.split('|').map(|model| model.parse().unwrap()).collect(),
    };
    let option = |key: &str| words.iter().find_map(|word| word.strip_prefix(key)?.strip_prefix('='));
    let request = ResourceRequest {
        devices_min: least.parse().unwrap(),
        devices_max: most.parse().unwrap(),
        models: models.clone(),
        same_model: words.contains(&"same"),
        single_node: words.contains(&"one-node"),
        cpu_milli_per_device: option("cpu").map_or(0, |cpu| cpu.parse().unwrap()),
        memory_mib_per_device: option("mem").map_or(0, |memory| memory.parse().unwrap()),
        zones: option("in").map(|zone| zone.parse().unwrap()).into_iter().collect(),
        spread: if words.contains(&"zones") {
            Spread::Zones
        } else {
            Spread::Pack
        },
    };
    let failed = option("failed")
        .map(|node| NodeId(node[1..].parse().unwrap()))
        .into_iter()
        .collect();
    let models = if models.is_empty() { view.models() } else { models };
    (request, models, failed)
}

/// Returns the placement by rank, such as `n1:2 n3:4`, or the reason for waiting.
fn outcome(nodes: &[&str], request: &str) -> String {
    let view = parse_view(nodes);
    let share = request.split_whitespace().find_map(|word| word.strip_prefix("share="));
    let preferred = request.split_whitespace().find_map(|word| word.strip_prefix("prefer="));
    let words: Vec<&str> = request.split_whitespace().collect();
    let vram = words.iter().find_map(|word| word.strip_prefix("vram="));
    let only = Only {
        memory_mib_min: vram.map_or(0, |vram| vram.parse().unwrap()),
        same_island: words.contains(&"together"),
        ..Only::default()
    };
    let labels = labels(request);
    let only = (only != Only::default()).then_some(only);
    let (request, models, failed_on) = parse_request(request, &view);
    let devices_max = request.devices_max;
    let milli = share.map_or(1000, |share| share.parse().unwrap());
    let alike = if words.contains(&"alike") { models.len() } else { 1 };
    let prefer = preferred.map(|words| {
        let weight = |word: &str| {
            let (name, weight) = word.split_once(':').unwrap();
            Weight {
                name: name.parse().unwrap(),
                weight: weight.parse().unwrap(),
            }
        };
        let is_zone = |word: &&str| word.len() < 4;
        Prefer {
            models: words.split(',').filter(|word| !is_zone(word)).map(weight).collect(),
            zones: words.split(',').filter(is_zone).map(weight).collect(),
        }
    });
    let demand = BaseDemand {
        lease: LEASE,
        request: &request,
        models,
        alike,
        devices_max,
        milli,
        failed_on: &failed_on,
        prefer: prefer.as_ref(),
        only: only.as_ref(),
        labels: &labels,
    };
    match plan(&view, &demand) {
        Ok(allocations) => {
            for allocation in &allocations {
                check_allocation(&view, &request, milli, allocation);
            }
            let member = |allocation: &holdfast_proto::placement::Allocation| {
                format!("n{}:{}", allocation.node.0, allocation.devices.len())
            };
            allocations.iter().map(member).collect::<Vec<_>>().join(" ")
        }
        Err(reason) => reason.to_string(),
    }
}

fn check_allocation(
    view: &ClusterView,
    request: &ResourceRequest,
    milli: u16,
    allocation: &holdfast_proto::placement::Allocation,
) {
    assert!(
        allocation.devices.windows(2).all(|pair| pair[0] < pair[1]),
        "devices must be sorted and distinct"
    );
    let node = &view.nodes[&allocation.node];
    for device in &allocation.devices {
        let device = node.devices.iter().find(|here| here.id == *device).unwrap();
        assert!(device.left(LEASE) >= milli);
    }
    assert_eq!(
        u64::from(allocation.cpu_milli),
        u64::from(request.cpu_milli_per_device) * allocation.devices.len() as u64
    );
    assert!(allocation.cpu_milli <= node.left(LEASE).cpu_milli && allocation.memory_mib <= node.left(LEASE).memory_mib);
}

/// Each row of `table` is a request and its expected `outcome`.
fn check(nodes: &[&str], table: &[(&str, &str)]) {
    for (request, expected) in table {
        assert_eq!(outcome(nodes, request), *expected, "{request} on {nodes:?}");
    }
}

#[test]
fn best_fit_keeps_a_gang_together() {
    check(
        &["n1 a 8/8xa100", "n2 a 3/8xa100", "n3 b 5/8xa100"],
        &[
            ("1 a100", "n2:1"),
            ("3 any", "n2:3"),
            ("4 a100", "n3:4"),
            ("8 a100", "n1:8"),
            ("10 a100", "n1:8 n2:2"),
            ("16 a100", "n1:8 n2:3 n3:5"),
            ("8 a100 zones", "n1:4 n3:4"),
            ("4 a100 in=b", "n3:4"),
            ("2..64 a100", "n1:8 n2:3 n3:5"),
            ("17 a100", "busy: 16 of 24 GPUs free, 17 requested"),
            ("6 a100 in=b", "busy: 5 of 8 GPUs free, 6 requested"),
        ],
    );
}

/// Spreading takes precedence over the cheapest model, which may exist in only one zone.
#[test]
fn spread_gang_spans_as_many_zones_as_possible() {
    check(
        &["n1 a 4/4xh100", "n2 b 4/4xa100", "n3 c 8/8xa100", "n4 c 8/8xt4 votes"],
        &[
            ("3 t4|a100|h100 zones", "n1:1 n2:1 n3:1"),
            ("2 t4|a100|h100 zones", "n2:1 n3:1"),
            ("3 t4|a100|h100", "n4:3"),
            ("4 a100|h100 zones same", "n2:2 n3:2"),
            ("3 t4 zones", "n4:3"),
            ("4 h100|a100 zones in=b", "n2:4"),
        ],
    );
}

#[test]
fn models_are_mixed_unless_one_model_is_required() {
    check(
        &["n1 a 1/1xa100 1/1xrtx4090"],
        &[
            ("2 any", "n1:2"),
            ("2 any same", "2 GPUs requested, but at most 1 can ever fit"),
            ("1 any same", "n1:1"),
        ],
    );
    check(
        &["n1 a 1/2xa100 1/2xrtx4090"],
        &[(
            "2 any same",
            "2 GPUs of one model requested; 2 free, at most 1 of one model",
        )],
    );
}

#[test]
fn models_are_tried_in_the_requested_order() {
    let nodes = ["n1 a 4/4xa100", "n2 a 4/4xh100", "n3 a 2/2xh100"];
    check(
        &nodes,
        &[
            ("4 a100|h100", "n1:4"),
            ("4 h100|a100", "n2:4"),
            ("6 h100|a100", "n2:4 n3:2"),
            ("8 h100|a100", "n1:4 n2:4"),
            ("8 h100|a100 same", "8 GPUs requested, but at most 6 can ever fit"),
            ("2 h200|h100", "n3:2"),
            ("2 a100|h100", "n1:2"),
            ("2 a100|h100 alike", "n3:2"),
            ("2 h200", "no node has model h200; available models: a100, h100"),
            (
                "2 h200|b200",
                "no node has model h200, b200; available models: a100, h100",
            ),
        ],
    );
    check(&[], &[("1 any", "no node has model none; available models: none")]);
}

#[test]
fn scattered_devices_are_reported_as_fragmented() {
    let nodes = ["n1 a 1/8xa100", "n2 a 2/8xa100", "n3 a 1/8xa100"];
    check(
        &nodes,
        &[
            (
                "4 a100 one-node",
                "fragmented: 4 free on 3 nodes, at most 2 on any one; 4 GPUs requested on one node",
            ),
            ("2 a100 one-node", "n2:2"),
            ("4 a100", "n2:2 n1:1 n3:1"),
        ],
    );
}

/// A request that fits the cluster's total but not its shape would otherwise wait forever.
#[test]
fn infeasible_request_reports_the_maximum_that_fits() {
    let ten: Vec<String> = (1..=10).map(|id| format!("n{id} a 6/6xa100 cpu=5900")).collect();
    let ten: Vec<&str> = ten.iter().map(String::as_str).collect();
    // The nodes' total CPU counts here, including allocated CPU.
    check(
        &ten,
        &[
            ("61 a100", "61 GPUs requested, but at most 60 can ever fit"),
            ("7 a100 one-node", "7 GPUs requested, but at most 6 can ever fit"),
        ],
    );
    check(
        &["n1 a 8/8xa100 cpu=0", "n2 a 0/8xa100 unreachable cpu=0"],
        &[("16 a100 cpu=20000", "16 GPUs requested, but at most 10 can ever fit")],
    );
}

#[test]
fn huge_requests_do_not_overflow() {
    let nodes = ["n1 a 8/8xa100"];
    for count in [1_u32 << 31, u32::MAX] {
        let expected = format!("{count} GPUs requested, but at most 8 can ever fit");
        assert_eq!(outcome(&nodes, &format!("{count} a100")), expected);
        assert_eq!(outcome(&nodes, &format!("{count} a100 zones")), expected);
    }
    check(
        &nodes,
        &[("2 a100 cpu=4294967295", "2 GPUs requested, but at most 0 can ever fit")],
    );
    check(
        &nodes,
        &[("2 a100 mem=4294967295", "2 GPUs requested, but at most 0 can ever fit")],
    );
    check(&nodes, &[("1..4294967295 a100", "n1:8")]);
}

#[test]
fn cpu_and_memory_are_hard_limits() {
    let nodes = ["n1 a 8/8xa100 cpu=16000 mem=64000", "n2 a 8/8xa100 cpu=4000"];
    check(
        &nodes,
        &[
            ("4 a100 cpu=4000", "n1:4"),
            ("5 a100 cpu=4000", "n1:4 n2:1"),
            (
                "6 a100 cpu=4000",
                "insufficient CPU or memory: enough for 5 of 16 free GPUs, 6 requested",
            ),
            ("8 a100 mem=8000", "n1:8"),
            ("8 a100 mem=9000", "n2:8"),
        ],
    );
}

#[test]
fn unschedulable_nodes_and_failed_devices_are_excluded_and_reported() {
    let nodes = [
        "n1 a 4/4xa100 out=2",
        "n2 a 4/4xa100 cordoned",
        "n3 a 4/4xa100 unreachable",
        "n4 b 4/4xa100 starting",
    ];
    check(
        &nodes,
        &[
            ("2 a100", "n1:2"),
            (
                "4 a100",
                "busy: 2 of 4 schedulable GPUs free, 4 requested; 2 out of service; 12 on unschedulable nodes \
                 (1 unreachable, 1 cordoned, 1 starting)",
            ),
            ("15 a100", "15 GPUs requested, but at most 14 can ever fit"),
        ],
    );
    // With one device out of service and the rest allocated, the free count must not underflow.
    check(
        &["n1 a 1/8xa100 out=1"],
        &[("1 a100", "busy: 0 of 8 GPUs free, 1 requested; 1 out of service")],
    );
}

#[test]
fn voters_get_workloads_last() {
    let nodes = ["n1 a 1/1xa100 votes", "n2 a 8/8xa100", "n3 a 2/2xh100 votes"];
    check(
        &nodes,
        &[
            ("1 a100", "n2:1"),
            ("9 a100", "n2:8 n1:1"),
            ("2..64 a100", "n2:8 n1:1"),
            ("1 h100", "n3:1"),
            ("1 h100|a100", "n3:1"),
        ],
    );
}

#[test]
fn a_node_that_failed_to_launch_the_lease_is_tried_last() {
    let nodes = ["n1 a 2/2xa100", "n2 a 8/8xa100"];
    check(
        &nodes,
        &[
            ("2 a100", "n1:2"),
            ("2 a100 failed=n1", "n2:2"),
            ("10 a100 failed=n1", "n2:8 n1:2"),
            ("2..10 a100 failed=n1", "n2:8"),
        ],
    );
}

#[test]
fn migrating_lease_may_reuse_the_devices_of_its_earlier_epoch() {
    let nodes = ["n1 a 0/4xa100 unreachable", "n2 a 1/4xa100 mine=2"];
    check(
        &nodes,
        &[
            ("3 a100", "n2:3"),
            (
                "4 a100",
                "busy: 3 of 4 schedulable GPUs free, 4 requested; 4 on unschedulable nodes (1 unreachable)",
            ),
        ],
    );
}

#[test]
fn shared_devices_serve_only_fractional_requests() {
    check(
        &["n1 a 8/8xa100", "n2 a 2/2xa100 part=400"],
        &[
            ("1 a100 share=300", "n2:1"),
            ("1 a100 share=600", "n2:1"),
            ("2 a100 one-node", "n1:2"),
            ("10 a100", "busy: 9 of 10 GPUs free, 10 requested"),
        ],
    );
    let full = ["n1 a 1/1xa100 part=400 cpu=1000"];
    check(
        &full,
        &[
            ("1 a100 share=600", "n1:1"),
            ("1 a100 share=601", "busy: 0 of 1 GPUs free, 1 requested"),
            ("1 a100", "busy: 0 of 1 GPUs free, 1 requested"),
            (
                "1 a100 share=100 cpu=1001",
                "insufficient CPU or memory: enough for 0 of 1 free GPUs, 1 requested",
            ),
        ],
    );
}

#[test]
fn fractional_request_prefers_a_partly_used_device() {
    let view = parse_view(&["n1 a 4/4xa100 part=400"]);
    let (request, models, _) = parse_request("1 a100", &view);
    let demand = BaseDemand {
        lease: LEASE,
        request: &request,
        models,
        alike: 1,
        devices_max: 1,
        milli: 600,
        failed_on: &[],
        prefer: None,
        only: None,
        labels: &[],
    };
    let partly_used = view.nodes[&NodeId(1)].devices[0].id;
    assert_eq!(plan(&view, &demand).unwrap()[0].devices, [partly_used]);
}

#[test]
fn devices_of_one_island_stay_together() {
    let view = parse_view(&["n1 a 8/8xa100 islands=4 out=1"]);
    let (request, models, _) = parse_request("4 a100", &view);
    let demand = BaseDemand {
        lease: LEASE,
        request: &request,
        models,
        alike: 1,
        devices_max: 4,
        milli: 1000,
        failed_on: &[],
        prefer: None,
        only: None,
        labels: &[],
    };
    let allocations = plan(&view, &demand).unwrap();
    let node = &view.nodes[&NodeId(1)];
    let island = |id: &DeviceId| node.devices.iter().find(|device| device.id == *id).unwrap().island;
    assert!(
        allocations[0].devices.iter().all(|id| island(id) == 1),
        "the first island has only three"
    );
}

#[test]
fn two_gangs_of_one_batch_never_share_a_device() {
    let mut view = parse_view(&["n1 a 8/8xa100", "n2 a 8/8xa100"]);
    let (request, models, _) = parse_request("12 a100", &view);
    let demand = |lease| BaseDemand {
        lease,
        request: &request,
        models: models.clone(),
        alike: 1,
        devices_max: 12,
        milli: 1000,
        failed_on: &[],
        prefer: None,
        only: None,
        labels: &[],
    };
    let first = plan(&view, &demand(LEASE)).unwrap();
    view.grant(LEASE, 1000, &first);
    let reason = plan(&view, &demand(LeaseId::from_index(3))).unwrap_err();
    assert_eq!(reason.to_string(), "busy: 4 of 16 GPUs free, 12 requested");
}

#[test]
fn preferences_rank_nodes_without_excluding_any() {
    let nodes = ["n1 a 8/8xa100", "n2 b 8/8xa100", "n3 b 8/8xh100", "n4 c 2/8xh100"];
    for (request, placed) in [
        ("2 any", "n1:2"),
        ("2 any prefer=h100:1", "n4:2"),
        ("2 any prefer=a:1 failed=n1", "n2:2"),
        ("4 any prefer=h100:1,a:1 failed=n3", "n1:4"),
        ("4 h100 prefer=b:1 failed=n3", "n3:4"),
        ("4 any prefer=h100:1", "n3:4"),
        ("2 any prefer=b:1", "n2:2"),
        ("2 any prefer=h100:1,b:1", "n3:2"),
        ("2 any prefer=h100:1,a:2", "n1:2"),
        ("2 any prefer=h100:3,a:2", "n4:2"),
        ("8 any one-node prefer=c:9,h100:1", "n3:8"),
        ("2 a100|h100 prefer=h100:1", "n4:2"),
    ] {
        assert_eq!(outcome(&nodes, request), placed, "{request}");
    }
}

#[test]
fn device_memory_and_island_constraints_are_enforced() {
    let nodes = [
        "n1 a 8/8xa100 vram=40000",
        "n2 a 8/8xa100 islands=4 out=1",
        "n3 a 2/8xh100",
    ];
    check(
        &nodes,
        &[
            ("2 any vram=80000", "n2:2"),
            ("3 any vram=80000", "n2:3"),
            ("8 any vram=40000 one-node", "n1:8"),
            (
                "10 any vram=80000",
                "busy: 9 of 16 GPUs free, 10 requested; 1 out of service",
            ),
            ("4 any vram=80000 together one-node", "n2:4"),
            (
                "5 any vram=80000 together one-node",
                "fragmented: 6 free on 2 nodes, at most 4 on any one; 5 GPUs requested on one node",
            ),
            (
                "1 any vram=90000",
                "no GPU of model a100, h100 satisfies the constraints",
            ),
            (
                "1 h200 vram=90000",
                "no node has model h200; available models: a100, h100",
            ),
        ],
    );
}

#[test]
fn lease_runs_only_on_nodes_with_all_required_labels() {
    check(
        &[
            "n1 a 2/2xa100",
            "n2 a 4/4xa100 label:cooling=liquid label:interconnect=nvlink",
            "n3 a 3/8xa100 label:cooling=liquid",
            "n4 a 8/8xa100 label:cooling=air",
        ],
        &[
            ("2 a100", "n1:2"),
            ("2 a100 label:cooling=liquid", "n3:2"),
            ("2 a100 label:cooling=liquid label:interconnect=nvlink", "n2:2"),
            ("6 a100 label:cooling=liquid", "n2:4 n3:2"),
            ("8 a100 label:cooling=liquid", "busy: 7 of 12 GPUs free, 8 requested"),
            (
                "13 a100 label:cooling=liquid",
                "13 GPUs requested, but at most 12 can ever fit",
            ),
            (
                "1 a100 label:cooling=none",
                "1 GPU requested, but at most 0 can ever fit",
            ),
        ],
    );
}
