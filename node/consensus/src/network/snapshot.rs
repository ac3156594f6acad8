//! Resumable snapshot transfer over [`Class::Snapshot`].
//!
//! The leader offers a snapshot, the follower replies with the offset to resume from, the leader streams chunks, and
//! the follower reports the result. A snapshot is installed only if it matches the offered digest. Timeouts ensure that
//! a slow follower ties up one channel, not the leader.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use holdfast_net::{Channel, Class, NetError, Transport};
use holdfast_proto::frame;
use holdfast_proto::id::NodeId;
use holdfast_storage::types::{LeaderId, Membership, Types, Vote};
use openraft::AsyncRuntime;
use openraft::errors::{NetworkError, StreamingError, Unreachable};
use openraft::raft::SnapshotResponse;

use super::rpc_error;
use crate::wire;
use crate::wire::{SnapshotChunk, SnapshotOffer, SnapshotOfferResponse, SnapshotResult, WireError, kind};

const CHUNK_BYTES: usize = 1024 * 1024;
/// Timeout for one chunk, the offer or its response.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for verification and installation after the last chunk.
const INSTALL_TIMEOUT: Duration = Duration::from_secs(600);

/// Snapshot data with its Raft metadata.
pub(super) type Snapshot<D> = openraft::Snapshot<LeaderId, Membership, D>;

/// Identifies a snapshot file by size and digest.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SnapshotFingerprint {
    /// File size.
    pub bytes: u64,
    /// BLAKE3 hash of the whole file.
    pub digest: [u8; 32],
}

/// Byte-level access to snapshots of type `D`. Methods may block, so they run on a blocking thread.
pub trait SnapshotFiles<D>: Send + Sync + 'static {
    /// Returns the size and digest of a local snapshot.
    fn describe(&self, snapshot: &D) -> io::Result<SnapshotFingerprint>;

    /// Reads a chunk at `offset`, up to the given length.
    fn read(&self, snapshot: &D, offset: u64, max_bytes: usize) -> io::Result<Bytes>;

    /// Starts or resumes receiving a snapshot. Returns the number of bytes already received.
    fn begin(&self, fingerprint: &SnapshotFingerprint) -> io::Result<u64>;

    /// Writes a chunk at `offset`, which must be the end of the previous chunk.
    fn write(&self, fingerprint: &SnapshotFingerprint, offset: u64, chunk: &Bytes) -> io::Result<()>;

    /// Verifies the snapshot and makes it durable. Discards it and returns `None` if it does not match the offer.
    fn finish(&self, fingerprint: &SnapshotFingerprint) -> io::Result<Option<D>>;
}

/// Sends `snapshot` to `to`, and waits until it is installed there.
pub(super) async fn send<RT, D>(
    to: NodeId,
    transport: &dyn Transport,
    files: Arc<dyn SnapshotFiles<D>>,
    vote: Vote,
    snapshot: Snapshot<D>,
) -> Result<SnapshotResponse<Types<RT>>, StreamingError<Types<RT>>>
where
    RT: AsyncRuntime,
    D: Clone + Send + Sync + 'static,
{
    let net_error = |error: &NetError| StreamingError::from(rpc_error::<RT>(error));
    let io_error = |error: io::Error| StreamingError::Unreachable(Unreachable::new(&error));
    let data = snapshot.snapshot;
    let (task_files, task_data) = (files.clone(), data.clone());
    let fingerprint = blocking::<RT, _>(move || task_files.describe(&task_data))
        .await
        .map_err(io_error)?;

    let mut channel = transport
        .open(to, Class::Snapshot)
        .await
        .map_err(|error| net_error(&error))?;
    let offer = wire::snapshot_offer(&vote, &snapshot.meta, fingerprint.bytes, fingerprint.digest);
    channel
        .sink
        .send(frame::encode(kind::SNAPSHOT_OFFER, &offer))
        .await
        .map_err(|error| net_error(&error))?;
    let response = next::<RT>(&mut channel, to, CHUNK_TIMEOUT)
        .await
        .map_err(|error| net_error(&error))?;
    let mut offset = match read::<RT, SnapshotOfferResponse>(kind::SNAPSHOT_OFFER_RESPONSE, &response)? {
        SnapshotOfferResponse::HigherVote(vote) => return Ok(SnapshotResponse::new(vote.into())),
        SnapshotOfferResponse::From(offset) => offset,
    };

    while offset < fingerprint.bytes {
        let (files, data) = (files.clone(), data.clone());
        let bytes = blocking::<RT, _>(move || files.read(&data, offset, CHUNK_BYTES))
            .await
            .map_err(io_error)?;
        if bytes.is_empty() {
            return Err(io_error(io::Error::new(
                io::ErrorKind::UnexpectedEof,
                "snapshot file was truncated",
            )));
        }
        let chunk = SnapshotChunk {
            offset,
            bytes: bytes.clone(),
        };
        let sending = channel.sink.send(frame::encode(kind::SNAPSHOT_CHUNK, &chunk));
        match RT::timeout(CHUNK_TIMEOUT, sending).await {
            Ok(sent) => sent.map_err(|error| net_error(&error))?,
            Err(_) => return Err(NetworkError::from_string(format!("snapshot transfer to node {to} stalled")).into()),
        }
        offset += bytes.len() as u64;
    }
    channel.sink.finish().await.map_err(|error| net_error(&error))?;

    let result = next::<RT>(&mut channel, to, INSTALL_TIMEOUT)
        .await
        .map_err(|error| net_error(&error))?;
    match read::<RT, SnapshotResult>(kind::SNAPSHOT_RESULT, &result)? {
        SnapshotResult::Installed(vote) => Ok(SnapshotResponse::new(vote.into())),
        SnapshotResult::Damaged => Err(NetworkError::from_string(format!("corrupt snapshot at node {to}")).into()),
    }
}

