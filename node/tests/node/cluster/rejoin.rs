//! Nodes that restart with expired certificates, new addresses or a cloned data directory.

use holdfast_base::env::{Clock, OsClock};
use holdfast_base::identity::ca::{ClusterCa, NodeKey};
use holdfast_base::identity::certificate::{Subject, cluster_of_ca};
use holdfast_base::identity::pem;
use holdfast_base::identity::secret::Secret;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use tokio::io::{AsyncBufReadExt, BufReader};

use super::*;

const YEAR_MS: u64 = 365 * 86_400_000;

fn certificate(path: &Path) -> CertificateDer<'static> {
    CertificateDer::from_pem_slice(&std::fs::read(path).unwrap()).unwrap()
}

/// Replaces a stopped node's certificate with one issued three years ago. `signer` is an identity directory with the CA
/// key.
fn expire_certificate(identity: &Path, signer: &Path) {
    let secret = |path: PathBuf| Secret::new(std::fs::read_to_string(path).unwrap());
    let root = certificate(&signer.join("ca.crt"));
    let cluster = cluster_of_ca(&root).unwrap();
    let ca = ClusterCa::load(root, &secret(signer.join("ca.key"))).unwrap();
    let key = NodeKey::from_pem(&secret(identity.join("node.key"))).unwrap();
    let old = ca.issue(&key.spki(), cluster, &[], OsClock.wall_ms() - 3 * YEAR_MS);
    std::fs::write(identity.join("node.crt"), pem(&old.unwrap())).unwrap();
}

/// It is enough to give one node the others' new addresses.
#[tokio::test]
async fn a_cluster_recovers_from_expired_certificates_and_changed_addresses() {
    let _slot = cluster_slot().await;
    let mut cluster = cluster(3).await;
    for node in 0..3 {
        cluster.kill_daemon(node).await;
    }
    let identities: Vec<PathBuf> = cluster.nodes().iter().map(|node| node.data.join("identity")).collect();
    for identity in &identities {
        expire_certificate(identity, &identities[0]);
    }
    // A node without the CA key must request its certificate. The key may not have reached it yet, so ignore errors.
    let _ = std::fs::remove_file(identities[2].join("ca.key"));

    let new_ports = ["--port", "0", "--lease-port", "0", "--bulk-port", "0"];
    for node in 0..2 {
        cluster.restart_with(node, &new_ports).await.unwrap();
    }
    let others = [0, 1].map(|node| cluster.nodes()[node].address.clone());
    let peers = ["--peer", &others[0], "--peer", &others[1]];
    cluster
        .restart_with(2, &[&new_ports[..], &peers].concat())
        .await
        .unwrap();

    // The CLI rejects a node whose certificate has expired.
    let addresses: BTreeSet<String> = cluster.nodes().iter().map(|node| node.address.clone()).collect();
    until(&cluster, &["nodes"], |list| {
        let list = list["nodes"].as_array()?;
        let shown = list.iter().filter(|node| node["status"] == "ready");
        let shown: BTreeSet<String> = shown
            .filter_map(|node| Some(node["address"].as_str()?.to_owned()))
            .collect();
        (shown == addresses).then_some(())
    })
    .await;
    let renewed = async {
        let is_valid = |identity: &PathBuf| {
            let subject = Subject::read(&certificate(&identity.join("node.crt"))).unwrap();
            subject.not_after_s > i64::try_from(OsClock.wall_ms() / 1_000).unwrap()
        };
        while !identities.iter().all(is_valid) {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    tokio::time::timeout(TIMEOUT, renewed).await.unwrap();
}

/// Cloning a machine's disk gives two daemons the same node ID.
#[tokio::test]
async fn a_daemon_on_a_cloned_data_directory_is_rejected() {
    let _slot = cluster_slot().await;
    let mut cluster = cluster(3).await;
    cluster.kill_daemon(2).await;
    let copy = cluster.path().join("copy");
    let copied = std::process::Command::new("cp")
        .arg("-r")
        .arg(&cluster.nodes()[2].data)
        .arg(&copy)
        .status();
    assert!(copied.unwrap().success());
    cluster.restart(2).await.unwrap();
    let ready = |list: &Value| {
        let list = list["nodes"].as_array()?;
        let c1 = list
            .iter()
            .find(|node| node["label"] == "c1" && node["status"] == "ready")?;
        Some(c1["address"].as_str()?.to_owned())
    };
    let address = until(&cluster, &["nodes"], ready).await;

    let serve = [
        "serve",
        "--data",
        copy.to_str().unwrap(),
        "--bind",
        "127.0.0.1",
        "--port",
        "0",
        "--lease-port",
        "0",
    ];
    let mut second = cluster
        .command(&[&serve[..], &["--bulk-port", "0"]].concat())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let mut log = BufReader::new(second.stderr.take().unwrap()).lines();
    let reported = async {
        while let Some(line) = log.next_line().await.unwrap() {
            if line.contains("another daemon runs as this node") {
                return;
            }
        }
        panic!("the daemon exited without reporting the duplicate");
    };
    tokio::time::timeout(TIMEOUT, reported).await.unwrap();
    assert_eq!(until(&cluster, &["nodes"], ready).await, address);
    second.kill().await.unwrap();
}
