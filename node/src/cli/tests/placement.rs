//! Preemption, placement constraints, plans and prices through the CLI.

use std::time::Duration;

use holdfast_api::testing::inventory;
use holdfast_proto::device::Device;
use holdfast_proto::id::{DeviceId, Incarnation};
use holdfast_proto::lease::EndReason;
use holdfast_storage::machine::LEVEL_MAX;

use super::*;

/// Starts a cluster at the latest cluster version and returns its operator.
async fn operator_at_latest_version() -> (Arc<World>, CliUser) {
    let (world, user) = operator().await;
    for level in 2..=LEVEL_MAX {
        world.apply_as_node(Command::RaiseMachineLevel { level });
    }
    (world, user)
}

/// Creates a detached lease, starts it and returns its ID.
async fn start_lease(world: &World, user: &CliUser, line: &str) -> String {
    let accepted = user
        .run(&format!("--json lease {line} --yes --detach -- sleep 9"))
        .await;
    let lease = accepted.json()["lease"].as_str().unwrap().to_owned();
    world.run(lease.parse().unwrap());
    lease
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_operator_enables_preemption_and_limits_a_tenants_priority() {
    let (_world, user) = operator().await;
    let early = user.run("--json cluster preemption 10m").await;
    assert_eq!(early.json()["error"]["code"], "level-too-low", "{early:?}");

    let (world, user) = operator_at_latest_version().await;
    start_lease(&world, &user, "8xh100 --for 2h --priority 10").await;
    world.jump(Duration::from_secs(660));
    user.run("note tests later").await;
    let plan = "plan 2xh100 --priority 20";
    assert!(!user.run(plan).await.out.contains("would preempt once first"));
    let short = user.run("cluster preemption 1s").await;
    assert_eq!(short.code, code::REJECTED);
    assert!(short.err.contains("it must be 30s to 168h"), "{short:?}");
    let expected = "by priority, after a minimum run time of 10m";
    for line in ["cluster preemption 10m", "cluster status"] {
        let output = user.run(line).await;
        assert!(
            output.code == code::DONE && output.out.contains(expected),
            "{line}: {output:?}"
        );
    }
    let output = user.run(plan).await;
    assert!(
        output.out.contains("would preempt once first in the queue: 1 "),
        "{output:?}"
    );
    assert!(
        !user
            .run("plan 2xh100 --priority 10")
            .await
            .out
            .contains("would preempt once first")
    );

    let done = user.run("tenant limit default --priority 100").await;
    assert_eq!(done.code, code::DONE, "{done:?}");
    let rejected = user.run("lease 1xh100 --for 1h --priority 101 --yes -- true").await;
    assert!(
        rejected
            .err
            .contains("priority for tenant default is 101; it must be 0 to 100"),
        "{rejected:?}"
    );
    assert!(user.run("tenant list").await.out.contains("max priority 100"));
    assert_eq!(user.run("cluster preemption off").await.code, code::DONE);
    assert!(user.run("cluster status").await.out.contains("spot leases only"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leases_select_nodes_by_label() {
    let (world, user) = operator_at_latest_version().await;
    world.apply_as_node(Command::ReportLabels {
        node: world.node,
        incarnation: Incarnation(1),
        labels: vec!["cooling=liquid".parse().unwrap()],
    });
    assert!(user.run("nodes").await.out.contains("cooling=liquid"));
    let fits = user.run("plan 2xh100 --label cooling=liquid").await;
    assert!(fits.out.contains("would be placed now on"), "{fits:?}");
    for line in ["plan 1xh100", "lease 1xh100 --for 1h --yes"] {
        let tail = if line.starts_with("lease") { " -- true" } else { "" };
        let rejected = user.run(&format!("{line} --label cooling=air{tail}")).await;
        assert_eq!(rejected.code, code::REJECTED, "{rejected:?}");
        let would_fit = "8 would fit without \"only on nodes with cooling=air\" (1 node has cooling=liquid)";
        assert!(rejected.err.contains(would_fit), "{rejected:?}");
    }
    let both = "lease 1xh100 --for 1h --label cooling=air --label cooling=liquid --yes -- true";
    let rejected = user.run(both).await;
    assert!(
        rejected
            .err
            .contains("label cooling is air and liquid; it must be one value"),
        "{rejected:?}"
    );
    let both = user.run("serve --label cooling=air --label cooling=liquid").await;
    assert_eq!(both.code, code::USAGE, "{both:?}");
    assert!(
        both.err.contains("conflicting labels cooling=air and cooling=liquid"),
        "{both:?}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_missed_start_deadline_is_reported_and_costs_nothing() {
    let (world, user) = operator_at_latest_version().await;
    let past = "lease 1xh100 --for 1h --start-by 2020-01-01T10:00:00Z --yes -- true";
    let rejected = user.run(past).await;
    assert!(
        rejected
            .err
            .contains("the start deadline is 2020-01-01T10:00:00Z; it must be after"),
        "{rejected:?}"
    );
    let command = "--json lease 1xh100 --for 1h --start-by 10m --yes --detach -- true";
    let lease = user.run(command).await.json()["lease"].as_str().unwrap().to_owned();
    assert!(user.run(&format!("show {lease}")).await.out.contains("starts by"));
    world.jump(Duration::from_secs(600));
    let id = lease.parse().unwrap();
    let renewal = world.state().leases.get(&id).unwrap().renewal;
    world.apply_as_node(Command::EndLease {
        lease: id,
        reason: EndReason::NotStarted,
        renewal,
    });
    let output = user.run(&format!("why {lease}")).await;
    for expected in ["cancelled unless started by", "ended: start deadline missed"] {
        assert!(output.out.contains(expected), "{output:?}");
    }
    let shown = user.run(&format!("--json show {lease}")).await.json();
    assert_eq!(
        (&shown["end_reason"], &shown["charged_micros"]),
        (&"not-started".into(), &0.into())
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_reservation_accepts_the_placement_flags_of_a_lease() {
    let (_world, user) = operator_at_latest_version().await;
    let infeasible = "reserve 2xh100 --for 4h --yes --label cooling=liquid";
    let rejected = user.run(infeasible).await;
    assert!(rejected.err.contains(": 0 available"), "{rejected:?}");
    let created = user.run("reserve 2xh100 --for 4h --yes --gpu-memory 60GB").await;
    assert_eq!(created.code, code::DONE, "{created:?}");
    let listed = user.run("--json reservations").await.json();
    let conditions = &listed["reservations"][0]["conditions"];
    assert_eq!(conditions[0], "only devices with 57220 MiB");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_price_change_applies_only_to_later_leases() {
    let (_world, user) = operator().await;
    let command = "--json lease 1xh100 --for 1h --yes --detach -- true";
    let before = user.run(command).await.json()["lease"].as_str().unwrap().to_owned();
    let set = user.run("price set h100 7.25").await;
    assert_eq!(
        (set.code, set.out.trim()),
        (code::DONE, "h100 now costs 7.25 USD per hour")
    );
    assert!(user.run("price list").await.out.contains("7.25 USD"));
    let after = user.run(command).await.json()["lease"].as_str().unwrap().to_owned();
    for (lease, tariff) in [(before, 1), (after, 2)] {
        let bill = user.run(&format!("--json bill {lease}")).await.json();
        assert_eq!(bill["tariff"], tariff, "{lease}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn fp64_excludes_slower_models() {
    let (_world, user) = operator_at_latest_version().await;
    let slow = user.run("plan 1x(l4|rtx4090) --fp64 9.7").await;
    assert_eq!(slow.code, code::USAGE, "{slow:?}");
    assert!(slow.err.contains("the fastest, rtx4090, reaches 1.2"), "{slow:?}");
    let fits = user.run("plan 1xany --fp64 30 --work training").await;
    assert!(fits.out.contains("1xh100"), "{fits:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn plan_and_lease_reject_infeasible_requests_identically() {
    let (world, user) = operator_at_latest_version().await;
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
    for (infeasible, why) in [
        (
            "1xany --label cooling=liquid --label cooling=air",
            "label cooling is air and liquid; it must be one value",
        ),
        ("1xany --kind-of-device fpga", "the cluster has no fpga"),
        ("900xh100", "can ever fit"),
        (
            "1xh100 --zone q",
            "there is no zone q; no GPU can ever fit this request; relax",
        ),
        (
            "1xa100 --zone nowhere --compute-capability 9.0",
            "no node satisfies \"model a100\" and \"only devices with compute capability 9.0\"",
        ),
    ] {
        let planned = user.run(&format!("plan {infeasible}")).await;
        let leased = user
            .run(&format!("lease {infeasible} --for 1h --yes --detach -- true"))
            .await;
        assert!(planned.err.contains(why), "{planned:?}");
        assert_eq!((planned.code, planned.err), (leased.code, leased.err));
    }
    let past = user
        .run("reserve 1xh100 --from 2020-01-15T18:00:00Z --for 1h --yes")
        .await;
    assert!(past.err.contains("begin"), "{past:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn plan_and_lease_report_the_same_cluster_version_error() {
    let (_world, user) = operator().await;
    let planned = user.run("plan 1xh100:40%").await;
    let leased = user.run("lease 1xh100:40% --for 1h --yes --detach -- true").await;
    assert!(planned.err.contains("requires cluster version"), "{planned:?}");
    assert_eq!((planned.code, planned.err), (leased.code, leased.err));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_quote_warns_about_absent_models() {
    let (_world, mut user) = operator_at_latest_version().await;
    user.is_terminal = true;
    user.stdin = "y\n".to_owned();
    let output = user.run("lease 1x(h100|a100) --for 2h --detach -- true").await;
    assert_eq!(output.code, code::DONE, "{output:?}");
    for expected in ["1xh100: 2.50 USD per hour", "This cluster has no a100."] {
        assert!(output.err.contains(expected), "{expected}: {output:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn io_errors_name_the_file() {
    let (_world, user) = operator().await;
    let dir = tempfile::tempdir().unwrap();
    let (nodes, pods) = (dir.path().join("nodes.csv"), dir.path().join("pods.csv"));
    std::fs::write(&nodes, "sn,cpu_milli,memory_mib,gpu,model\nn1,32000,65536,2,A\n").unwrap();
    let requests = "name,cpu_milli,memory_mib,num_gpu,gpu_milli,gpu_spec\na,4000,1024,1,1000,\n";
    std::fs::write(&pods, requests).unwrap();
    let (nodes, pods, missing) = (nodes.display(), pods.display(), dir.path().join("gone/file"));
    let missing = missing.display();
    for line in [
        format!("replay --nodes {nodes} --pods {pods} --svg {missing}"),
        format!("replay --nodes {missing} --pods {pods}"),
        format!("cluster backup {missing}"),
        format!("cluster backup-verify {missing}"),
    ] {
        let output = user.run(&line).await;
        assert!(
            output.code != code::DONE && output.err.contains(&missing.to_string()),
            "{line}: {output:?}"
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stale_and_at_apply_only_to_reads() {
    let (_world, user) = operator().await;
    let read = user.run("plan 1xh100 --stale").await;
    assert_eq!(read.code, code::DONE, "{read:?}");
    for line in [
        "note tests later --at 1",
        "lease 1xh100 --for 1h --yes --detach --stale -- true",
    ] {
        let rejected = user.run(line).await;
        assert!(
            rejected.code == code::USAGE && rejected.err.contains("apply only to commands that read"),
            "{line}: {rejected:?}"
        );
    }
    assert!(!user.run("leases").await.out.contains("lease-"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_of_another_cluster_is_reported_as_a_ca_mismatch() {
    let (_world, user) = operator().await;
    let (other, _) = operator().await;
    let output = user.run(&format!("leases --address {}", other.address)).await;
    assert!(
        output.code == code::CONFIG && output.err.contains("does not match the configured cluster CA"),
        "{output:?}"
    );
}
