//! The RDMA data path. The receiver requests chunks over QUIC, and the holder writes them into the receiver's registered buffer.
//!
//! Each link is a reliable queue pair with one buffer, and carries one read at a time.

#[cfg(feature = "rdma")]
mod ibverbs;

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex};

use holdfast_proto::host::RdmaPort;
use holdfast_proto::id::NodeId;

use crate::lock;

/// Maximum size of one read, over RDMA or QUIC.
pub(crate) const READ_BYTES: u64 = 2 << 20;
/// Maximum links that a sender keeps, across all receivers. Each pins one buffer.
const LINKS_MAX: usize = 32;
const LINK_IDLE_MS: u64 = 30_000;

/// The parameters for connecting to a queue pair and writing into its buffer.
#[derive(Debug, Clone, Copy, Default, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
pub struct Address {
    gid: [u8; 16],
    lid: u16,
    /// An `ibv_mtu` enum value.
    mtu: u32,
    pub(crate) queue_pair: u32,
    buffer: u64,
    key: u32,
}

/// An RDMA provider. All calls block.
pub trait Verbs: Send + Sync + 'static {
    /// Creates a queue pair and registers its buffer.
    fn open(&self, port: &RdmaPort) -> io::Result<Box<dyn QueuePair>>;
}

/// One end of a link. It must not be used again after an error.
pub trait QueuePair: Send {
    /// Returns the address for the peer to connect to.
    fn address(&self) -> Address;
    /// Connects to the other end.
    fn connect(&mut self, peer: Address) -> io::Result<()>;
    /// Writes into the other end's buffer and waits for the completion.
    fn write(&mut self, data: &[u8]) -> io::Result<()>;
    /// Copies the start of this end's buffer, so that the peer cannot change it after verification.
    fn received(&self, bytes: usize) -> Vec<u8>;
}

/// Returns libibverbs, if this build has the `rdma` feature.
pub fn system() -> Option<Arc<dyn Verbs>> {
    #[cfg(feature = "rdma")]
    return Some(Arc::new(ibverbs::Ibverbs));
    #[cfg(not(feature = "rdma"))]
    None
}

/// A link with the time of its last use.
type Idle = (u64, Box<dyn QueuePair>);

/// The holder's ends of links, between reads.
#[derive(Default)]
pub(crate) struct Links(Mutex<BTreeMap<(NodeId, u64), Idle>>);

impl Links {
    /// Keeps a link, in place of the least recently used one if there are too many.
    pub(crate) fn put(&self, peer: NodeId, link: u64, pair: Box<dyn QueuePair>, now_ms: u64) {
        let mut links = lock(&self.0);
        let oldest = links
            .iter()
            .min_by_key(|(_, (used_ms, _))| *used_ms)
            .map(|(key, _)| *key);
        if let Some(oldest) = oldest.filter(|_| links.len() == LINKS_MAX) {
            links.remove(&oldest);
        }
        links.insert((peer, link), (now_ms, pair));
    }

    pub(crate) fn write(&self, peer: NodeId, link: u64, data: &[u8], now_ms: u64) -> io::Result<()> {
        let (_, mut pair) = lock(&self.0)
            .remove(&(peer, link))
            .ok_or_else(|| io::Error::other("the RDMA link is closed"))?;
        pair.write(data)?;
        self.put(peer, link, pair, now_ms);
        Ok(())
    }

    pub(crate) fn prune(&self, now_ms: u64) {
        lock(&self.0).retain(|_, (used_ms, _)| now_ms < *used_ms + LINK_IDLE_MS);
    }
}
