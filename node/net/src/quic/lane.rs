//! A socket's pool of outgoing connections: at most one per node and traffic class, dialled on demand.
//!
//! Each dial runs in its own task, so a slow handshake completes even if every caller times out after 100 ms.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use holdfast_base::identity::certificate::cluster_name;
use holdfast_proto::id::{ClusterId, NodeId};
use quinn::{ClientConfig, Connecting, Connection, Endpoint, RecvStream, SendStream, VarInt};
use tokio::runtime::Handle;
use tokio::sync::watch;

use super::runtime::Affinity;
use super::serve::identify;
use super::wire::{CALL, lost, read_response, with_causes, write_frame};
use crate::address_book::{AddressBook, Admission, PeerAddress};
use crate::learners::Learners;
use crate::tls::dialled_name;
use crate::{Class, NetError};

/// Timeout for dialling one address. A handshake within a metro area takes milliseconds; the rest is margin for busy
/// machines.
pub(super) const DIAL_TIMEOUT: Duration = Duration::from_secs(2);

type DialOutcome = Option<Result<Connection, NetError>>;

/// The state of the connection for one node and class.
enum Slot {
    Idle,
    Dialling(watch::Receiver<DialOutcome>),
    Ready(Connection),
}

/// One socket and its outgoing connections.
pub(super) struct Dialler {
    pub(super) lane: crate::Lane,
    pub(super) endpoint: Endpoint,
    pub(super) clients: BTreeMap<Class, ClientConfig>,
    pub(super) cluster: ClusterId,
    pub(super) book: Arc<AddressBook>,
    pub(super) admission: Arc<Admission>,
    pub(super) runtime: Handle,
    pub(super) learners: Arc<Learners>,
    pub(super) slots: Slots,
}

#[derive(Default)]
pub(super) struct Slots(Mutex<BTreeMap<(NodeId, Class), Slot>>);

impl Slots {
    fn set(&self, to: NodeId, class: Class, slot: Slot) {
        self.0
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .insert((to, class), slot);
    }
}

impl Dialler {
    /// Sends a request on a new stream and reads the response.
    pub(super) async fn call(self: Arc<Self>, to: NodeId, class: Class, request: Bytes) -> Result<Bytes, NetError> {
        let (mut send, mut recv) = self.open(to, class, CALL).await?;
        write_frame(&mut send, to, class, request).await?;
        send.finish().map_err(|error| lost(to, &error))?;
        read_response(&mut recv, to, class).await
    }

    /// Opens a stream of the given kind. Redials once if the pooled connection is dead, which is safe because no
    /// request has been sent.
    pub(super) async fn open(
        self: &Arc<Self>,
        to: NodeId,
        class: Class,
        kind: u8,
    ) -> Result<(SendStream, RecvStream), NetError> {
        let first = self.connection(to, class).await?;
        match open_stream(&first, to, kind).await {
            Ok(streams) => Ok(streams),
            Err(_) => {
                first.close(VarInt::from_u32(0), b"");
                open_stream(&self.connection(to, class).await?, to, kind).await
            }
        }
    }

    /// The live connection to a node, if there is one.
    pub(super) fn live(&self, to: NodeId, class: Class) -> Option<Connection> {
        match self
            .slots
            .0
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .get(&(to, class))
        {
            Some(Slot::Ready(connection)) if connection.close_reason().is_none() => Some(connection.clone()),
            _ => None,
        }
    }

    async fn connection(self: &Arc<Self>, to: NodeId, class: Class) -> Result<Connection, NetError> {
        let mut dialled = match self.get_or_dial(to, class)? {
            Slot::Ready(connection) => return Ok(connection),
            Slot::Dialling(dialled) => dialled,
            Slot::Idle => return Err(shutting_down(to)),
        };
        let result = match dialled.wait_for(Option::is_some).await {
            Ok(result) => result.clone(),
            Err(_) => None,
        };
        result.unwrap_or_else(|| Err(shutting_down(to)))
    }

