//! A cluster on this machine whose leases go to modelled hosts.
//!
//! Three real nodes with fsync on; the hosts are models inside them, which register, renew their node leases and run the
//! work through the same log as real ones. `bench grants` and `replay --through-cluster` measure on it. The one rule: the
//! real nodes take no work, so that every device that is leased is one of the listed hosts'.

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

/// Longest wait for all hosts to be there.
const WITHIN: Duration = Duration::from_secs(60);

/// Why there is no such cluster, or why it does not answer.
#[derive(Debug, thiserror::Error)]
pub enum PoolError {
    /// The local cluster failed.
    #[error(transparent)]
    Local(#[from] LocalError),
    /// The nodes did not get ready.
    #[error("start three nodes")]
    Ready(#[from] DemoError),
    /// A request failed.
    #[error("query the cluster")]
    Client(#[from] ClientError),
    /// A command failed.
    #[error("send a command to the cluster")]
    Lane(#[from] LaneError),
    /// The hosts did not come.
    #[error("{hosts} modelled hosts were not ready within {WITHIN:?}")]
    Late {
        /// How many were listed.
        hosts: usize,
    },
    /// The credentials that the cluster left cannot be used.
    #[error("use the cluster's credentials: {0}")]
    Credentials(String),
}

/// The cluster.
pub struct Pool {
    /// Its nodes.
    pub cluster: LocalCluster,
    /// A client over HTTP.
    pub client: Arc<Client>,
    /// A client lane.
    pub lane: Lane,
}

impl Pool {
    /// Starts three nodes that carry models of the hosts in a file, and waits until all of these have told what they hold.
    ///
    /// # Errors
    /// When the nodes cannot be started, or when the hosts are not there in time.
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
            let unnamed = |_| PoolError::Credentials("a node without an id".to_owned());
            let cordon = Command::CordonNode {
                node: node.id.parse().map_err(unnamed)?,
                cordoned: true,
                reason: "only modelled hosts take work here".to_owned(),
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

/// Waits until so many hosts have told what they hold, and until the newest rules are in force: every node knows them.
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
