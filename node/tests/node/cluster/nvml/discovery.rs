//! GPU discovery, and which of the discovered GPUs become schedulable.

use serde_json::json;

use super::*;

#[tokio::test]
async fn gpus_are_discovered_with_their_topology_and_limits() {
    let host = Host::start(3, "gpu1 numa 1; gpu2 nvlink0 !3").await;
    let gpu = host.gpu(1, |gpu| gpu["details"].is_object()).await;
    let details = json!({
        "id": uuid(1), "product_name": "NVIDIA H100 80GB HBM3", "pci_bus_id": "00000000:1B:00.0", "index": 1,
        "power_limit_mw": 700_000, "slowdown_c": 89, "shutdown_c": 95,
    });
    assert_eq!(gpu["details"], details);
    assert_eq!(
        json!([gpu["model"], gpu["memory_mib"], gpu["numa"]]),
        json!(["h100", 81_559, 1])
    );
    assert!(
        host.log()
            .contains("3 × NVIDIA H100 80GB HBM3 (h100), driver 580.105.08, CUDA 13.0")
    );
    assert_eq!(host.wait_for_health(2, "healthy", "").await["island"], 1);
    assert_eq!(host.visible("2xh100 --same-island").await, "0,1");
}

#[tokio::test]
async fn cuda_indexes_follow_pci_order_across_reboots() {
    let mut host = Host::start(3, "gpu0 pci 00000001:01:00.0; gpu1 name Tesla T4").await;
    host.wait_for_free(3).await;
    let shape = format!("1xh100 --device {}", uuid(0));
    assert_eq!(host.visible(&shape).await, "2");
    host.restart(&format!("gpu0 uuid {}; gpu2 uuid {}", uuid(2), uuid(0)))
        .await;
    assert_eq!(host.visible(&shape).await, "1");
}

#[tokio::test]
async fn unsupported_fields_are_absent_and_the_gpu_is_still_offered() {
    let host = Host::start(
        2,
        "gpu0 power_mw !3; gpu0 ecc_double !3; gpu1 memory_total_mib !3; gpu1 pci !3; gpu1 events !3",
    )
    .await;
    host.wait_for_free(2).await;
    host.wait_for_samples(0, 2).await;
    assert_eq!(host.metric("POWER_USAGE", 0).await, None);
    assert_eq!(host.metric("ECC_DBE_VOL_TOTAL", 0).await, None);
    assert_eq!(host.metric("FB_FREE", 1).await, None);
    assert_eq!(host.metric("POWER_USAGE", 1).await, Some(68.57));
    host.wait_for_report("GPU 1: Xid events are unavailable").await;
    assert!(!host.log().contains("ERROR"));
}

#[tokio::test]
async fn an_old_driver_is_read_through_its_older_symbols() {
    let foreign = std::process::id();
    let host = Host::built_with(
        &["-DR470"],
        2,
        &format!("gpu memory_reserved_mib 900; gpu1 compute {foreign}:5"),
    )
    .await;
    host.wait_for_health(1, "dirty", &format!("process {foreign}")).await;
    assert_eq!(host.wait_for_health(0, "healthy", "").await["memory_mib"], 81_559);
}

#[tokio::test]
async fn only_live_mig_instances_are_offered() {
    let mig = |number| uuid(number).replace("GPU", "MIG");
    let mut lines = "gpu0 mig 1; gpu1 mig 1; gpu0 utilization !3".to_owned();
    for slot in [0, 2, 5] {
        let uuid = format!("uuid {}", mig(10 + slot));
        for line in [
            &uuid,
            "name NVIDIA H100 80GB HBM3 MIG 1g.10gb",
            "memory_total_mib 9984",
            "memory_reserved_mib 0",
            "memory_used_mib 12",
        ] {
            lines += &format!("; gpu0.{slot} {line}");
        }
    }
    let host = Host::start(3, &lines).await;
    host.wait_for_free(4).await;
    host.wait_for_report("GPU 1: MIG is enabled, but there are no instances")
        .await;
    host.gpu(12, |gpu| gpu["details"]["mig_parent"] == uuid(0)).await;
    assert_eq!(
        host.visible(&format!("1xh100:1g.10gb --device {}", mig(12))).await,
        mig(12)
    );
    assert_eq!(host.visible("1xh100").await, uuid(2));
    // The handle of a deleted instance is still returned.
    host.inject("gpu0.2 memory_total_mib !6");
    host.wait_for_health(12, "missing", "no longer").await;
    host.wait_for_free(3).await;
}

