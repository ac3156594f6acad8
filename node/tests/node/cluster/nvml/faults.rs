//! Faults of the driver and of single GPUs, and the health state (`grade`) that each causes.
//!
//! `!N` injects NVML error N: 3 is not supported, 15 GPU lost, 18 driver version mismatch and 999 unknown.

use super::*;

#[tokio::test]
async fn a_lost_gpu_leaves_the_others_in_service() {
    let mut host = Host::start(8, "").await;
    host.wait_for_free(8).await;
    host.inject("gpu3 fault !15");
    host.wait_for_health(3, "missing", "").await;
    host.wait_for_samples(4, 1).await;
    let others = [0, 1, 2, 4, 5, 6, 7].map(uuid).join(",");
    assert_eq!(host.visible("7xh100").await, others);
    host.restart("").await;
    host.wait_for_report("GPU 3: fallen off the bus").await;
    assert_eq!(host.visible("7xh100").await, others);
}

#[tokio::test]
async fn losing_the_only_gpu_stops_its_workload() {
    let host = Host::start(1, "").await;
    host.wait_for_free(1).await;
    host.occupy("1xh100").await;
    host.inject("gpu0 fault !15");
    host.wait_for_health(0, "missing", "").await;
    eventually("the workload to stop", async || host.workload().is_none()).await;
}

#[tokio::test]
async fn a_lease_moves_off_a_gpu_that_vanishes_or_has_an_uncorrectable_error() {
    let host = Host::start(3, "gpu0 memory_used_mib 9000; gpu1 memory_used_mib 9000").await;
    host.wait_for_free(1).await;
    let (lease, _) = host.occupy("1xh100").await;
    for (fault, from, grade) in [
        ("driver count 2", 2, "missing"),
        ("gpu1 ecc_double 1", 1, "quarantined"),
    ] {
        host.inject(&format!("{fault}; gpu{} memory_used_mib 0", from - 1));
        host.gpu(from - 1, |gpu| gpu["lease"] == lease).await;
        let events = host.cli(&format!("events --after 0 --lease {lease}")).await.to_string();
        assert!(events.contains(&format!("{} is {grade}", uuid(from))), "{events}");
    }
}

#[tokio::test]
async fn xid_health_states_survive_a_restart_until_an_operator_clears_them() {
    let mut host = Host::start(6, "").await;
    host.wait_for_free(6).await;
    // Xid 145 is harmless while the driver asks for no recovery.
    for xid in [13, 31, 43, 63, 94, 145] {
        host.inject(&format!("gpu0 xid {xid}"));
    }
    eventually("Xids", async || host.metric("XID_ERRORS", 0).await == Some(145.0)).await;
    for (gpu, xid, grade) in [
        (1, 48, "quarantined"),
        (2, 64, "quarantined"),
        (3, 95, "quarantined"),
        (4, 74, "suspect"),
        (5, 79, "quarantined"),
    ] {
        host.inject(&format!("gpu{gpu} xid {xid}"));
        assert_eq!(host.wait_for_health(gpu, grade, "").await["xid"], xid);
    }
    host.restart("").await;
    host.wait_for_samples(0, 2).await;
    host.wait_for_free(1).await;
    let metrics = host.cluster.metrics(&host.cluster.nodes()[0].address).await;
    assert!(metrics.contains("grade=\"suspect\"} 1"), "the new daemon forgot Xid 74");
    for gpu in 1..6 {
        host.cli(&format!("node clear-gpu {}", uuid(gpu))).await;
    }
    host.wait_for_samples(0, 2).await;
    host.wait_for_free(6).await;
}

#[tokio::test]
async fn recovery_actions_row_remapping_and_the_drivers_temperature_limit_set_the_health_state() {
    let host = Host::start(6, "gpu5 slowdown_c 60").await;
    host.wait_for_free(6).await;
    host.inject("gpu5 temperature_c 61; gpu3 remap_failed 1; gpu4 remap_pending 1");
    host.inject("gpu0 recovery_action 1; gpu0 xid 149; gpu1 recovery_action 2; gpu1 xid 154; gpu2 recovery_action 4");
    host.wait_for_health(0, "quarantined", "GPU reset required").await;
    host.wait_for_health(1, "quarantined", "node reboot required").await;
    host.wait_for_health(2, "suspect", "drain and GPU reset").await;
    host.wait_for_health(3, "quarantined", "replace").await;
    host.wait_for_health(4, "suspect", "reset").await;
    host.wait_for_health(5, "suspect", "60 °C").await;
}

#[tokio::test]
async fn a_lease_waits_for_the_fabric_manager_and_the_links_that_it_trains() {
    let host = Host::start(2, "gpu fabric_state 2; gpu nvlink0_state 0").await;
    host.gpu(1, |_| true).await;
    let state = host.driver.path().join("gpus.txt");
    let early = lease(
        &host.cluster,
        "1xh100",
        &["grep", "fabric_state 3", state.to_str().unwrap()],
    )
    .await;
    host.wait_for_health(1, "suspect", "fabric manager").await;
    host.inject("gpu nvlink0_state 1; gpu fabric_state 3");
    assert_eq!(status(&host.cluster, &early, "ended").await["exit_code"], 0);
    host.gpu(1, |gpu| gpu["island"] == 0).await;
    host.inject("gpu1 fabric_status 999");
    host.wait_for_health(1, "suspect", "fabric failure").await;
}

