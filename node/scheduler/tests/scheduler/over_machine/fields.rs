//! Optional lease fields: a fixed node count, default limits and rendezvous ports.

use holdfast_executor::assigned::assignments;
use holdfast_proto::placement::master_port;
use serde_json::json;

use super::*;

impl Cluster {
    pub(super) fn request_extended(&mut self, create: CreateLease, fields: serde_json::Value) -> LeaseId {
        let command = Command::CreateLease(Box::new(create)).with_fields(serde_json::from_value(fields).unwrap());
        self.apply(operator(), command).unwrap();
        LeaseId::from_index(self.index)
    }

    fn allocations(&self, lease: LeaseId) -> Vec<holdfast_proto::placement::Allocation> {
        let placement = self.state().leases.get(&lease).unwrap().placement.as_ref().unwrap();
        placement
            .members
            .iter()
            .map(|member| member.allocation.clone())
            .collect()
    }
}

#[test]
fn a_node_count_splits_gpus_evenly_even_where_one_node_has_them_all() {
    for (spread, devices, nodes) in [
        (Spread::Pack, 4, 2),
        (Spread::Zones, 6, 2),
        (Spread::Pack, 6, 3),
        (Spread::Zones, 4, 4),
    ] {
        let mut cluster = Cluster::at_version(&[(8, "a100"), (3, "a100"), (2, "a100"), (1, "a100")], LEVEL_MAX);
        let mut create = cluster.lease_spec(devices, None);
        create.request.spread = spread;
        let lease = cluster.request_extended(create, json!({"nodes": nodes}));
        cluster.tick(&mut Scheduler::new());
        let sizes: Vec<usize> = cluster
            .allocations(lease)
            .iter()
            .map(|member| member.devices.len())
            .collect();
        assert_eq!(sizes, vec![devices as usize / nodes; nodes]);
    }
}

#[test]
fn a_lease_waits_for_its_node_count_and_reports_why() {
    let mut cluster = Cluster::at_version(&[(4, "a100"), (4, "a100")], LEVEL_MAX);
    let mut scheduler = Scheduler::new();
    let first = cluster.request(3, None);
    cluster.tick(&mut scheduler);
    let lease = cluster.request_extended(cluster.lease_spec(4, None), json!({"nodes": 2}));
    cluster.tick(&mut scheduler);
    assert_eq!(cluster.reason(lease).unwrap(), "1 of 2 nodes have room for 2 GPUs");
    cluster
        .apply(operator(), Command::ReleaseLease { lease: first })
        .unwrap();
    cluster.tick(&mut scheduler);
    cluster.tick(&mut scheduler);
    assert_eq!(cluster.nodes_of(lease).len(), 2);
}

#[test]
fn a_shrunken_cluster_is_short_of_nodes_not_gpus() {
    let mut cluster = Cluster::at_version(&[(4, "a100"), (4, "a100")], LEVEL_MAX);
    let lease = cluster.request_extended(cluster.lease_spec(2, None), json!({"nodes": 2}));
    cluster
        .apply(operator(), Command::RemoveNode { node: NodeId(2) })
        .unwrap();
    cluster.tick(&mut Scheduler::new());
    assert_eq!(
        cluster.reason(lease).unwrap(),
        "2 nodes requested, but the cluster has only 1 with matching GPUs"
    );
}

#[test]
fn only_the_unspecified_limit_grows_to_the_gpus_share_of_the_node() {
    let mut cluster = Cluster::at_version(&[(8, "a100")], LEVEL_MAX);
    let lease = cluster.request_extended(cluster.lease_spec(2, None), json!({"memory_share": true}));
    cluster.tick(&mut Scheduler::new());
    let reserved = &cluster.allocations(lease)[0];
    let node = cluster.state().nodes.get(&reserved.node).unwrap();
    let quarter = node.inventory.as_ref().unwrap().memory_mib / 4;
    assert!(quarter > reserved.memory_mib);
    let (_, assignment) = assignments(cluster.state(), reserved.node, &[])
        .members
        .pop_first()
        .unwrap();
    let limits = &assignment.work.allocation;
    assert_eq!((limits.cpu_milli, limits.memory_mib), (reserved.cpu_milli, quarter));
}

