//! A local cluster of many nodes, each with 8 simulated GPUs, for the benchmark and the chaos test of scale.

use std::path::Path;
use std::time::Duration;

use crate::local::{LocalCluster, LocalError, LocalSpec};

/// GPUs of each node.
pub const GPUS: u32 = 8;
/// Small logs, and enough CPU and memory on paper for a lease on every GPU.
const CONFIG: &str = "storage = { segment_mib = 8, reserve_mib = 0 }\ndevices = { cpu_milli = 64000, memory_mib = 512000 }\ngateway.port = 0";
const POLL_INTERVAL: Duration = Duration::from_millis(500);
const POLLS_MAX: u32 = 240;

/// Starts nodes in the zones a, b and c round-robin, and waits until all are ready and at least three vote.
pub async fn start(program: &Path, nodes: u16) -> Result<LocalCluster, LocalError> {
    let mut cluster = LocalCluster::start(program, &[]).await?;
    let config = cluster.path().join("holdfast.toml");
    std::fs::write(&config, CONFIG).map_err(|source| LocalError::Os {
        what: "write the configuration".to_owned(),
        source,
    })?;
    for (number, zone) in (0..nodes).zip(["a", "b", "c"].into_iter().cycle()) {
        let spec = LocalSpec::new(&format!("{zone}{number}"), zone, &format!("{GPUS}xh100"));
        cluster
            .add(&LocalSpec {
                config: Some(config.clone()),
                ..spec
            })
            .await?;
    }
    ready(&cluster).await.map(|()| cluster)
}

/// Waits until every node is ready with its GPUs.
pub async fn ready(cluster: &LocalCluster) -> Result<(), LocalError> {
    for _ in 0..POLLS_MAX {
        let list = cluster.json(&["nodes"]).await?;
        let nodes = list["nodes"]
            .as_array()
            .into_iter()
            .flatten()
            .filter(|node| node["status"] == "ready" && node["devices"] == GPUS);
        if nodes.clone().count() == cluster.nodes().len() && nodes.filter(|node| node["voter"] == true).count() >= 3 {
            return Ok(());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Err(LocalError::NotReady {
        label: "of the cluster".to_owned(),
        text: "it has not reported its GPUs, or there are too few voters".to_owned(),
    })
}
