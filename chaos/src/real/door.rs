//! The ways into a cluster: as its operator, over HTTPS and the client lane, to any node or to one alone.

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

/// Time for a voter to say what it knows.
const LOOK_WITHIN: Duration = Duration::from_secs(1);

/// Why a cluster cannot be reached.
#[derive(Debug, thiserror::Error)]
pub enum DoorError {
    /// The credentials are of no use.
    #[error(transparent)]
    Credentials(#[from] CredentialsError),
    /// The cluster does not answer, or says no.
    #[error(transparent)]
    Client(#[from] ClientError),
}

/// Makes clients of one cluster.
#[derive(Debug, Clone)]
pub struct Door {
    credentials: Credentials,
}

/// A voter, and a client that asks it alone.
pub struct Seat {
    /// The node.
    pub node: NodeId,
    /// Its label.
    pub label: String,
    /// Where its interface is.
    pub address: String,
    /// Asks it.
    pub client: Client,
}

impl Door {
    /// The cluster of these credentials.
    #[must_use]
    pub fn new(credentials: Credentials) -> Self {
        Self { credentials }
    }

    /// A client that asks these nodes first, and others when they fail.
    ///
    /// # Errors
    /// [`DoorError`] when the credentials are of no use.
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

    /// The same; it reads events over the client lane.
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

    /// The voters, ordered by label.
    ///
    /// # Errors
    /// [`DoorError`] when nobody tells them.
    pub async fn seats(&self) -> Result<Vec<Seat>, DoorError> {
        let client = self.client(self.credentials.addresses.clone())?;
        let nodes = client.get::<NodeList>("/v1/nodes").await?.body.nodes;
        let seat = |node: holdfast_client::wire::node::NodeView| {
            Ok(Seat {
                node: node.id,
                label: node.label.to_string(),
                client: self.client(vec![node.address.clone()])?.with_these_alone(),
                address: node.address,
            })
        };
        nodes.into_iter().filter(|node| node.voter).map(seat).collect()
    }
}

/// Asks every voter what it knows, at the same time.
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
