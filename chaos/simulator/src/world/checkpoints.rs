//! Runs the production checkpoint engine on the simulated disk and network, with optional injected bugs.

use std::io;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use holdfast_checkpoint::platform::{End, Kind, Platform, Stat};
use holdfast_checkpoint::runtime::Runtime;
use holdfast_checkpoint::wire::{Reply, Request};
use holdfast_checkpoint::{Engine, Setup};
use holdfast_consensus::{Outcome, Propose};
use holdfast_executor::launch_config::CHECKPOINTS_DIR;
use holdfast_net::{Channel, Class, NetError, Transport};
use holdfast_proto::checkpoint::CheckpointChange;
use holdfast_proto::command::{Command, Envelope};
use holdfast_proto::id::{Incarnation, NodeId};
use holdfast_proto::placement::Exit;
use holdfast_storage::disk::{Disk as _, Open};
use holdfast_storage::source::ReadState;

use super::checkpoint_files::EXECUTOR;
use super::cluster::{Cluster, Machine};
use super::supervisors::Supervisors;
use crate::disk::SimulatedDisk;
use crate::mutant::Mutant;
use crate::runtime::{self, Simulated};

pub(super) const STORES: &str = "/checkpoints/chunks";
/// Disk pressure: each node reports a full disk for one period per cycle, and evicts replicas. Writes still succeed.
const PRESSURE_PERIOD_NS: u64 = 4_000_000_000;
const PRESSURE_CYCLE_PERIODS: u64 = 4;

pub(super) fn start(
    cluster: &Cluster,
    machine: &Machine,
    incarnation: Incarnation,
    state: ReadState,
    propose: Arc<dyn Propose>,
) -> Arc<Engine> {
    let host = machine.host;
    let transport = Arc::new(cluster.network.transport(host));
    Engine::start(Setup {
        node: machine.id,
        incarnation,
        state,
        propose: if cluster.mutant == Some(Mutant::ShardDropped) {
            Arc::new(FirstShardOnly(propose))
        } else {
            propose
        },
        transport: match cluster.mutant {
            Some(mutant @ (Mutant::HeldUnsent | Mutant::DamagedHeld)) => Arc::new(FalseAckTransport(transport, mutant)),
            _ => transport,
        },
        clock: Arc::new(machine.clock.clone()),
        disk: Arc::new(machine.disk.clone()),
        platform: Arc::new(Files(machine.disk.clone(), machine.supervisors.clone(), machine.id)),
        verbs: None,
        runtime: Runtime::new::<Simulated>(Arc::new(move |task| drop(runtime::spawn_on(host, task)))),
        stores: STORES.into(),
        runs: EXECUTOR.into(),
    })
}

/// Simulated workloads write each file instantly and never rewrite it, so no file is ever open and its size suffices to
/// detect a change.
struct Files(SimulatedDisk, Supervisors, NodeId);

impl Platform for Files {
    fn list(&self, root: &Path) -> io::Result<Vec<Stat>> {
        let mut found = Vec::new();
        for step in self.0.list(root).unwrap_or_default() {
            for name in self.0.list(&root.join(&step))? {
                found.push(self.stat(root, &format!("{step}/{name}"))?);
            }
        }
        Ok(found)
    }

    fn stat(&self, root: &Path, path: &str) -> io::Result<Stat> {
        let bytes = self.0.open_beneath(root, path)?.size()?;
        Ok(Stat {
            path: path.to_owned(),
            kind: Kind::File,
            bytes,
            modified_ns: 0,
            // The value that is compared to detect a change.
            stamp: bytes,
        })
    }

    fn is_open(&self, _: &Path, _: &str) -> bool {
        false
    }

    fn set_modified(&self, _: &Path, _: u64) -> io::Result<()> {
        Ok(())
    }

    fn sync(&self, run: &Path, _: Option<&[String]>) -> io::Result<()> {
        if !self.1.ran_since_boot(run) {
            return Err(io::ErrorKind::NotFound.into());
        }
        let root = run.join(CHECKPOINTS_DIR);
        for stat in self.list(&root)? {
            let path = root.join(stat.path);
            self.0.open(&path, Open::Read)?.sync_data()?;
            let mut directories = path.ancestors().skip(1).take_while(|above| above.starts_with(run));
            directories.try_for_each(|directory| self.0.sync_dir(directory))?;
        }
        Ok(())
    }

    fn capacity(&self, _: &Path) -> u64 {
        100
    }

    /// Returns the free space.
    fn room(&self, directory: &Path) -> u64 {
        let is_full =
            runtime::elapsed_ns() / PRESSURE_PERIOD_NS % PRESSURE_CYCLE_PERIODS == self.2.0 % PRESSURE_CYCLE_PERIODS;
        if is_full && directory == Path::new(STORES) {
            0
        } else {
            u64::MAX
        }
    }

    /// Classifies how a run ended. `Vanished` means that unsynced data may be gone.
    fn end(&self, run: &Path, exit: &Exit) -> End {
        match exit {
            _ if !self.1.ran_since_boot(run) => End::Vanished,
            Exit::Code(0) => End::Clean,
            Exit::Code(_) | Exit::Stopped => End::Interrupted,
            _ => End::Vanished,
        }
    }
}

/// Reports replication as done, although it was never requested or its data was damaged.
struct FalseAckTransport(Arc<dyn Transport>, Mutant);

impl Transport for FalseAckTransport {
    fn call(&self, to: NodeId, class: Class, message: Bytes) -> BoxFuture<'static, Result<Bytes, NetError>> {
        let (inner, unsent) = (self.0.clone(), self.1 == Mutant::HeldUnsent);
        Box::pin(async move {
            match Request::decode(&message) {
                Ok(Request::Replicate { .. }) if unsent => Ok(Reply::Done.encode()),
                Ok(Request::Replicate { .. }) => inner.call(to, class, message).await.or(Ok(Reply::Done.encode())),
                Ok(Request::Read { .. }) => {
                    Ok(inner.call(to, class, message).await?.iter().map(|byte| !byte).collect())
                }
                _ => inner.call(to, class, message).await,
            }
        })
    }

    fn open(&self, to: NodeId, class: Class) -> BoxFuture<'static, Result<Channel, NetError>> {
        self.0.open(to, class)
    }
}

/// Injected bug: commits a gang's checkpoint with only its first shard.
struct FirstShardOnly(Arc<dyn Propose>);

impl Propose for FirstShardOnly {
    fn propose(&self, mut envelope: Envelope) -> BoxFuture<'_, Outcome> {
        if let Command::ChangeCheckpoints { change, .. } = &mut envelope.command
            && let CheckpointChange::Commit { checkpoint, .. } = &mut **change
        {
            checkpoint.shards.truncate(1);
            checkpoint.contents = None;
        }
        self.0.propose(envelope)
    }
}
