//! The data that `top` fetches from the API.

use holdfast_client::wire::cluster::{ClusterView, LEADER_SILENT_MS};
use holdfast_client::wire::lease::{LeaseList, LeaseView};
use holdfast_client::wire::node::{GpuList, GpuView, NodeList, NodeView};
use holdfast_client::wire::page::Page;
use holdfast_client::wire::queue::{QueueLease, QueueView};
use holdfast_client::wire::telemetry::{GpuReading, GpuReadings};
use holdfast_client::{Client, ClientError};
use holdfast_proto::device::Grade;
use holdfast_proto::node::NodeStatus;
use serde::Serialize;
use serde::de::DeserializeOwned;

/// Maximum placed leases (newest first) and queued leases to fetch. Equals the API's largest page.
const LIST_MAX: usize = 1_000;

#[derive(Debug, Serialize)]
pub(super) struct Snapshot {
    pub(super) cluster: ClusterView,
    pub(super) nodes: Vec<NodeView>,
    pub(super) gpus: Vec<GpuView>,
    pub(super) readings: Vec<GpuReading>,
    pub(super) leases: Vec<LeaseView>,
    /// The number of placed leases, including those beyond the first page.
    pub(super) leases_total: u64,
    pub(super) queue: Vec<QueueLease>,
    pub(super) queue_total: u64,
}

/// Makes a stale read, which needs no leader, so that `top` works during an outage.
async fn get<T: DeserializeOwned>(client: &Client, path: &str, query: &str) -> Result<T, ClientError> {
    Ok(client.get(&format!("/v1/{path}?consistency=stale{query}")).await?.body)
}

impl Snapshot {
    pub(super) async fn fetch(client: &Client) -> Result<Self, ClientError> {
        let page = format!("&limit={LIST_MAX}");
        let placed = format!("{page}&status=placed,starting,active,frozen,migrating,ending");
        let readings = async {
            match get(client, "telemetry", "").await {
                // An older node lacks this route, but can serve the other requests.
                Err(ClientError::Refused { problem }) if problem.status == 404 => Ok(GpuReadings::default()),
                other => other,
            }
        };
        let (cluster, nodes, gpus, readings, leases, queue) = tokio::try_join!(
            get(client, "cluster", ""),
            get::<NodeList>(client, "nodes", ""),
            get::<GpuList>(client, "gpus", ""),
            readings,
            get::<Page<LeaseList>>(client, "leases", &placed),
            get::<Page<QueueView>>(client, "queue", &page),
        )?;
        Ok(Self {
            cluster,
            nodes: nodes.nodes,
            gpus: gpus.gpus,
            readings: readings.readings,
            leases_total: leases.total.unwrap_or(leases.list.leases.len() as u64),
            leases: leases.list.leases,
            queue_total: queue.total.unwrap_or(queue.list.leases.len() as u64),
            queue: queue.list.leases,
        })
    }

    pub(super) fn has_quorum(&self) -> bool {
        let is_reachable = self
            .cluster
            .leader_heard_ms_ago
            .is_some_and(|ms| ms <= LEADER_SILENT_MS);
        self.cluster.leader.is_some() && is_reachable
    }

    /// Three lines: the cluster, its GPUs and leases, and the totals of the readings.
    pub(super) fn summary(&self) -> [String; 3] {
        let cluster = &self.cluster;
        let leader = self.nodes.iter().find(|node| Some(node.id) == cluster.leader);
        let voters_ready = self
            .nodes
            .iter()
            .filter(|node| node.voter && node.status == NodeStatus::Ready);
        let raft = match leader.filter(|_| self.has_quorum()) {
            Some(leader) => format!(
                "Leader {}, term {}, {}/{} voters, {}/{} nodes ready",
                leader.label,
                cluster.term,
                voters_ready.count(),
                cluster.voters.len(),
                cluster.nodes_ready,
                cluster.nodes
            ),
            None => "NO QUORUM: leases and health may be outdated; readings are live".to_owned(),
        };
        let capacity = format!(
            "{} GPUs: {} leased, {} free, {} unhealthy. Leases: {} placed, {} queued",
            self.gpus.len(),
            self.gpus.iter().filter(|gpu| gpu.leased).count(),
            cluster.devices_free,
            self.gpus.iter().filter(|gpu| gpu.grade != Grade::Healthy).count(),
            self.leases_total,
            self.queue_total,
        );
        [raft, capacity, self.totals()]
    }

    fn totals(&self) -> String {
        let values = |metric: fn(&GpuReading) -> Option<i64>| self.readings.iter().filter_map(metric);
        let sum = |metric| values(metric).reduce(i64::saturating_add);
        let utilization = mean(values(|reading| reading.utilisation_permille));
        let parts = [
            utilization.map(|permille| format!("{} utilization", percent(permille))),
            sum(|reading| reading.power_mw).map(|mw| format!("{:.1} kW", mw as f64 / 1e6)),
            sum(|reading| reading.memory_used_mib).map(|mib| format!("{} GiB used", gib(mib))),
            values(|reading| reading.temperature_c)
                .max()
                .map(|celsius| format!("hottest {celsius}°C")),
        ];
        match self.readings.len() {
            0 => "No readings; a tenant sees those of the GPUs that it holds".to_owned(),
            count => format!(
                "{count} reporting: {}",
                Vec::from_iter(parts.into_iter().flatten()).join(", ")
            ),
        }
    }
}

pub(super) fn mean(values: impl Iterator<Item = i64>) -> Option<i64> {
    let (sum, count) = values.fold((0_i64, 0), |(sum, count), value| (sum.saturating_add(value), count + 1));
    sum.checked_div(count)
}

pub(super) fn percent(permille: i64) -> String {
    format!("{:.0}%", permille as f64 / 10.0)
}

pub(super) fn gib(mib: i64) -> String {
    format!("{:.0}", mib as f64 / 1_024.0)
}
