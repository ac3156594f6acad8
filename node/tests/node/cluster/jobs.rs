//! A training job's environment: rendezvous variables, limits and unbuffered output.

use super::*;

async fn job(cluster: &LocalCluster, flags: &str, command: &[&str]) -> Output {
    let flags: Vec<&str> = flags.split(' ').collect();
    run(
        cluster,
        &[&["lease", "--for", "5m", "--yes"], &flags[..], &["--"], command].concat(),
    )
    .await
}

async fn wait_for_log(cluster: &LocalCluster, lease: &str, wanted: &str) {
    let polling = async {
        while !text(&run(cluster, &["logs", lease]).await.stdout).contains(wanted) {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    tokio::time::timeout(TIMEOUT, polling)
        .await
        .expect("the output appears");
}

#[tokio::test]
async fn every_node_of_a_job_gets_the_same_rendezvous_and_its_own_rank() {
    let _slot = cluster_slot().await;
    let cluster = cluster(2).await;
    let print = "echo \"=$NODE_RANK/$PET_NODE_RANK $PET_NNODES $PET_NPROC_PER_NODE $MASTER_ADDR:$MASTER_PORT $PET_MASTER_ADDR:$PET_MASTER_PORT\"";
    let printed = text(&job(&cluster, "2xany --nodes 2", &["sh", "-c", print]).await.stdout);
    let port = printed.trim().rsplit(':').next().unwrap().parse::<u16>().unwrap();
    for rank in 0..2 {
        let line = format!("={rank}/{rank} 2 1 127.0.0.1:{port} 127.0.0.1:{port}\n");
        assert!(printed.contains(&line), "{printed}");
    }
    let overridden = job(&cluster, "2xh100 --env MASTER_PORT=7", &["sh", "-c", print]).await;
    assert_eq!(text(&overridden.stdout), "=0/0 1 2 127.0.0.1:7 127.0.0.1:7\n");
    let timeout = job(
        &cluster,
        "1xany --grace 5m",
        &["printenv", "TORCH_ELASTIC_SHUTDOWN_TIMEOUT"],
    )
    .await;
    assert_eq!(text(&timeout.stdout), "300\n");
    for (flags, error) in [
        ("3xany --nodes 2", "cannot split 3 devices"),
        ("3xany --nodes 3", "has only 2"),
    ] {
        let rejected = job(&cluster, flags, &["true"]).await;
        assert_eq!(rejected.status.code(), Some(65));
        assert!(text(&rejected.stderr).contains(error), "{rejected:?}");
    }
    // A reader of the first release could decode neither the new event nor the new rejections.
    let client = cluster.client().unwrap();
    for (query, expected) in [
        ("", [false, false]),
        ("&version=9", [true, true]),
        ("&type=fields-set,request-refused", [true, false]),
    ] {
        let page: Value = client.get(&format!("/v1/events?limit=1000{query}")).await.unwrap().body;
        assert_eq!(
            ["fields-set", "nodes-uneven"].map(|word| page.to_string().contains(word)),
            expected,
            "{query}"
        );
    }
}

#[tokio::test]
async fn two_python_jobs_on_one_node_bind_their_ports_and_print_without_flushing() {
    let _slot = cluster_slot().await;
    let cluster = cluster(1).await;
    let script = "import os, socket, time
server = socket.create_server((os.environ['MASTER_ADDR'], int(os.environ['MASTER_PORT'])))
print('loss', 0.5); time.sleep(600)";
    for _ in 0..2 {
        let lease = lease(&cluster, "1xa100", &["python3", "-c", script]).await;
        wait_for_log(&cluster, &lease, "loss 0.5").await;
    }
}

#[tokio::test]
async fn without_flags_a_lease_may_use_its_gpus_share_of_the_node() {
    let _slot = cluster_slot().await;
    let cluster = cluster(1).await;
    let node = &cluster.json(&["nodes"]).await.unwrap()["nodes"][0];
    let (cpu, memory) = (
        node["cpu_milli"].as_u64().unwrap(),
        node["memory_mib"].as_u64().unwrap(),
    );
    for (flags, limits) in [
        ("1xa100", [cpu / 2, memory / 2]),
        ("2xa100 --memory 1GiB", [cpu, 2048]),
        ("2xa100 --cpu 1", [2000, memory]),
    ] {
        let lease = text(&job(&cluster, &format!("{flags} --detach"), &["true"]).await.stdout);
        let shown = status(&cluster, lease.trim(), "ended").await;
        assert_eq!(shown["exit_code"], 0);
        let member = &shown["members"][0];
        assert_eq!(
            ["cpu_limit_milli", "memory_limit_mib"].map(|key| member[key].as_u64().unwrap()),
            limits,
            "{flags}"
        );
    }
}
