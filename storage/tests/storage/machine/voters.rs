//! Preconditions and effects of draining or removing a node.

use holdfast_proto::id::NodeId;
use holdfast_storage::machine::LEVEL_MAX;

use super::billing::Desk;

fn cluster() -> Desk {
    Desk::new(0, "4xh100", "h100:36", LEVEL_MAX)
}

#[test]
fn the_only_voter_waits_for_an_unreachable_successor() {
    for silence in ["quiet-node node=n2 span=120", "mark-node-unreachable node=n2"] {
        let (mut desk, voter) = (cluster(), NodeId(1));
        for line in ["remove-node node=n3", silence, "drain-node node=n1 for=600"] {
            desk.say(line);
        }
        assert!(desk.state().awaits_handover(voter, voter), "{silence}");
        assert!(!desk.state().must_yield_vote(voter));
        desk.say("drain-node node=n2 for=600");
        assert!(!desk.state().awaits_handover(voter, voter));
    }
}

#[test]
fn a_removed_node_is_known_to_have_taken_backups() {
    let mut desk = cluster();
    desk.say("report-labels node=n2 fields={'host':{'takes_backups':true,'disk_full':true}}");
    desk.say("remove-node node=n2");
    let host = desk.state().host_of(NodeId(2)).unwrap();
    assert!(host.takes_backups && !host.disk_full);
}
