//! Tokens: joining nodes with one, using a tenant's, and rejecting a metrics token that tries to read events.

use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::{Child, Command};

use super::*;

/// `holdfast join` on loopback, with credentials of its own.
fn join(cluster: &LocalCluster, token: &str, name: &str, flags: &[&str]) -> Command {
    let mut command = cluster.command(&["--json", "join", &cluster.nodes()[0].address, "--token", token]);
    let loopback = "--bind 127.0.0.1 --port 0 --lease-port 0 --bulk-port 0 --simulate 1xt4";
    command.args(loopback.split(' ')).args(["--name", name]).args(flags);
    command.arg("--data").arg(cluster.path().join(name));
    command.env("HOLDFAST_CONFIG", cluster.path().join(format!("{name}-config")));
    command.stdout(Stdio::piped()).stderr(Stdio::piped());
    command
}

/// Waits until the node serves, and returns what it printed.
async fn serving(command: &mut Command) -> (Child, Value) {
    let mut child = command.stderr(Stdio::null()).spawn().unwrap();
    let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
    let line = tokio::time::timeout(TIMEOUT, lines.next_line()).await.unwrap();
    let printed: Value = serde_json::from_str(&line.unwrap().unwrap()).unwrap();
    assert!(printed["node"].is_string(), "{printed}");
    (child, printed)
}

async fn token(cluster: &LocalCluster, flags: &[&str]) -> String {
    let created = cluster.json(&[&["token", "create"], flags].concat()).await.unwrap();
    created["token"].as_str().unwrap().to_owned()
}

#[tokio::test]
async fn a_token_admits_nodes_up_to_its_use_limit_and_a_join_can_be_repeated() {
    let _slot = cluster_slot().await;
    let cluster = cluster(1).await;
    let status = cluster.json(&["cluster", "status"]).await.unwrap();
    // `machine_level` is the cluster version.
    assert_eq!(status["machine_level"], holdfast_proto::version::LATEST);
    let token = token(&cluster, &["--role", "worker", "--uses", "2"]).await;
    let flags = ["--zone", "北京", "--label", "cuda=12.4", "--label", "机房=北京"];
    let (mut one, mut two) = (
        join(&cluster, &token, "GPU_01", &flags),
        join(&cluster, &token, "w2", &[]),
    );
    let ((mut first, printed), _second) = tokio::join!(serving(&mut one), serving(&mut two));
    let third = join(&cluster, &token, "w3", &[]).output().await.unwrap();
    assert_eq!(third.status.code(), Some(65));
    assert!(text(&third.stdout).contains("at most 2"), "{third:?}");

    let again = one.output().await.unwrap();
    assert!(
        again.status.success() && text(&again.stdout).contains("running"),
        "{again:?}"
    );
    first.kill().await.unwrap();
    let (_first, same) = serving(one.stdout(Stdio::piped())).await;
    assert_eq!(same["node"], printed["node"]);
    let address = &same["address"];

    let line = "lease 1xt4 --zone 北京 --label cuda=12.4 --name llama-3.1-8b --for 1m --yes -- echo 好";
    let on_worker = ["--address", address.as_str().unwrap()].into_iter();
    let ran = run(&cluster, &Vec::from_iter(on_worker.chain(line.split(' ')))).await;
    assert_eq!(text(&ran.stdout), "好\n", "{ran:?}");
    let shown = cluster.json(&["show", "llama-3.1-8b"]).await.unwrap();
    assert_eq!(shown["label"], "llama-3.1-8b");
}

#[tokio::test]
async fn an_unreachable_address_is_reported_and_does_not_consume_the_token() {
    let _slot = cluster_slot().await;
    let cluster = cluster(1).await;
    let token = token(&cluster, &[]).await;
    // The machine listens on 127.0.0.1 only.
    let mut wrong = join(&cluster, &token, "b1", &["--host", "127.0.0.9"]);
    let failed = wrong.output().await.unwrap();
    let printed = text(&failed.stdout);
    assert_eq!(failed.status.code(), Some(65), "{printed}");
    assert!(
        printed.contains("cannot reach this machine at 127.0.0.9 on UDP") && printed.contains("TCP"),
        "{printed}"
    );
    let nodes = cluster.json(&["nodes"]).await.unwrap();
    assert_eq!(nodes["nodes"].as_array().unwrap().len(), 1);
    serving(&mut join(&cluster, &token, "b1", &[])).await;
}

#[tokio::test]
async fn a_tenant_with_a_non_ascii_name_works_with_a_token_captured_from_stdout() {
    let _slot = cluster_slot().await;
    let cluster = cluster(1).await;
    cluster.json(&["tenant", "set", "研发部", "--trusted"]).await.unwrap();
    let created = run(&cluster, &["token", "create", "--role", "tenant", "--tenant", "研发部"]).await;
    let printed = text(&created.stdout);
    assert_eq!(printed.lines().count(), 1, "{printed}");
    for line in [
        "lease 1xa100 --for 1m --name ACME --yes -- true",
        "bill ACME",
        "lease 1xa100 --for 1m --name 0.99999 --yes -- true",
        "bill 0.99999",
        "secret list --tenant 研发部",
        "events --tenant 研发部",
        "subscribe 订阅_1 --from start --tenant 研发部 --once",
    ] {
        let mut command = cluster.command(&Vec::from_iter(line.split(' ')));
        let output = command
            .env("HOLDFAST_TOKEN", printed.trim_end())
            .output()
            .await
            .unwrap();
        assert!(output.status.success(), "{line}: {output:?}");
    }
    let mistyped = run(&cluster, &["leases", "--tenant", "研发"]).await;
    assert!(text(&mistyped.stderr).contains("no tenant is named"), "{mistyped:?}");
}

#[tokio::test]
async fn a_metrics_token_cannot_read_events_over_quic() {
    let _slot = cluster_slot().await;
    let cluster = cluster(1).await;
    let token = token(&cluster, &["--role", "metrics"]).await;
    let mut follow = cluster.command(&["events", "-f"]);
    let output = tokio::time::timeout(TIMEOUT, follow.env("HOLDFAST_TOKEN", token).output()).await;
    let output = output.unwrap().unwrap();
    assert_eq!((output.status.code(), output.stdout.len()), (Some(77), 0), "{output:?}");
}
