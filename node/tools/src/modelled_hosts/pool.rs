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

use super::host_index;
use crate::demo::{DemoError, ready, three_zones};
use crate::local::{LocalCluster, LocalError, lane_at};

/// Time allowed for all hosts to join.
const READY_TIMEOUT: Duration = Duration::from_secs(60);

/// A failure to start or use a [`ModelledPool`].
#[derive(Debug, thiserror::Error)]
pub enum ModelledPoolError {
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
    #[error("{hosts} modelled hosts were not ready within {READY_TIMEOUT:?}")]
    Late {
        /// The number of hosts expected.
        hosts: usize,
    },
    /// The cluster's credentials are unusable.
    #[error("cannot use the cluster's credentials: {0}")]
    Credentials(String),
}

/// A running cluster with modelled hosts, and its clients.
pub struct ModelledPool {
    /// The real nodes.
    pub cluster: LocalCluster,
    /// The HTTP client.
    pub client: Arc<Client>,
    /// The QUIC client.
    pub lane: Lane,
}

impl ModelledPool {
    /// Starts three nodes with the given host list, and waits until every modelled host has reported its inventory.
    ///
    /// # Errors
    /// The nodes cannot be started, or the hosts are not ready in time.
    pub async fn start(program: &Path, host_file: &Path, hosts: usize) -> Result<Self, ModelledPoolError> {
        let nodes = three_zones().map(|mut spec| {
            spec.model_hosts = Some(host_file.to_owned());
            spec
        });
        let cluster = LocalCluster::start(program, &nodes).await?;
        ready(&cluster).await?;
        let client = Arc::new(cluster.client().map_err(ModelledPoolError::Credentials)?);
        let lane = lane_at(&cluster.credentials(), cluster.addresses()).map_err(ModelledPoolError::Credentials)?;
        for node in cluster.nodes() {
            let invalid_id = |_| ModelledPoolError::Credentials("invalid node ID".to_owned());
            let cordon = Command::CordonNode {
                node: node.id.parse().map_err(invalid_id)?,
                cordoned: true,
                reason: "only modelled hosts run workloads in this cluster".to_owned(),
            };
            lane.issue(cordon).await?;
        }
        let timed_out = |_| ModelledPoolError::Late { hosts };
        tokio::time::timeout(READY_TIMEOUT, wait_for_hosts(&client, hosts))
            .await
            .map_err(timed_out)??;
        Ok(Self { cluster, client, lane })
    }
}

/// Waits until all hosts have reported their inventory and the cluster version is the latest, which every node
/// supports.
async fn wait_for_hosts(client: &Client, hosts: usize) -> Result<(), ClientError> {
    let query = "type=inventory-reported,machine-level-raised";
    let mut events = client.events(query, Some(Cursor::default()));
    let (mut reported, mut is_latest_version) = (0, false);
    while reported < hosts || !is_latest_version {
        let Item::Event(event) = events.next().await? else {
            continue;
        };
        match event.data {
            Event::InventoryReported { node, .. } => reported += usize::from(host_index(node, hosts).is_some()),
            Event::MachineLevelRaised { level } => is_latest_version = level == LEVEL_MAX,
            _ => {}
        }
    }
    Ok(())
}

released_names!(modelled_hosts::pool);
