//! How saved work travels in a world: the product's store, courier, receiver and watchers, on the simulated disk and network.
//!
//! Each life of a node opens its store anew. The one rule: nothing here decides anything; only planted bugs are put between.

use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use holdfast_consensus::Propose;
use holdfast_executor::core::PrepareOrder;
use holdfast_executor::launch_config::CHECKPOINTS_DIR;
use holdfast_net::{Channel, Class, NetError, Refusal, Service, Transport};
use holdfast_proto::id::NodeId;
use holdfast_storage::disk::Disk as _;
use holdfast_storage::source::ReadState;
use holdfast_transfer::receive::Receiver;
use holdfast_transfer::replica::Replica;
use holdfast_transfer::replicator::Courier;
use holdfast_transfer::starts::{Preparing, Starts};
use holdfast_transfer::store::{Store, StoreError};
use holdfast_transfer::threads::Threads;
use holdfast_transfer::wire::{Reply, Request};

use super::cluster::Machine;
use crate::disk::SimulatedDisk;
use crate::mutant::Mutant;
use crate::net::Network;
use crate::runtime::{self, Simulated};

/// Where a node's store lies on its disk.
pub const STORE: &str = "/checkpoints";

/// Bytes a second that checkpoints may take, as in production.
const BULK_BYTES_PER_S: u64 = 1 << 30;

/// The disk of a simulation takes no time, so that work on it is done at once.
impl Threads for Simulated {
    async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Option<T> {
        Some(work())
    }
}

/// Starts the transfers of one life; gives what the executor needs of them, and what answers other nodes.
///
/// # Errors
/// When the store cannot be opened.
pub fn start(
    machine: &Machine,
    network: &Network,
    mutant: Option<Mutant>,
    state: ReadState,
    propose: Arc<dyn Propose>,
) -> Result<(Starts<Simulated>, Arc<dyn Service>), StoreError> {
    let (node, host) = (machine.id, machine.host);
    let store = Arc::new(Store::open(Arc::new(machine.disk.clone()), PathBuf::from(STORE))?);
    let known = Arc::new(Replica::new(node, state, propose));
    let receiver = Arc::new(Receiver::<Simulated>::new(store.clone(), known.clone()));
    let transport: Arc<dyn Transport> = match mutant {
        Some(Mutant::HeldUnsent) => Arc::new(Unsent),
        _ => Arc::new(network.transport(host)),
    };
    let clock = Arc::new(machine.clock.clone());
    let courier = Courier::<Simulated>::new(node, store, transport, clock, BULK_BYTES_PER_S);
    runtime::spawn_on(host, Starts::keep_house(courier.clone(), known.clone()));
    let spawn = Arc::new(move |task| drop(runtime::spawn_on(host, task)));
    let answers: Arc<dyn Service> = match mutant {
        Some(Mutant::DamagedHeld) => Arc::new(Credulous(receiver)),
        _ => receiver,
    };
    Ok((Starts::new(courier, known, spawn), answers))
}

/// Prepares the folder of a start as the product does: the coming fence is shown, then the saved state brought.
///
/// # Errors
/// The text of what failed.
pub async fn prepare(
    preparing: &Preparing<Simulated>,
    disk: &SimulatedDisk,
    order: &PrepareOrder,
    mutant: Option<Mutant>,
) -> Result<(), String> {
    let folder = order.folder.join(CHECKPOINTS_DIR);
    disk.create_dir(&folder).map_err(|error| error.to_string())?;
    let prepared = preparing.prepare(order.run.lease, order.fence, &folder).await;
    prepared.map_err(|error| error.to_string())?;
    if mutant == Some(Mutant::RestoreForgotten) {
        disk.remove_all(&folder).map_err(|error| error.to_string())?;
    }
    Ok(())
}

/// The planted bug "held by a store that was never sent it".
struct Unsent;

impl Transport for Unsent {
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

/// The planted bug "damaged on the way, and told as held".
struct Credulous(Arc<Receiver<Simulated>>);

impl Service for Credulous {
    fn call(self: Arc<Self>, from: NodeId, message: Bytes) -> BoxFuture<'static, Result<Bytes, Refusal>> {
        Box::pin(async move {
            match Request::decode(&message) {
                Ok((request @ Request::Piece { .. }, body)) => {
                    let damaged: Vec<u8> = body.iter().map(|byte| !byte).collect();
                    self.0.answer(from, &request.encode(&damaged))
                }
                Ok((Request::Commit { .. }, _)) => self.0.answer(from, &message).map(|_| Reply::Held.encode(&[])),
                _ => self.0.answer(from, &message),
            }
        })
    }
}
