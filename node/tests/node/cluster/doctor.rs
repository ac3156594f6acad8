//! `holdfast doctor` as a process, with and without a cluster.

use std::fs;
use std::net::TcpListener;
use std::path::Path;

use serde_json::Value;
use tokio::process::Command;

use super::{cluster, cluster_slot, program};

/// Runs the command and checks what holds for every report.
async fn report(command: &mut Command) -> Value {
    let output = command.output().await.unwrap();
    let report: Value = serde_json::from_slice(&output.stdout).unwrap();
    let checks = report["checks"].as_array().unwrap();
    let failed = checks.iter().any(|check| check["status"] == "error");
    assert_eq!(output.status.code(), Some(failed.into()), "{report}");
    assert_eq!(report["status"] == "error", failed);
    assert!(
        checks
            .iter()
            .all(|check| check["fix"].is_null() == (check["status"] == "ok"))
    );
    report
}

#[track_caller]
fn assert_first(report: &Value, name: &str, status: &str, detail: &str) {
    let mut checks = report["checks"].as_array().unwrap().iter();
    let check = checks.find(|check| check["name"] == name).unwrap();
    assert!(
        check["status"] == status && check["detail"].as_str().unwrap().contains(detail),
        "{check}"
    );
}

fn standalone(home: &Path, port: &str, timeout: &str) -> Command {
    let mut doctor = Command::new(program());
    doctor
        .args(["doctor", "--json", "--data=data", "--timeout", timeout])
        .args(["--bind=127.0.0.1", "--port", port, "--lease-port=0", "--bulk-port=0"])
        .current_dir(home)
        .env_remove("HOLDFAST_ADDRESS")
        .env("HOLDFAST_CONFIG", home);
    doctor
}

#[tokio::test]
async fn driver_faults_are_reported() {
    let home = tempfile::tempdir().unwrap();
    let mut install = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../chaos/fake-nvml/install.sh"));
    assert!(install.arg(home.path()).arg("2").status().await.unwrap().success());
    let state = home.path().join("gpus.txt");
    let healthy = fs::read_to_string(&state).unwrap();
    // `change` is a line for the fake NVML library, in which `!N` makes the call return NVML error N.
    for (change, timeout, name, status, detail) in [
        ("", "5m", "driver", "ok", "2 × NVIDIA H100"),
        ("driver cuda 12000", "5m", "cuda", "ok", "12.0"),
        ("driver cuda 11080", "5m", "cuda", "error", "11.8 is older"),
        ("driver init !18", "5m", "driver", "error", "mismatch"),
        ("driver init hang", "1s", "driver", "error", "not responding"),
        ("gpu1 fault !15", "5m", "driver", "warning", "GPU 1"),
        ("gpu fabric_state 3", "5m", "fabric", "ok", "GPU 0, 1: registered"),
        (
            "gpu fabric_state 3\ngpu1 fabric_status 999",
            "5m",
            "fabric",
            "error",
            "GPU 1",
        ),
        ("gpu1 nvlink0_state 0", "5m", "nvlink", "warning", "GPU 1: only 0 of 1"),
        ("gpu1 nvlink0_state 2", "5m", "nvlink", "ok", "GPU 0, 1: 1 active"),
    ] {
        fs::write(&state, format!("{healthy}{change}\n")).unwrap();
        let mut doctor = standalone(home.path(), "0", timeout);
        doctor.arg("--python=/nonexistent").env("LD_LIBRARY_PATH", home.path());
        assert_first(&report(&mut doctor).await, name, status, detail);
    }
}

#[tokio::test]
async fn broken_frameworks_and_a_taken_port_are_reported_without_a_cluster() {
    let (home, modules) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port().to_string();
    fs::write(
        home.path().join("json.py"),
        "raise SystemExit('imported from the working directory')",
    )
    .unwrap();
    for (module, timeout, detail) in [
        ("raise ImportError('no libcudart')", "5m", "ImportError: no libcudart"),
        ("import os; os.kill(os.getpid(), 9)", "5m", "SIGKILL"),
        ("import signal; signal.pause()", "1s", "did not load within 1s"),
    ] {
        fs::write(modules.path().join("torch.py"), module).unwrap();
        let mut doctor = standalone(home.path(), &port, timeout);
        doctor.env("PYTHONPATH", modules.path());
        let report = report(&mut doctor).await;
        assert_first(&report, "pytorch", "error", detail);
        assert_first(&report, "port", "error", &format!("{port} is in use"));
        assert_first(&report, "cluster", "ok", "none configured");
    }
    assert!(!home.path().join("data").exists());
}

#[tokio::test]
async fn a_running_node_holds_its_ports_and_a_stopped_one_is_unreachable() {
    let _slot = cluster_slot().await;
    let mut cluster = cluster(1).await;
    let mut doctor = cluster.command(&["doctor", "--json", "--python=/nonexistent", "--data"]);
    doctor.arg(&cluster.nodes()[0].data);

    let running = report(&mut doctor).await;
    assert_eq!(
        running.to_string().matches("held by this machine's node").count(),
        5,
        "{running}"
    );
    assert_first(&running, "pytorch", "warning", "cannot run Python");
    assert_first(&running, "cluster", "ok", "is ready");
    assert_first(&running, "clock-offset", "ok", "within");

    cluster.kill_daemon(0).await;
    assert_first(&report(&mut doctor).await, "cluster", "error", "unreachable");
}
