//! Preconditions and effects of draining or removing a node.

use holdfast_proto::id::NodeId;
use holdfast_storage::machine::LEVEL_MAX;

use super::billing::TestCluster;

fn cluster() -> TestCluster {
    TestCluster::new(0, "4xh100", "h100:36", LEVEL_MAX)
}

#[test]
fn the_only_voter_waits_for_an_unreachable_successor() {
    for take_offline in ["quiet-node node=n2 span=120", "mark-node-unreachable node=n2"] {
        let (mut sim, voter) = (cluster(), NodeId(1));
        for line in ["remove-node node=n3", take_offline, "drain-node node=n1 for=600"] {
            sim.apply(line);
        }
        assert!(sim.state().awaits_handover(voter, voter), "{take_offline}");
        assert!(!sim.state().must_yield_vote(voter));
        sim.apply("drain-node node=n2 for=600");
        assert!(!sim.state().awaits_handover(voter, voter));
    }
}

#[test]
fn a_removed_node_is_known_to_have_taken_backups() {
    let mut sim = cluster();
    sim.apply("report-labels node=n2 fields={'host':{'takes_backups':true,'disk_full':true}}");
    sim.apply("remove-node node=n2");
    let host = sim.state().host_of(NodeId(2)).unwrap();
    assert!(host.takes_backups && !host.disk_full);
}
