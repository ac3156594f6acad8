//! The Rust client's example, against a real daemon.

#[allow(dead_code, reason = "`main` only passes on the process's arguments and environment")]
#[path = "../../../client/examples/lease.rs"]
mod program;

use super::{TIMEOUT, cluster, cluster_slot};

#[tokio::test]
async fn the_example_follows_its_lease_to_the_exit_code() {
    let _slot = cluster_slot().await;
    let cluster = cluster(1).await;
    let config = cluster.credentials().parent().unwrap().display().to_string();
    let env = |name: &str| (name == "HOLDFAST_CONFIG").then(|| config.clone());
    let command = ["sh", "-c", "exit 7"].map(str::to_owned).into();
    let code = tokio::time::timeout(TIMEOUT, program::run(command, &env)).await;
    assert_eq!(code.unwrap().unwrap(), 7);
}