/// Why a snapshot could not be received.
#[derive(Debug, thiserror::Error)]
pub(super) enum ReceiveError {
    /// The connection failed or timed out.
    #[error("the snapshot transfer ended early")]
    Net(#[from] NetError),
    /// A message could not be decoded.
    #[error(transparent)]
    Wire(#[from] WireError),
    /// The disk failed.
    #[error("cannot store the snapshot")]
    Io(#[from] io::Error),
    /// A chunk has the wrong offset or an invalid length.
    #[error("snapshot chunk starts at offset {got}, expected {expected}")]
    OutOfOrder {
        /// The chunk's offset.
        got: u64,
        /// The number of bytes received so far.
        expected: u64,
    },
    /// The sender is not the leader named in the offer.
    #[error("snapshot sender does not match the leader in its offer")]
    Forged,
    /// Consensus has stopped.
    #[error("this replica has stopped")]
    Stopped,
}

/// The replica that installs a received snapshot.
pub(super) trait Install<D>: Sync {
    /// Returns this replica's vote if it is higher than the sender's.
    fn higher_vote(&self, vote: &Vote) -> Option<Vote>;

    /// Installs the snapshot and returns the replica's vote.
    fn install(&self, offer: SnapshotOffer, snapshot: D) -> BoxFuture<'_, Result<Vote, ReceiveError>>;
}

/// Receives and installs one snapshot.
pub(super) async fn receive<RT, D>(
    from: NodeId,
    mut channel: Channel,
    files: Arc<dyn SnapshotFiles<D>>,
    replica: &impl Install<D>,
) -> Result<(), ReceiveError>
where
    RT: AsyncRuntime,
    D: Clone + Send + Sync + 'static,
{
    let offer = next::<RT>(&mut channel, from, CHUNK_TIMEOUT).await?;
    let offer: SnapshotOffer = frame::decode(kind::SNAPSHOT_OFFER, &offer).map_err(WireError::from)?;
    if offer.vote.node != from.0 {
        return Err(ReceiveError::Forged);
    }
    if let Some(higher) = replica.higher_vote(&offer.vote.into()) {
        let response = SnapshotOfferResponse::HigherVote((&higher).into());
        channel
            .sink
            .send(frame::encode(kind::SNAPSHOT_OFFER_RESPONSE, &response))
            .await?;
        return Ok(channel.sink.finish().await?);
    }

    let fingerprint = SnapshotFingerprint {
        bytes: offer.bytes,
        digest: offer.digest,
    };
    let task_files = files.clone();
    let mut offset = blocking::<RT, _>(move || task_files.begin(&fingerprint)).await?;
    channel
        .sink
        .send(frame::encode(
            kind::SNAPSHOT_OFFER_RESPONSE,
            &SnapshotOfferResponse::From(offset),
        ))
        .await?;
    while offset < fingerprint.bytes {
        let chunk = next::<RT>(&mut channel, from, CHUNK_TIMEOUT).await?;
        let chunk: SnapshotChunk = frame::decode(kind::SNAPSHOT_CHUNK, &chunk).map_err(WireError::from)?;
        let length = chunk.bytes.len() as u64;
        if chunk.offset != offset || length == 0 || length > fingerprint.bytes - offset {
            return Err(ReceiveError::OutOfOrder {
                got: chunk.offset,
                expected: offset,
            });
        }
        let files = files.clone();
        blocking::<RT, _>(move || files.write(&fingerprint, chunk.offset, &chunk.bytes)).await?;
        offset += length;
    }

    let task_files = files.clone();
    let result = match blocking::<RT, _>(move || task_files.finish(&fingerprint)).await? {
        None => SnapshotResult::Damaged,
        Some(snapshot) => SnapshotResult::Installed((&replica.install(offer, snapshot).await?).into()),
    };
    channel.sink.send(frame::encode(kind::SNAPSHOT_RESULT, &result)).await?;
    Ok(channel.sink.finish().await?)
}

async fn next<RT: AsyncRuntime>(channel: &mut Channel, peer: NodeId, wait: Duration) -> Result<Bytes, NetError> {
    let lost = |why: &str| NetError::Lost {
        node: peer,
        why: why.into(),
    };
    match RT::timeout(wait, channel.source.next()).await {
        Ok(Ok(Some(frame))) => Ok(frame),
        Ok(Ok(None)) => Err(lost("snapshot stream closed by peer")),
        Ok(Err(error)) => Err(error),
        Err(_) => Err(lost("snapshot transfer stalled")),
    }
}

fn read<RT, T>(kind: u16, bytes: &[u8]) -> Result<T, StreamingError<Types<RT>>>
where
    RT: AsyncRuntime,
    T: rkyv::Archive,
    T::Archived: for<'a> rkyv::bytecheck::CheckBytes<rkyv::api::high::HighValidator<'a, rkyv::rancor::Error>>
        + rkyv::Deserialize<T, rkyv::api::high::HighDeserializer<rkyv::rancor::Error>>,
{
    frame::decode(kind, bytes).map_err(|error| Unreachable::new(&error).into())
}

/// Runs file IO on a blocking thread.
async fn blocking<RT, T>(operation: impl FnOnce() -> io::Result<T> + Send + 'static) -> io::Result<T>
where
    RT: AsyncRuntime,
    T: Send + 'static,
{
    RT::spawn_blocking(operation).await?
}

released_names!(network::snapshot);
