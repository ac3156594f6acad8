//! Preemption, placement constraints, plans and prices through the CLI.

use std::time::Duration;

use holdfast_api::testing::inventory;
use holdfast_proto::device::Device;
use holdfast_proto::id::{DeviceId, Incarnation};
use holdfast_proto::lease::EndReason;
use holdfast_storage::machine::LEVEL_MAX;

use super::*;

/// Starts a cluster at the latest cluster version and returns its operator.
async fn operator_of_today() -> (Arc<World>, Person) {
    let (world, person) = operator().await;
    for level in 2..=LEVEL_MAX {
        world.apply_as_node(Command::RaiseMachineLevel { level });
    }
    (world, person)
}

/// Creates a detached lease, starts it and returns its ID.
async fn leased(world: &World, person: &Person, line: &str) -> String {
    let accepted = person
        .run(&format!("--json lease {line} --yes --detach -- sleep 9"))
        .await;
    let lease = accepted.json()["lease"].as_str().unwrap().to_owned();
    world.run(lease.parse().unwrap());
    lease
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_operator_enables_preemption_and_limits_a_tenants_priority() {
    let (_world, person) = operator().await;
    let early = person.run("--json cluster preemption 10m").await;
    assert_eq!(early.json()["error"]["code"], "level-too-low", "{early:?}");

    let (world, person) = operator_of_today().await;
    leased(&world, &person, "8xh100 --for 2h --priority 10").await;
    world.jump(Duration::from_secs(660));
    person.run("note tests later").await;
    let plan = "plan 2xh100 --priority 20";
    assert!(!person.run(plan).await.out.contains("would preempt once first"));
    let short = person.run("cluster preemption 1s").await;
    assert_eq!(short.code, code::REFUSED);
    assert!(short.err.contains("it must be 30s to 168h"), "{short:?}");
    let said = "by priority, after a minimum run time of 10m";
    for line in ["cluster preemption 10m", "cluster status"] {
        let told = person.run(line).await;
        assert!(told.code == code::DONE && told.out.contains(said), "{line}: {told:?}");
    }
    let told = person.run(plan).await;
    assert!(
        told.out.contains("would preempt once first in the queue: 1 "),
        "{told:?}"
    );
    assert!(
        !person
            .run("plan 2xh100 --priority 10")
            .await
            .out
            .contains("would preempt once first")
    );

    let done = person.run("tenant limit default --priority 100").await;
    assert_eq!(done.code, code::DONE, "{done:?}");
    let refused = person.run("lease 1xh100 --for 1h --priority 101 --yes -- true").await;
    assert!(
        refused
            .err
            .contains("priority for tenant default is 101; it must be 0 to 100"),
        "{refused:?}"
    );
    assert!(person.run("tenant list").await.out.contains("max priority 100"));
    assert_eq!(person.run("cluster preemption off").await.code, code::DONE);
    assert!(person.run("cluster status").await.out.contains("spot leases only"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leases_select_nodes_by_label() {
    let (world, person) = operator_of_today().await;
    world.apply_as_node(Command::ReportLabels {
        node: world.node,
        incarnation: Incarnation(1),
        labels: vec!["cooling=liquid".parse().unwrap()],
    });
    assert!(person.run("nodes").await.out.contains("cooling=liquid"));
    let fits = person.run("plan 2xh100 --label cooling=liquid").await;
    assert!(fits.out.contains("would be placed now on"), "{fits:?}");
    for line in ["plan 1xh100", "lease 1xh100 --for 1h --yes"] {
        let tail = if line.starts_with("lease") { " -- true" } else { "" };
        let refused = person.run(&format!("{line} --label cooling=air{tail}")).await;
        assert_eq!(refused.code, code::REFUSED, "{refused:?}");
        let would_fit = "8 would fit without \"only on nodes with cooling=air\" (1 node has cooling=liquid)";
        assert!(refused.err.contains(would_fit), "{refused:?}");
    }
    let both = "lease 1xh100 --for 1h --label cooling=air --label cooling=liquid --yes -- true";
    let refused = person.run(both).await;
    assert!(
        refused
            .err
            .contains("label cooling is air and liquid; it must be one value"),
        "{refused:?}"
    );
    let both = person.run("serve --label cooling=air --label cooling=liquid").await;
    assert_eq!(both.code, code::USAGE, "{both:?}");
    assert!(
        both.err.contains("conflicting labels cooling=air and cooling=liquid"),
        "{both:?}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_missed_start_deadline_is_reported_and_costs_nothing() {
    let (world, person) = operator_of_today().await;
    let past = "lease 1xh100 --for 1h --start-by 2020-01-01T10:00:00Z --yes -- true";
    let refused = person.run(past).await;
    assert!(
        refused
            .err
            .contains("the start deadline is 2020-01-01T10:00:00Z; it must be after"),
        "{refused:?}"
    );
    let order = "--json lease 1xh100 --for 1h --start-by 10m --yes --detach -- true";
    let lease = person.run(order).await.json()["lease"].as_str().unwrap().to_owned();
    assert!(person.run(&format!("show {lease}")).await.out.contains("starts by"));
    world.jump(Duration::from_secs(600));
    let id = lease.parse().unwrap();
    let renewal = world.state().leases.get(&id).unwrap().renewal;
    world.apply_as_node(Command::EndLease {
        lease: id,
        reason: EndReason::NotStarted,
        renewal,
    });
    let told = person.run(&format!("why {lease}")).await;
    for said in ["cancelled unless started by", "ended: start deadline missed"] {
        assert!(told.out.contains(said), "{told:?}");
    }
    let shown = person.run(&format!("--json show {lease}")).await.json();
    assert_eq!(
        (&shown["end_reason"], &shown["charged_micros"]),
        (&"not-started".into(), &0.into())
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_reservation_accepts_the_placement_flags_of_a_lease() {
    let (_world, person) = operator_of_today().await;
    let never = "reserve 2xh100 --for 4h --yes --label cooling=liquid";
    let refused = person.run(never).await;
    assert!(refused.err.contains(": 0 available"), "{refused:?}");
    let made = person.run("reserve 2xh100 --for 4h --yes --gpu-memory 60GB").await;
    assert_eq!(made.code, code::DONE, "{made:?}");
    let listed = person.run("--json reservations").await.json();
    let conditions = &listed["reservations"][0]["conditions"];
    assert_eq!(conditions[0], "only devices with 57220 MiB");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_price_change_applies_only_to_later_leases() {
    let (_world, person) = operator().await;
    let order = "--json lease 1xh100 --for 1h --yes --detach -- true";
    let before = person.run(order).await.json()["lease"].as_str().unwrap().to_owned();
    let set = person.run("price set h100 7.25").await;
    assert_eq!(
        (set.code, set.out.trim()),
        (code::DONE, "h100 now costs 7.25 USD per hour")
    );
    assert!(person.run("price list").await.out.contains("7.25 USD"));
    let after = person.run(order).await.json()["lease"].as_str().unwrap().to_owned();
    for (lease, tariff) in [(before, 1), (after, 2)] {
        let bill = person.run(&format!("--json bill {lease}")).await.json();
        assert_eq!(bill["tariff"], tariff, "{lease}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn fp64_excludes_slower_models() {
    let (_world, person) = operator_of_today().await;
    let slow = person.run("plan 1x(l4|rtx4090) --fp64 9.7").await;
    assert_eq!(slow.code, code::USAGE, "{slow:?}");
    assert!(slow.err.contains("the fastest, rtx4090, reaches 1.2"), "{slow:?}");
    let fits = person.run("plan 1xany --fp64 30 --work training").await;
    assert!(fits.out.contains("1xh100"), "{fits:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn plan_and_lease_reject_infeasible_requests_identically() {
    let (world, person) = operator_of_today().await;
    let mut inventory = inventory();
    inventory.devices.push(Device {
        id: DeviceId([99; 16]),
        model: "a100".parse().unwrap(),
        compute_capability: 80,
        ..inventory.devices[0].clone()
    });
    world.apply_as_node(Command::ReportInventory {
        node: world.node,
        incarnation: Incarnation(1),
        inventory,
    });
    for (never, why) in [
        (
            "1xany --label cooling=liquid --label cooling=air",
            "label cooling is air and liquid; it must be one value",
        ),
        ("1xany --kind-of-device fpga", "the cluster has no fpga"),
        ("900xh100", "can ever fit"),
        (
            "1xa100 --zone nowhere --compute-capability 9.0",
            "no node satisfies \"model a100\" and \"only devices with compute capability 9.0\"",
        ),
    ] {
        let planned = person.run(&format!("plan {never}")).await;
        let leased = person
            .run(&format!("lease {never} --for 1h --yes --detach -- true"))
            .await;
        assert!(planned.err.contains(why), "{planned:?}");
        assert_eq!((planned.code, planned.err), (leased.code, leased.err));
    }
    let past = person
        .run("reserve 1xh100 --from 2020-01-15T18:00:00Z --for 1h --yes")
        .await;
    assert!(past.err.contains("begin"), "{past:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn plan_and_lease_report_the_same_cluster_version_error() {
    let (_world, person) = operator().await;
    let planned = person.run("plan 1xh100:40%").await;
    let leased = person.run("lease 1xh100:40% --for 1h --yes --detach -- true").await;
    assert!(planned.err.contains("requires cluster version"), "{planned:?}");
    assert_eq!((planned.code, planned.err), (leased.code, leased.err));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_quote_warns_about_absent_models() {
    let (_world, mut person) = operator_of_today().await;
    person.is_terminal = true;
    person.types = "y\n".to_owned();
    let ended = person.run("lease 1x(h100|a100) --for 2h --detach -- true").await;
    assert_eq!(ended.code, code::DONE, "{ended:?}");
    for said in ["1xh100: 2.50 USD per hour", "This cluster has no a100."] {
        assert!(ended.err.contains(said), "{said}: {ended:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn io_errors_name_the_file() {
    let (_world, person) = operator().await;
    let folder = tempfile::tempdir().unwrap();
    let (nodes, pods) = (folder.path().join("nodes.csv"), folder.path().join("pods.csv"));
    std::fs::write(&nodes, "sn,cpu_milli,memory_mib,gpu,model\nn1,32000,65536,2,A\n").unwrap();
    let asked = "name,cpu_milli,memory_mib,num_gpu,gpu_milli,gpu_spec\na,4000,1024,1,1000,\n";
    std::fs::write(&pods, asked).unwrap();
    let (nodes, pods, gone) = (nodes.display(), pods.display(), folder.path().join("gone/file"));
    let gone = gone.display();
    for line in [
        format!("replay --nodes {nodes} --pods {pods} --svg {gone}"),
        format!("replay --nodes {gone} --pods {pods}"),
        format!("cluster backup {gone}"),
        format!("cluster backup-verify {gone}"),
    ] {
        let ended = person.run(&line).await;
        assert!(
            ended.code != code::DONE && ended.err.contains(&gone.to_string()),
            "{line}: {ended:?}"
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stale_and_at_apply_only_to_reads() {
    let (_world, person) = operator().await;
    let read = person.run("plan 1xh100 --stale").await;
    assert_eq!(read.code, code::DONE, "{read:?}");
    for line in [
        "note tests later --at 1",
        "lease 1xh100 --for 1h --yes --detach --stale -- true",
    ] {
        let refused = person.run(line).await;
        assert!(
            refused.code == code::USAGE && refused.err.contains("apply only to commands that read"),
            "{line}: {refused:?}"
        );
    }
    assert!(!person.run("leases").await.out.contains("lease-"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_of_another_cluster_is_reported_as_a_ca_mismatch() {
    let (_world, person) = operator().await;
    let (other, _) = operator().await;
    let ended = person.run(&format!("leases --address {}", other.address)).await;
    assert!(
        ended.code == code::CONFIG && ended.err.contains("does not match the configured cluster CA"),
        "{ended:?}"
    );
}
