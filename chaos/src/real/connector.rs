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

const STATUS_TIMEOUT: Duration = Duration::from_secs(1);

/// An error in connecting to a cluster.
#[derive(Debug, thiserror::Error)]
pub enum ConnectError {
    /// The credentials are invalid.
    #[error(transparent)]
    Credentials(#[from] CredentialsError),
    /// The cluster is unreachable or rejected the request.
    #[error(transparent)]
    Client(#[from] ClientError),
}

/// Creates clients for one cluster.
#[derive(Debug, Clone)]
pub struct Connector {
    credentials: Credentials,
}

/// A voter's API endpoint.
pub struct Endpoint {
    /// The node.
    pub node: NodeId,
    /// Its label.
    pub label: String,
    /// Address of its HTTP API.
    pub address: String,
    /// A client pinned to this node.
    pub client: Client,
}

impl Connector {
    /// Uses the cluster and token in `credentials`.
    #[must_use]
    pub fn new(credentials: Credentials) -> Self {
        Self { credentials }
    }

    /// Creates a client that tries `addresses` first and fails over to other nodes.
    ///
    /// # Errors
    /// [`ConnectError`] when the credentials are invalid.
    pub fn client(&self, addresses: Vec<String>) -> Result<Client, ConnectError> {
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
    /// As for [`Connector::client`].
    pub fn lane_client(&self, addresses: Vec<String>) -> Result<Client, ConnectError> {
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
    /// [`ConnectError`] when the nodes cannot be listed.
    pub async fn endpoints(&self) -> Result<Vec<Endpoint>, ConnectError> {
        let client = self.client(self.credentials.addresses.clone())?;
        let nodes = client.get::<NodeList>("/v1/nodes").await?.body.nodes;
        let endpoint = |node: holdfast_client::wire::node::NodeView| {
            Ok(Endpoint {
                node: node.id,
                label: node.label.to_string(),
                client: self.client(vec![node.address.clone()])?.without_discovery(),
                address: node.address,
            })
        };
        nodes.into_iter().filter(|node| node.voter).map(endpoint).collect()
    }
}

/// Fetches every voter's local view of the cluster concurrently.
pub async fn poll_voters(endpoints: &[Endpoint]) -> Vec<Voter> {
    let polls = endpoints.iter().map(|endpoint| async {
        let request = endpoint.client.get("/v1/cluster?consistency=stale");
        let response = tokio::time::timeout(STATUS_TIMEOUT, request).await;
        Voter {
            node: endpoint.node,
            label: endpoint.label.clone(),
            view: response.ok().and_then(Result::ok).map(|response| response.body),
        }
    });
    join_all(polls).await
}

released_names!(real::connector);
