//! Leases without GPUs. A node has 1,000 cores, of which a GPU node can spare 125.

use holdfast_proto::download::MODELS_VARIABLE;
use holdfast_proto::setting::Setting;
use holdfast_storage::machine::download::source_id;

use super::*;

fn setup(nodes: &[(u32, &str)]) -> (Cluster, Scheduler) {
    (Cluster::at_version(nodes, LEVEL_MAX), Scheduler::new())
}

fn request(cluster: &mut Cluster, devices: u32, cores: u32) -> LeaseId {
    let mut create = cluster.lease_spec(devices, None);
    create.request.cpu_milli_per_device = cores * 1_000;
    cluster.create(create)
}

#[test]
fn cpu_leases_share_a_pool_and_never_delay_a_gpu_lease() {
    let (mut cluster, mut scheduler) = setup(&[(4, "a100")]);
    let [first, waiting, small] = [100, 100, 25].map(|cores| request(&mut cluster, 0, cores));
    let gpu_lease = request(&mut cluster, 4, 250);
    cluster.tick(&mut scheduler);
    let placed = [first, waiting, small, gpu_lease].map(|lease| cluster.nodes_of(lease).len());
    assert_eq!(placed, [1, 0, 1, 1]);
    let explained = explain::lease(cluster.state(), cluster.state().leases.get(&waiting).unwrap());
    assert_eq!(explained.removed, [("have too little CPU or memory to spare", 1)]);

    // The pool is free only once the GPU lease has given the node's CPU back too.
    for (lease, placed) in [(first, 0), (gpu_lease, 1)] {
        cluster.apply(operator(), Command::ReleaseLease { lease }).unwrap();
        cluster.stop(lease);
        cluster.tick(&mut scheduler);
        assert_eq!(cluster.nodes_of(waiting).len(), placed);
    }
}

#[test]
fn cpu_lease_bypasses_the_gpu_queue() {
    let (mut cluster, mut scheduler) = setup(&[(4, "a100")]);
    let leases = [4, 4, 0].map(|devices| request(&mut cluster, devices, 1));
    cluster.tick(&mut scheduler);
    assert_eq!(leases.map(|lease| cluster.nodes_of(lease).len()), [1, 0, 1]);
}

#[test]
fn a_node_without_gpus_is_filled_first_and_its_loss_moves_what_fits_elsewhere() {
    let (mut cluster, mut scheduler) = setup(&[(4, "a100"), (4, "a100"), (0, "a100")]);
    let leases = [999, 1, 1].map(|cores| request(&mut cluster, 0, cores));
    cluster.tick(&mut scheduler);
    assert_eq!(leases.map(|lease| cluster.nodes_of(lease)), [[3], [3], [2]]);
    cluster.lose(NodeId(3));
    cluster.now_ms += 1_000;
    cluster.settle(&mut scheduler);
    assert_eq!(cluster.nodes_of(leases[1]), [2]);
    assert_eq!(
        cluster.state().leases.get(&leases[0]).unwrap().status,
        LeaseStatus::Migrating
    );
}

#[test]
fn cpu_lease_goes_to_the_node_with_its_downloads() {
    let (mut cluster, mut scheduler) = setup(&[(4, "a100"), (0, "a100"), (4, "a100")]);
    let sources = [(source_id(&name("blue"), "org/model"), 1 << 30)];
    let setting = Box::new(Setting::Downloads(NodeId(3), sources.into()));
    cluster
        .apply(Principal::Node(NodeId(3)), Command::Set { setting })
        .unwrap();
    let mut create = cluster.lease_spec(0, None);
    create.workload.environment = vec![(MODELS_VARIABLE.to_owned(), "org/model".to_owned())];
    let lease = cluster.create(create);
    cluster.tick(&mut scheduler);
    assert_eq!(cluster.nodes_of(lease), [3]);
}