#[test]
fn leases_with_the_same_default_port_get_different_ones_on_one_node() {
    let mut cluster = Cluster::at_version(&[(4, "a100")], LEVEL_MAX);
    let node = NodeId(1);
    let leases = [(); 3].map(|()| {
        // Space the lease IDs 5,000 apart, which gives them the same default port.
        cluster.index += 4_999;
        cluster.request(1, None)
    });
    let default = master_port(leases[0], node, 0);
    assert_eq!(leases.map(|lease| master_port(lease, node, 0)), [default; 3]);
    cluster.tick(&mut Scheduler::new());
    let state = State::decode(&cluster.state().encode()).unwrap();
    assert_eq!(
        leases.map(|lease| state.master_port(lease, node)),
        [default, default + 1, default + 2]
    );
    let (_, assignment) = assignments(&state, node, &[]).members.pop_last().unwrap();
    assert_eq!(
        assignment.work.requested.workload.environment,
        [("MASTER_PORT".to_owned(), (default + 2).to_string())]
    );
}

#[test]
fn an_unpriced_gpu_does_not_block_leases_of_any_model() {
    let mut cluster = Cluster::at_version(&[(2, "a100"), (2, "novel")], LEVEL_MAX);
    let lease = cluster.request(1, None);
    cluster.tick(&mut Scheduler::new());
    assert_eq!(cluster.nodes_of(lease), [1]);
}

#[test]
fn an_rdma_gang_stays_on_one_fabric_and_is_given_its_adapters() {
    let mut cluster = Cluster::at_version(&[(8, "a100"), (3, "a100"), (2, "a100"), (2, "a100")], LEVEL_MAX);
    for (id, fabric) in [(2, "west"), (3, "east"), (4, "east")] {
        let port =
            |device| json!({"device": device, "port": 1, "link_layer": "InfiniBand", "rate_mbps": 1, "gpus": []});
        let host =
            json!({"host": {"fabric": {"name": fabric, "trusted": false, "ports": [port("mlx5_0"), port("mlx5_1")]}}});
        let report = Command::ReportLabels {
            node: NodeId(id),
            incarnation: Incarnation(id),
            labels: Vec::new(),
        };
        cluster
            .apply(
                Principal::Node(NodeId(id)),
                report.with_fields(serde_json::from_value(host).unwrap()),
            )
            .unwrap();
    }
    let [first, second] =
        [(); 2].map(|()| cluster.request_extended(cluster.lease_spec(4, None), json!({"rdma": true})));
    cluster.tick(&mut Scheduler::new());
    assert_eq!(cluster.nodes_of(first), [4, 3]);
    assert!(
        cluster
            .reason(second)
            .unwrap()
            .starts_with("on the largest RDMA fabric, ")
    );
    let assignment = assignments(cluster.state(), NodeId(3), &[])
        .members
        .into_values()
        .next()
        .unwrap();
    assert!(
        assignment
            .work
            .requested
            .workload
            .environment
            .contains(&("NCCL_IB_HCA".into(), "=mlx5_0:1,mlx5_1:1".into()))
    );
}

#[test]
fn an_image_runs_only_on_nodes_that_support_it_and_the_reason_names_the_rest() {
    let mut cluster = Cluster::at_version(&[(2, "a100"), (2, "a100"), (2, "a100")], LEVEL_MAX);
    for (id, architecture) in [(1, "arm64"), (2, "amd64")] {
        let report = Command::ReportLabels {
            node: NodeId(id),
            incarnation: Incarnation(id),
            labels: Vec::new(),
        };
        let host = json!({"host": {"containers": {"architecture": architecture}}});
        let report = report.with_fields(serde_json::from_value(host).unwrap());
        cluster.apply(Principal::Node(NodeId(id)), report).unwrap();
    }
    let image = json!({"job": {"image": {"name": "base", "pinned": "base@sha256:0", "architectures": ["amd64"]}}});
    let [first, second] = [(); 2].map(|()| cluster.request_extended(cluster.lease_spec(2, None), image.clone()));
    let plain = cluster.request(2, None);
    cluster.tick(&mut Scheduler::new());
    assert_eq!(cluster.nodes_of(first), [2]);
    let reason = cluster.reason(second).unwrap();
    assert!(
        reason.ends_with("is arm64, which the image does not support (one more node cannot run it)"),
        "{reason}"
    );
    assert_eq!(cluster.nodes_of(plain).len(), 1);
}
