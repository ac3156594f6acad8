//! Creates operator clients for a cluster, which either fail over between nodes or are pinned to one voter.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use holdfast_base::env::{OsClock, OsEntropy};
use holdfast_client::credentials::{Credentials, CredentialsError};
use holdfast_client::event::lane::EventLane;
use holdfast_client::wire::node::NodeList;
use holdfast_client::{Client, ClientError};
use holdfast_proto::id::NodeId;

use super::health::Voter;

const LOOK_WITHIN: Duration = Duration::from_secs(1);

/// An error in connecting to a cluster.
#[derive(Debug, thiserror::Error)]
pub enum DoorError {
    /// The credentials are invalid.
    #[error(transparent)]
    Credentials(#[from] CredentialsError),
    /// The cluster is unreachable or rejected the request.
    #[error(transparent)]
    Client(#[from] ClientError),
}

/// Creates clients for one cluster.
#[derive(Debug, Clone)]
pub struct Door {
    credentials: Credentials,
}

/// A voter's API endpoint.
pub struct Seat {
    /// The node.
    pub node: NodeId,
    /// Its label.
    pub label: String,
    /// Address of its HTTP API.
    pub address: String,
    /// A client pinned to this node.
    pub client: Client,
}

impl Door {
    /// Uses the cluster and token in `credentials`.
    #[must_use]
    pub fn new(credentials: Credentials) -> Self {
        Self { credentials }
    }

    /// Creates a client that tries `addresses` first and fails over to other nodes.
    ///
    /// # Errors
    /// [`DoorError`] when the credentials are invalid.
    pub fn client(&self, addresses: Vec<String>) -> Result<Client, DoorError> {
        let tls = self.credentials.tls()?;
        let bearer = self.credentials.bearer.as_ref();
        Ok(Client::new(
            addresses,
            tls,
            bearer,
            Arc::new(OsClock),
            Arc::new(OsEntropy),
        )?)
    }

    /// Like [`Self::client`], but reads events over the QUIC client lane.
    ///
    /// # Errors
    /// As for [`Door::client`].
    pub fn lane_client(&self, addresses: Vec<String>) -> Result<Client, DoorError> {
        let client = self.client(addresses)?;
        let bearer = self.credentials.bearer.as_ref();
        let lane = bearer.and_then(|bearer| EventLane::new(&self.credentials, bearer).ok());
        Ok(match lane {
            Some(lane) => client.with_lane(lane),
            None => client,
        })
    }

    /// Returns the voters' endpoints, ordered by label.
    ///
    /// # Errors
    /// [`DoorError`] when the nodes cannot be listed.
    pub async fn seats(&self) -> Result<Vec<Seat>, DoorError> {
        let client = self.client(self.credentials.addresses.clone())?;
        let nodes = client.get::<NodeList>("/v1/nodes").await?.body.nodes;
        let seat = |node: holdfast_client::wire::node::NodeView| {
            Ok(Seat {
                node: node.id,
                label: node.label.to_string(),
                client: self.client(vec![node.address.clone()])?.without_discovery(),
                address: node.address,
            })
        };
        nodes.into_iter().filter(|node| node.voter).map(seat).collect()
    }
}

/// Fetches every voter's local view of the cluster concurrently.
pub async fn look(seats: &[Seat]) -> Vec<Voter> {
    let asked = seats.iter().map(|seat| async {
        let asking = seat.client.get("/v1/cluster?consistency=stale");
        let answer = tokio::time::timeout(LOOK_WITHIN, asking).await;
        Voter {
            node: seat.node,
            label: seat.label.clone(),
            view: answer.ok().and_then(Result::ok).map(|answer| answer.body),
        }
    });
    join_all(asked).await
}
