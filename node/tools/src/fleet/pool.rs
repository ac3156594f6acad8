//! A local three-node cluster, with fsync enabled, that schedules onto modelled hosts.
//!
//! The real nodes are cordoned, so every leased GPU belongs to a modelled host.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use holdfast_client::event::Item;
use holdfast_client::lane::{Lane, LaneError};
use holdfast_client::{Client, ClientError};
use holdfast_proto::command::Command;
use holdfast_proto::event::Event;
use holdfast_proto::id::Cursor;
use holdfast_storage::machine::LEVEL_MAX;

use super::place_of;
use crate::demo::{DemoError, ready, three_zones};
use crate::local::{LocalCluster, LocalError, lane_at};

/// Time allowed for all hosts to join.
const WITHIN: Duration = Duration::from_secs(60);

/// A failure to start or use a [`Pool`].
#[derive(Debug, thiserror::Error)]
pub enum PoolError {
    /// The local cluster failed.
    #[error(transparent)]
    Local(#[from] LocalError),
    /// The real nodes did not become ready.
    #[error("cannot start three nodes")]
    Ready(#[from] DemoError),
    /// A request failed.
    #[error("cannot query the cluster")]
    Client(#[from] ClientError),
    /// A command failed.
    #[error("cannot send a command to the cluster")]
    Lane(#[from] LaneError),
    /// The modelled hosts did not become ready in time.
    #[error("{hosts} modelled hosts were not ready within {WITHIN:?}")]
    Late {
        /// The number of hosts expected.
        hosts: usize,
    },
    /// The cluster's credentials are unusable.
    #[error("cannot use the cluster's credentials: {0}")]
    Credentials(String),
}

/// A running cluster with modelled hosts, and its clients.
pub struct Pool {
    /// The real nodes.
    pub cluster: LocalCluster,
    /// The HTTP client.
    pub client: Arc<Client>,
    /// The QUIC client.
    pub lane: Lane,
}

impl Pool {
    /// Starts three nodes with the given host list, and waits until every modelled host has reported its inventory.
    ///
    /// # Errors
    /// The nodes cannot be started, or the hosts are not ready in time.
    pub async fn start(program: &Path, listed: &Path, hosts: usize) -> Result<Self, PoolError> {
        let nodes = three_zones().map(|mut spec| {
            spec.model_hosts = Some(listed.to_owned());
            spec
        });
        let cluster = LocalCluster::start(program, &nodes).await?;
        ready(&cluster).await?;
        let client = Arc::new(cluster.client().map_err(PoolError::Credentials)?);
        let lane = lane_at(&cluster.credentials(), cluster.addresses()).map_err(PoolError::Credentials)?;
        for node in cluster.nodes() {
            let unnamed = |_| PoolError::Credentials("invalid node ID".to_owned());
            let cordon = Command::CordonNode {
                node: node.id.parse().map_err(unnamed)?,
                cordoned: true,
                reason: "only modelled hosts run workloads in this cluster".to_owned(),
            };
            lane.issue(cordon).await?;
        }
        let late = |_| PoolError::Late { hosts };
        tokio::time::timeout(WITHIN, all_there(&client, hosts))
            .await
            .map_err(late)??;
        Ok(Self { cluster, client, lane })
    }
}

/// Waits until all hosts have reported their inventory and the cluster version is the latest, which every node
/// supports.
async fn all_there(client: &Client, hosts: usize) -> Result<(), ClientError> {
    let query = "type=inventory-reported,machine-level-raised";
    let mut events = client.events(query, Some(Cursor::default()));
    let (mut told, mut newest) = (0, false);
    while told < hosts || !newest {
        let Item::Event(event) = events.next().await? else {
            continue;
        };
        match event.data {
            Event::InventoryReported { node, .. } => told += usize::from(place_of(node, hosts).is_some()),
            Event::MachineLevelRaised { level } => newest = level == LEVEL_MAX,
            _ => {}
        }
    }
    Ok(())
}
