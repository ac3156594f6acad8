//! Authenticated transport between nodes.
//!
//! [`Transport`] sends requests and a [`Service`] responds. Neither depends on a runtime, so the simulator carries the same
//! traffic as [`quic`] does in production. A service learns its peer's identity from the TLS certificate, never from a message.
//!
//! Payloads are opaque. Order is preserved within one [`Channel`] only, and a call that failed may still have been executed.
//!
//! [`egress`] restricts the HTTP requests that a node sends on behalf of tenants.

#[macro_use]
mod compat;

pub mod address_book;
pub mod connection_limit;
pub mod egress;
#[doc(hidden)]
pub mod learners;
#[doc(hidden)]
pub mod linger;
#[doc(hidden)]
pub mod memory;
pub mod quic;
pub mod rate_limit;
#[doc(hidden)]
pub mod reach;
pub mod router;
pub mod tls;

use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use holdfast_proto::id::NodeId;

/// The ALPN protocol of client connections.
pub const CLIENT_ALPN: &[u8] = b"holdfast/client/1";

/// A traffic class. Each has its own connections, to avoid head-of-line blocking.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Class {
    /// Votes, appends, heartbeats.
    Raft,
    /// Forwarded commands, read indexes and other requests to the leader.
    Control,
    /// Raft snapshots.
    Snapshot,
    /// Events that a replica lacks.
    Events,
    /// Node-lease renewals.
    Lease,
    /// Checkpoints and other bulk data.
    Transfer,
    /// Requests to services' instances, and gateways' load reports.
    Gateway,
}

/// One of a node's three UDP sockets. Node-lease renewals and bulk data never share Raft's.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Lane {
    /// Raft, control, snapshots.
    Main,
    /// Node-lease renewals.
    Lease,
    /// Transfers, events and gateway traffic.
    Bulk,
}

impl Class {
    /// The classes that every release supports.
    pub const ALL: [Self; 6] = [
        Self::Raft,
        Self::Control,
        Self::Snapshot,
        Self::Events,
        Self::Lease,
        Self::Transfer,
    ];

    /// [`Self::ALL`], plus the classes that older releases lack.
    pub(crate) fn supported() -> impl Iterator<Item = Self> {
        Self::ALL.into_iter().chain([Self::Gateway])
    }

    /// The ALPN protocol name. Its version increases with incompatible wire changes.
    pub fn alpn(self) -> &'static [u8] {
        match self {
            Self::Raft => b"holdfast/raft/1",
            Self::Control => b"holdfast/control/1",
            Self::Snapshot => b"holdfast/snapshot/1",
            Self::Events => b"holdfast/events/1",
            Self::Lease => b"holdfast/lease/1",
            Self::Transfer => b"holdfast/transfer/1",
            Self::Gateway => b"holdfast/gateway/1",
        }
    }

    /// Looks up a class by its ALPN protocol name.
    pub fn from_alpn(alpn: &[u8]) -> Option<Self> {
        Self::supported().find(|class| class.alpn() == alpn)
    }

    /// The socket that carries this class.
    pub fn lane(self) -> Lane {
        match self {
            Self::Raft | Self::Control | Self::Snapshot => Lane::Main,
            Self::Lease => Lane::Lease,
            Self::Transfer | Self::Events | Self::Gateway => Lane::Bulk,
        }
    }

    /// The maximum frame size. A larger frame ends the stream before any of it is buffered.
    pub fn frame_bytes_max(self) -> usize {
        match self {
            // An append carries up to 4,096 entries, and its sender bounds the bytes. Events are sent in whole entries,
            // and one may fill half a segment.
            Self::Raft | Self::Events => 64 * 1024 * 1024,
            Self::Control => 8 * 1024 * 1024,
            // The listing of a checkpoint directory is one frame.
            Self::Transfer => 64 * 1024 * 1024,
            Self::Snapshot | Self::Gateway => 4 * 1024 * 1024,
            Self::Lease => 64 * 1024,
        }
    }
}

/// A failure to send a request or receive its response.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum NetError {
    /// No address is known.
    #[error("no address is known for node {node}")]
    NoAddress {
        /// The node.
        node: NodeId,
    },
    /// Connecting failed, so nothing was sent.
    #[error("cannot reach node {node}: {why}")]
    Unreachable {
        /// The node.
        node: NodeId,
        /// The cause.
        why: String,
    },
    /// The node was removed from the cluster, so nothing was sent.
    #[error("node {node} was removed from the cluster")]
    Removed {
        /// The node.
        node: NodeId,
    },
    /// The connection was lost. The call may or may not have been executed.
    #[error("lost connection to node {node}: {why}")]
    Lost {
        /// The node.
        node: NodeId,
        /// The cause.
        why: String,
    },
    /// The peer rejected the request.
    #[error("node {node} rejected the request: {why}")]
    Refused {
        /// The node.
        node: NodeId,
        /// Its reason.
        why: String,
    },
    /// A frame exceeds its class's limit.
    #[error("a frame of {bytes} bytes exceeds the limit of {limit}")]
    TooLarge {
        /// Its length.
        bytes: u64,
        /// The limit.
        limit: usize,
    },
}

impl NetError {
    /// Whether the request is known never to have reached the peer.
    pub fn is_unsent(&self) -> bool {
        matches!(
            self,
            Self::NoAddress { .. } | Self::Unreachable { .. } | Self::Removed { .. }
        )
    }
}

/// A service's reason for rejecting a request. The caller receives it as [`NetError::Refused`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Refusal(pub String);

/// The client side of node-to-node RPC, shared between tasks.
pub trait Transport: Send + Sync + 'static {
    /// Sends a request and waits for the response. There is no timeout; drop the future to cancel.
    fn call(&self, to: NodeId, class: Class, request: Bytes) -> BoxFuture<'static, Result<Bytes, NetError>>;

    /// Opens an ordered stream of frames in both directions.
    fn open(&self, to: NodeId, class: Class) -> BoxFuture<'static, Result<Channel, NetError>>;
}

/// An ordered, bidirectional stream of frames. Dropping an unfinished half resets it.
pub struct Channel {
    /// Frames to the peer.
    pub sink: Box<dyn FrameSink>,
    /// Frames from the peer.
    pub source: Box<dyn FrameSource>,
}

/// The sending half of a channel.
pub trait FrameSink: Send {
    /// Sends one frame, waiting under backpressure.
    fn send(&mut self, frame: Bytes) -> BoxFuture<'_, Result<(), NetError>>;

    /// Ends the stream cleanly.
    fn finish(&mut self) -> BoxFuture<'_, Result<(), NetError>>;
}

/// The receiving half of a channel.
pub trait FrameSource: Send {
    /// The next frame, or `None` once the peer has finished. Not cancel-safe: a dropped future may lose part of a
    /// frame.
    fn next(&mut self) -> BoxFuture<'_, Result<Option<Bytes>, NetError>>;
}

/// The server side of one traffic class.
pub trait Service: Send + Sync + 'static {
    /// Handles a request from node `from`.
    fn call(self: Arc<Self>, from: NodeId, request: Bytes) -> BoxFuture<'static, Result<Bytes, Refusal>>;

    /// Serves a channel from node `from` until it ends. The default drops it.
    fn channel(self: Arc<Self>, from: NodeId, channel: Channel) -> BoxFuture<'static, ()> {
        let _ = from;
        drop(channel);
        Box::pin(std::future::ready(()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn alpn_names_round_trip() {
        for class in Class::supported() {
            assert_eq!(Class::from_alpn(class.alpn()), Some(class));
        }
        assert_eq!(Class::from_alpn(b"h2"), None);
    }
}