#[tokio::test]
async fn a_gpu_in_use_outside_a_lease_is_offered_once_it_is_clean() {
    let lines = format!(
        "gpu memory_reserved_mib 900; gpu0 compute {}:5; gpu1 memory_used_mib 7000",
        std::process::id()
    );
    let mut host = Host::start(3, &lines).await;
    host.wait_for_health(0, "dirty", "process").await;
    host.wait_for_health(1, "dirty", "7000 MiB").await;
    assert_eq!(host.visible("1xh100").await, "2");
    host.inject("gpu0 compute none");
    host.wait_for_free(2).await;
    host.restart("gpu1 memory_used_mib 3").await;
    host.wait_for_free(3).await;
}

#[tokio::test]
async fn the_next_lease_does_not_start_on_memory_that_the_last_one_left() {
    let host = Host::start(1, "").await;
    host.wait_for_free(1).await;
    let (first, _) = host.occupy("1xh100").await;
    host.inject("gpu0 memory_used_mib 7000");
    let state = host.driver.path().join("gpus.txt");
    let next = lease(
        &host.cluster,
        "1xh100",
        &["grep", "gpu0 memory_used_mib 0", state.to_str().unwrap()],
    )
    .await;
    host.cli(&format!("release {first}")).await;
    host.wait_for_health(0, "dirty", "7000 MiB").await;
    host.inject("gpu0 memory_used_mib 0");
    assert_eq!(status(&host.cluster, &next, "ended").await["exit_code"], 0);
}

#[tokio::test]
async fn a_fractional_workload_is_not_foreign_even_after_a_restart() {
    let mut host = Host::start(1, "").await;
    host.wait_for_free(1).await;
    let (_, pid) = host.occupy("1xh100:40%").await;
    host.restart(&format!("gpu0 compute {pid}:30000; gpu0 memory_used_mib 30000"))
        .await;
    assert_eq!(host.visible("1xh100:40%").await, "0");
    assert!(!host.cli("events --after 0").await.to_string().contains("dirty"));
    host.inject(&format!("gpu0 compute {pid}:30000 {}:5", std::process::id()));
    host.wait_for_health(0, "dirty", &format!("process {}", std::process::id()))
        .await;
    assert_eq!(host.workload(), Some(pid));
}

#[tokio::test]
async fn rack_power_follows_the_limit_that_the_driver_enforces() {
    let mut host = Host::start(3, "gpu power_limit_mw 300000").await;
    host.cluster.kill_daemon(0).await;
    host.cluster
        .restart_with(0, &["--label", "rack=r1", "--label", "rack-watts=900"])
        .await
        .unwrap();
    until(&host.cluster, &["nodes"], |list| {
        list.to_string().contains("rack-watts").then_some(())
    })
    .await;
    host.gpu(2, |gpu| gpu["details"].is_object()).await;
    assert_eq!(host.visible("3xh100").await, "0,1,2");
    host.inject("gpu2 power_limit_mw 400000");
    host.gpu(2, |gpu| gpu["details"]["power_limit_mw"] == 400_000).await;
    let output = run(
        &host.cluster,
        &["lease", "3xh100", "--for", "1m", "--yes", "--detach", "--", "true"],
    )
    .await;
    assert!(text(&output.stderr).contains("power"), "{output:?}");
}