    /// Returns the open connection or the dial in progress, starting a dial if there is neither.
    fn get_or_dial(self: &Arc<Self>, to: NodeId, class: Class) -> Result<Slot, NetError> {
        if self.admission.is_removed(to) {
            return Err(NetError::Removed { node: to });
        }
        if self.admission.is_quarantined() {
            let why = "no member has responded since this node started".into();
            return Err(NetError::Unreachable { node: to, why });
        }
        let mut slots = self.slots.0.lock().unwrap_or_else(PoisonError::into_inner);
        let slot = slots.entry((to, class)).or_insert(Slot::Idle);
        match slot {
            Slot::Ready(connection) if connection.close_reason().is_none() => {
                return Ok(Slot::Ready(connection.clone()));
            }
            Slot::Dialling(dialled) => return Ok(Slot::Dialling(dialled.clone())),
            Slot::Ready(_) | Slot::Idle => {}
        }
        let (done, dialled) = watch::channel(None);
        *slot = Slot::Dialling(dialled.clone());
        drop(slots);
        let lane = self.clone();
        self.learners.runtime_of(to).unwrap_or(&self.runtime).spawn(async move {
            let result = lane.dial(to, class).await;
            lane.slots.set(
                to,
                class,
                match &result {
                    Ok(connection) => Slot::Ready(connection.clone()),
                    Err(_) => Slot::Idle,
                },
            );
            done.send_replace(Some(result));
        });
        Ok(Slot::Dialling(dialled))
    }

    async fn dial(&self, to: NodeId, class: Class) -> Result<Connection, NetError> {
        let Some(address) = self.book.addresses(to, self.lane).into_iter().next() else {
            return Err(NetError::NoAddress { node: to });
        };
        let attempt = async {
            let at = resolve(&address).await?;
            let affinity = Affinity::default();
            affinity.follow(to, &self.learners);
            let connecting = affinity.start(|| self.begin_handshake(at, class, &dialled_name(to, self.cluster)))?;
            connecting.await.map_err(|error| error.to_string())
        };
        let result = match tokio::time::timeout(DIAL_TIMEOUT, attempt).await {
            Ok(result) => result,
            Err(_) => Err("no response; check that UDP is not blocked".to_owned()),
        };
        result.map_err(|why| {
            self.book.failed(to, self.lane);
            NetError::Unreachable {
                node: to,
                why: format!("{why} (at {address})"),
            }
        })
    }

    pub(super) async fn connect(&self, at: SocketAddr, class: Class, name: &str) -> Result<Connection, String> {
        let connecting = self.begin_handshake(at, class, name)?;
        connecting.await.map_err(|error| error.to_string())
    }

    fn begin_handshake(&self, at: SocketAddr, class: Class, name: &str) -> Result<Connecting, String> {
        let config = self
            .clients
            .get(&class)
            .ok_or("traffic class is not served on this socket")?
            .clone();
        self.endpoint
            .connect_with(config, at, name)
            .map_err(|error| error.to_string())
    }

    /// Identifies the member at an address and records the address.
    pub(super) async fn discover(&self, address: &PeerAddress, class: Class) -> Result<NodeId, String> {
        let attempt = async {
            let at = resolve(address).await?;
            let connection = self.connect(at, class, &cluster_name(self.cluster)).await?;
            let (node, _) = identify(&connection).ok_or("peer certificate contains no node ID")?;
            connection.close(VarInt::from_u32(0), b"");
            self.book.observe(node, self.lane, at);
            Ok(node)
        };
        tokio::time::timeout(DIAL_TIMEOUT, attempt)
            .await
            .unwrap_or_else(|_| Err("no response; check that UDP is not blocked".into()))
    }
}

async fn open_stream(connection: &Connection, peer: NodeId, kind: u8) -> Result<(SendStream, RecvStream), NetError> {
    let unreachable = |error: &dyn std::error::Error| NetError::Unreachable {
        node: peer,
        why: with_causes(error),
    };
    let (mut send, recv) = connection.open_bi().await.map_err(|error| unreachable(&error))?;
    send.write_all(&[kind]).await.map_err(|error| unreachable(&error))?;
    Ok((send, recv))
}

pub(super) async fn resolve(address: &PeerAddress) -> Result<SocketAddr, String> {
    match address {
        PeerAddress::Heard(at) => Ok(*at),
        PeerAddress::Named(host, port) => {
            let found = tokio::net::lookup_host((host.as_str(), *port)).await;
            let mut found = found.map_err(|error| format!("cannot resolve {host}: {error}"))?;
            found.next().ok_or_else(|| format!("{host} has no address"))
        }
    }
}

fn shutting_down(node: NodeId) -> NetError {
    NetError::Unreachable {
        node,
        why: "local transport is shutting down".into(),
    }
}
