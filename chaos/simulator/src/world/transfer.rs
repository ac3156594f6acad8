//! Runs the production checkpoint store, replicator, receiver and watchers on the simulated disk and network.
//!
//! The store is reopened whenever the daemon starts. This module adds only wiring and injected bugs.

use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use holdfast_consensus::Propose;
use holdfast_executor::core::PrepareRequest;
use holdfast_executor::launch_config::CHECKPOINTS_DIR;
use holdfast_net::{Channel, Class, NetError, Refusal, Service, Transport};
use holdfast_proto::id::NodeId;
use holdfast_storage::disk::Disk as _;
use holdfast_storage::source::ReadState;
use holdfast_transfer::receive::Receiver;
use holdfast_transfer::replica::Replica;
use holdfast_transfer::replicator::Replicator;
use holdfast_transfer::runs::{RunPreparer, RunTransfers};
use holdfast_transfer::store::{Store, StoreError};
use holdfast_transfer::threads::Threads;
use holdfast_transfer::wire::{Reply, Request};

use super::cluster::Machine;
use crate::disk::SimulatedDisk;
use crate::mutant::Mutant;
use crate::net::Network;
use crate::runtime::{self, Simulated};

/// The directory of a node's checkpoint store.
pub const STORE: &str = "/checkpoints";

/// The bandwidth limit for checkpoint transfers, as in production.
const BULK_BYTES_PER_S: u64 = 1 << 30;

/// Simulated disk IO takes no time, so blocking calls run inline.
impl Threads for Simulated {
    async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Option<T> {
        Some(work())
    }
}

/// Starts a daemon's checkpoint transfers. Returns the executor's handle and the service for peer requests.
///
/// # Errors
/// When the store cannot be opened.
pub fn start(
    machine: &Machine,
    network: &Network,
    mutant: Option<Mutant>,
    state: ReadState,
    propose: Arc<dyn Propose>,
) -> Result<(RunTransfers<Simulated>, Arc<dyn Service>), StoreError> {
    let (node, host) = (machine.id, machine.host);
    let store = Arc::new(Store::open(Arc::new(machine.disk.clone()), PathBuf::from(STORE))?);
    let replica = Arc::new(Replica::new(node, state, propose));
    let receiver = Arc::new(Receiver::<Simulated>::new(store.clone(), replica.clone()));
    let transport: Arc<dyn Transport> = match mutant {
        Some(Mutant::HeldUnsent) => Arc::new(DiscardingTransport),
        _ => Arc::new(network.transport(host)),
    };
    let clock = Arc::new(machine.clock.clone());
    let replicator = Replicator::<Simulated>::new(node, store, transport, clock, BULK_BYTES_PER_S);
    runtime::spawn_on(host, RunTransfers::collect_garbage(replicator.clone(), replica.clone()));
    let spawn = Arc::new(move |task| drop(runtime::spawn_on(host, task)));
    let service: Arc<dyn Service> = match mutant {
        Some(Mutant::DamagedHeld) => Arc::new(CorruptingReceiver(receiver)),
        _ => receiver,
    };
    Ok((RunTransfers::new(replicator, replica, spawn), service))
}

/// Prepares a run's directory as in production: publishes the new fence, then restores the checkpoint.
///
/// # Errors
/// If a step fails, returns its error message.
pub async fn prepare(
    preparing: &RunPreparer<Simulated>,
    disk: &SimulatedDisk,
    request: &PrepareRequest,
    mutant: Option<Mutant>,
) -> Result<(), String> {
    let directory = request.folder.join(CHECKPOINTS_DIR);
    disk.create_dir(&directory).map_err(|error| error.to_string())?;
    let prepared = preparing.prepare(request.run.lease, request.fence, &directory).await;
    prepared.map_err(|error| error.to_string())?;
    if mutant == Some(Mutant::RestoreForgotten) {
        disk.remove_all(&directory).map_err(|error| error.to_string())?;
    }
    Ok(())
}

/// Injected bug: reports a checkpoint as replicated without sending it.
struct DiscardingTransport;

impl Transport for DiscardingTransport {
    fn call(&self, _: NodeId, _: Class, request: Bytes) -> BoxFuture<'static, Result<Bytes, NetError>> {
        let reply = match Request::decode(&request) {
            Ok((Request::Fence { fence, .. }, _)) => Reply::Fenced { shown: fence },
            Ok((Request::Offer { .. }, _)) => Reply::Held,
            _ => Reply::NotHeld,
        };
        Box::pin(std::future::ready(Ok(reply.encode(&[]))))
    }

    fn open(&self, node: NodeId, _: Class) -> BoxFuture<'static, Result<Channel, NetError>> {
        Box::pin(std::future::ready(Err(NetError::NoAddress { node })))
    }
}

/// Injected bug: corrupts a checkpoint in transit, but reports it as stored.
struct CorruptingReceiver(Arc<Receiver<Simulated>>);

impl Service for CorruptingReceiver {
    fn call(self: Arc<Self>, from: NodeId, message: Bytes) -> BoxFuture<'static, Result<Bytes, Refusal>> {
        Box::pin(async move {
            match Request::decode(&message) {
                Ok((request @ Request::Piece { .. }, body)) => {
                    let damaged: Vec<u8> = body.iter().map(|byte| !byte).collect();
                    self.0.handle(from, &request.encode(&damaged))
                }
                Ok((Request::Commit { .. }, _)) => self.0.handle(from, &message).map(|_| Reply::Held.encode(&[])),
                _ => self.0.handle(from, &message),
            }
        })
    }
}
