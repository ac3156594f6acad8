//! Ranks restart where their data is. Nodes 1, 2, 3, 4, ... are in zones a, b, c, a, ...

use holdfast_proto::checkpoint::{CheckpointChange, Chunk, Shard, ShardedCheckpoint};
use holdfast_proto::download::MODELS_VARIABLE;
use holdfast_proto::setting::Setting;
use holdfast_storage::machine::download::source_id;

use super::*;

/// Runs a gang of three, replicates one rank's shard to `holder`, and loses that rank. Returns the nodes before and after.
fn fail_over(nodes: usize, spread: Spread, rank: usize, holder: impl Fn(u64) -> u64) -> (Vec<u64>, Vec<u64>) {
    let (mut cluster, mut scheduler) = (
        Cluster::at_version(&vec![(1, "a100"); nodes], LEVEL_MAX),
        Scheduler::new(),
    );
    let mut create = cluster.lease_spec(3, None);
    create.request.spread = spread;
    let lease = cluster.create(create);
    cluster.tick(&mut scheduler);
    let before = cluster.nodes_of(lease);
    let (lost, digest) = (NodeId(before[rank]), Digest([1; 32]));
    let shard = Shard {
        rank: rank as u32,
        root: Chunk { digest, bytes: 1 },
        bytes: 1,
        holders: vec![lost, NodeId(holder(lost.0))],
    };
    let change = Box::new(CheckpointChange::Commit {
        fence: cluster.state().leases.get(&lease).unwrap().checkpoint_fence().unwrap(),
        incarnation: cluster.state().nodes.get(&lost).unwrap().incarnation.unwrap(),
        since: cluster.index,
        checkpoint: ShardedCheckpoint {
            id: 0,
            step: 1,
            name: "step-1".to_owned(),
            taken: Timestamp(0),
            manifest: digest,
            bytes: 1,
            shards: vec![shard],
            contents: None,
        },
    });
    cluster
        .apply(Principal::Node(lost), Command::ChangeCheckpoints { lease, change })
        .unwrap();
    cluster.lose(lost);
    cluster.settle(&mut scheduler);
    cluster.now_ms += holdfast_proto::failover::WAIT_DEFAULT.0;
    cluster.settle(&mut scheduler);
    (before, cluster.nodes_of(lease))
}

#[test]
fn surviving_ranks_stay_and_the_lost_rank_moves_to_its_checkpoint_replica() {
    for spread in [Spread::Pack, Spread::Zones] {
        for rank in 0..3 {
            // Node `lost + 12` is in the same zone.
            let (mut expected, after) = fail_over(24, spread, rank, |lost| lost + 12);
            expected[rank] += 12;
            assert_eq!(after, expected, "{spread:?}");
        }
    }
}

#[test]
fn a_replica_in_another_zone_does_not_change_a_gangs_zones() {
    for spread in [Spread::Pack, Spread::Zones] {
        let (before, after) = fail_over(24, spread, 0, |lost| lost + 13);
        assert_ne!(after[0], before[0]);
        assert_eq!((after[0] % 3, &after[1..]), (before[0] % 3, &before[1..]), "{spread:?}");
    }
}

#[test]
fn a_packed_gang_leaves_a_zone_without_a_spare_node() {
    let (before, after) = fail_over(9, Spread::Pack, 0, |_| 9);
    assert_eq!((before, after), (vec![2, 5, 8], vec![9, 3, 6]));
}

#[test]
fn a_lease_prefers_the_node_with_its_downloads_but_does_not_wait_for_it() {
    let (mut cluster, mut scheduler) = (Cluster::at_version(&[(1, "a100"); 6], LEVEL_MAX), Scheduler::new());
    for (node, tenant) in [(NodeId(4), "red"), (NodeId(5), "blue")] {
        let setting = Box::new(Setting::Downloads(
            node,
            [(source_id(&name(tenant), "org/model"), 1 << 30)].into(),
        ));
        cluster.apply(Principal::Node(node), Command::Set { setting }).unwrap();
    }
    for expected in [5, 2] {
        let mut create = cluster.lease_spec(1, None);
        create
            .workload
            .environment
            .push((MODELS_VARIABLE.to_owned(), "org/model".to_owned()));
        let lease = cluster.create(create);
        cluster.tick(&mut scheduler);
        assert_eq!(cluster.nodes_of(lease), [expected]);
    }
}