#[tokio::test]
async fn a_driver_that_fails_at_startup_is_retried() {
    for (fault, problem) in [("!999", "cannot initialize NVML"), ("hang", "not responding")] {
        let host = Host::start(2, &format!("driver init {fault}")).await;
        host.wait_for_report(problem).await;
        assert!(host.log().contains("Found no GPUs: "));
        host.wait_for_free(0).await;
        host.inject("driver init ok");
        host.wait_for_free(2).await;
    }
}

#[tokio::test]
async fn a_driver_upgrade_under_the_daemon_stops_new_leases_and_keeps_running_ones() {
    let mut host = Host::start(2, "").await;
    host.wait_for_free(2).await;
    let (_, pid) = host.occupy("1xh100").await;
    host.inject("driver init !18");
    host.replace_library();
    host.wait_for_health(0, "suspect", "driver: ").await;
    host.wait_for_report("version mismatch").await;
    host.restart("").await;
    host.wait_for_free(0).await;
    host.inject("driver init ok; driver version 595.91.07");
    host.wait_for_report("595.91.07").await;
    host.wait_for_free(1).await;
    assert_eq!(host.workload(), Some(pid));
}

#[tokio::test]
async fn a_hung_call_affects_only_its_gpu_and_no_threads_pile_up() {
    let host = Host::start(2, "").await;
    host.wait_for_free(2).await;
    let threads = |pid| (pid, fs::read_dir(format!("/proc/{pid}/task")).unwrap().count());
    let before: Vec<_> = host.probes().into_iter().map(threads).collect();
    host.inject("gpu1 power_mw hang");
    host.wait_for_health(1, "suspect", "not responding").await;
    assert_eq!(host.visible("1xh100").await, "0");
    assert_eq!(host.probes().into_iter().map(threads).collect::<Vec<_>>(), before);
    host.inject("gpu1 power_mw 70000");
    host.wait_for_free(2).await;
}

#[tokio::test]
async fn a_crashed_probe_is_replaced_and_a_hung_one_exits_with_its_daemon() {
    let mut host = Host::start(1, "").await;
    host.wait_for_free(1).await;
    nix::sys::signal::kill(nix::unistd::Pid::from_raw(host.probes()[0]), nix::sys::signal::SIGKILL).unwrap();
    host.wait_for_samples(0, 1).await;
    host.wait_for_free(1).await;
    let probe = host.probes()[0];
    host.inject("driver fault hang");
    host.wait_for_health(0, "suspect", "not responding").await;
    host.cluster.kill_daemon(0).await;
    eventually("the probe to exit", async || procfs::command_line(probe).is_empty()).await;
}

#[tokio::test]
async fn a_frozen_workload_with_a_cuda_context_is_killed_when_utilization_is_unknown() {
    let mut host = Host::start(1, "gpu0 utilization !3").await;
    host.wait_for_free(1).await;
    for name in ["b", "c"] {
        host.cluster.add(&LocalSpec::new(name, name, "1xt4")).await.unwrap();
    }
    let all_vote = |list: &Value| (0..3).all(|node| list["nodes"][node]["voter"] == true).then_some(());
    until(&host.cluster, &["nodes"], all_vote).await;
    let (_, pid) = host.occupy("1xh100").await;
    host.inject(&format!("gpu0 compute {pid}:900"));
    host.cluster.kill_daemon(1).await;
    host.cluster.kill_daemon(2).await;
    eventually("the kill", async || {
        host.log().contains("is still running kernels") && host.workload().is_none()
    })
    .await;
}

#[tokio::test]
async fn a_drained_node_closes_nvml() {
    let host = Host::start(1, "").await;
    host.wait_for_report("580.105.08").await;
    assert_eq!(host.probes().len(), 1);
    host.cli("node drain a1 --detach").await;
    host.wait_for_report("NVML is closed").await;
    eventually("NVML to close", async || host.probes().is_empty()).await;
    host.cli("uncordon a1").await;
    host.wait_for_free(1).await;
    assert_eq!(host.visible("1xh100").await, "0");
}

#[tokio::test]
async fn a_script_injects_faults_into_simulated_gpus() {
    let _slot = cluster_slot().await;
    let mut cluster = cluster(1).await;
    let script = cluster.path().join("faults.txt");
    let flags = ["--simulate-script", script.to_str().unwrap()];
    cluster.kill_daemon(0).await;
    fs::write(&script, "\n1s gpu2 lose").unwrap();
    let data = cluster.nodes()[0].data.to_str().unwrap();
    let error = text(
        &run(&cluster, &["serve", "--data", data, flags[0], flags[1]])
            .await
            .stderr,
    );
    assert!(error.contains("line 2: gpu2 does not exist"), "{error}");
    fs::write(&script, "0s gpu0 xid 48\n1s gpu1 leak 4096").unwrap();
    cluster.restart_with(0, &flags).await.unwrap();
    for reason in ["xid 48", "4096 MiB"] {
        until(&cluster, &["gpus"], |list| {
            list.to_string().contains(reason).then_some(())
        })
        .await;
    }
}
