//! Shared volumes: mounts them, copies files to and from them, and creates their roots.

pub(crate) mod keeper;

use std::io::{self, Read, Write};
use std::path::Path;
use std::process::Stdio;
use std::sync::Arc;

use holdfast_client::job_backend::JobError;
use holdfast_client::wire::job::{Control, Frame};
use holdfast_executor::supervisor::setup::{Identity, Pinned};
use holdfast_proto::command::by_node;
use holdfast_proto::id::LeaseId;
use holdfast_proto::node::NodeStatus;
use holdfast_proto::volume::shared::{Measurement, SharedRoot};
use holdfast_proto::volume::{VolumeAction, VolumeName};
use serde::de::DeserializeOwned;
use tokio::sync::mpsc::Receiver;

use crate::admission::Input;
use crate::context::JobContext;
use crate::remote::{self, Location, Operation, call_at, create_root_here};
use crate::voter::{self, Request};
use crate::{tool, volume_files};

/// Ample for a request to a file system's quota server.
const QUOTA_TIMEOUT_MS: u64 = 60_000;

/// What the replicated state says of a shared volume.
pub(crate) struct SharedVolume {
    name: VolumeName,
    location: Location,
    quota_command: Option<String>,
    bytes: u64,
    warning: Option<String>,
    /// The size that its tenant's quota allows it.
    limit: Option<u64>,
}

/// Runs an operation that takes as long as it has files. `pipe` gets its standard streams. Blocks.
fn run<T: DeserializeOwned>(
    context: &JobContext,
    root: &str,
    operation: &Operation,
    pipe: impl FnOnce(std::process::ChildStdin, std::process::ChildStdout) -> io::Result<()>,
) -> io::Result<T> {
    let mut command = tool::command(tool::OWN_PROGRAM.as_ref(), "/".as_ref());
    command.stdin(Stdio::piped()).stdout(Stdio::piped());
    let (mut child, result) = operation.spawn(command)?;
    let piped = (child.stdin.take().zip(child.stdout.take())).map_or(Ok(()), |(input, output)| pipe(input, output));
    child.wait()?;
    let result = remote::result_of(result).map_err(|failure| failure.of(context, root));
    // A helper that fails closes its input, and its own error says why.
    match piped {
        Err(error) if error.kind() != io::ErrorKind::BrokenPipe || result.is_ok() => Err(error),
        _ => result,
    }
}

impl SharedVolume {
    /// `None` for a volume that has snapshots.
    pub(crate) fn find(context: &JobContext, id: LeaseId) -> io::Result<Option<Self>> {
        let state = (context.state)();
        let volume = volume_files::find(&state, id)?;
        Ok(state.root_of(volume).map(|(root, shared)| Self {
            name: volume.name.clone(),
            location: Location {
                root: root.directory(),
                directory: shared.directory.clone(),
                owner: state.sandbox_uid(&volume.name.tenant),
            },
            quota_command: root.quota_command.clone(),
            bytes: state.volume_bytes(volume),
            warning: volume.status.warning.clone(),
            limit: state.shared_limit(volume),
        }))
    }

    pub(crate) fn is_over_quota(&self) -> bool {
        self.limit.is_some_and(|limit| self.bytes > limit)
    }

    fn path(&self) -> std::path::PathBuf {
        Path::new(&self.location.root).join(&self.location.directory)
    }

    /// Creates its directory if needed, and returns its identity, and whether it is empty. Blocks.
    fn open(&self, context: &JobContext) -> io::Result<(Identity, bool)> {
        let (root, operation) = (&self.location.root, Operation::Open(self.location.clone()));
        call_at(context, root, &operation).map_err(|failure| failure.of(context, root))
    }

    /// Makes it ready for a writer, and returns it for a container's mount `name`. Blocks.
    pub(crate) fn pin(&self, context: &JobContext, name: String) -> io::Result<Pinned> {
        let (identity, is_empty) = self.open(context)?;
        // The limit must precede the first write. If this fails, so does the next measurement, which reports it.
        if is_empty && let Some(Err(error)) = self.apply_quota(context) {
            tracing::warn!(%error, volume = %self.name, "the quota command failed");
        }
        Ok(Pinned {
            source: self.path(),
            name,
            identity,
        })
    }

    /// Runs the operator's quota command, if there is one, and returns the size that it prints, if it prints one.
    fn apply_quota(&self, context: &JobContext) -> Option<io::Result<Option<u64>>> {
        let mut command = tool::command(self.quota_command.as_ref()?.as_ref(), "/".as_ref());
        // Most file systems read a limit of zero as none.
        let limit = self.limit.map_or(0, |limit| limit.max(1));
        command
            .env("PATH", crate::oci::DEFAULT_PATH)
            .arg(self.path())
            .arg(limit.to_string());
        let output = tool::run(&mut command, tool::timeout(&*context.clock, QUOTA_TIMEOUT_MS));
        Some(output.and_then(|output| {
            match String::from_utf8_lossy(&output).trim() {
                "" => Ok(None),
                text => (text.parse().map(Some))
                    .map_err(|_| io::Error::other(format!("it printed {text:.80?} instead of a number of bytes"))),
            }
        }))
    }

    /// Proposes a size, if the log has another. Blocks.
    fn report(&self, context: &JobContext, bytes: u64, warning: Option<String>) {
        if (bytes, &warning) != (self.bytes, &self.warning) {
            let size = Measurement::new(context.node, self.location.directory.clone(), bytes, warning);
            let command = by_node(context.node, VolumeAction::Measure(size).on(self.name.clone()));
            let outcome = context.runtime.block_on(context.propose.propose(command));
            tracing::debug!(?outcome, "reported the size of a shared volume");
        }
    }

    /// Writes a path as a tar archive. Blocks.
    pub(crate) fn download(&self, context: &JobContext, path: &str, out: &mut dyn Write) -> io::Result<()> {
        self.open(context)?;
        let operation = Operation::Download(self.location.clone(), path.to_owned());
        run(context, &self.location.root, &operation, |_, mut archive| {
            // The response begins now. A client waits only briefly for that, and a file may be locked for minutes.
            if archive.read(&mut [0])? > 0 {
                out.flush()?;
            }
            io::copy(&mut archive, out).map(drop)
        })
    }

    /// Serves one upload. Blocks.
    pub(crate) fn upload(&self, context: &JobContext, id: LeaseId, frames: Receiver<Frame>) -> io::Result<()> {
        let mut input = Input::confirmed(context, frames);
        let Frame::Control(Control::Put(path)) = input.next()? else {
            return Err(io::Error::other("the first message must be `put`"));
        };
        self.pin(context, String::new())?;
        let bytes_max = self.limit.map_or(u64::MAX, |limit| limit.saturating_sub(self.bytes));
        let operation = Operation::Upload(self.location.clone(), path, bytes_max);
        let added: u64 = run(context, &self.location.root, &operation, |mut archive, _| {
            io::copy(&mut input, &mut archive).map(drop)
        })?;
        // An estimate, so that the next upload cannot pass the quota. It makes the keeper measure the volume. It stays
        // within the limit, because only a measurement may stop a lease.
        if let Some(now) = Self::find(context, id)? {
            let estimate = self.bytes.saturating_add(added).min(now.limit.unwrap_or(u64::MAX));
            now.report(context, estimate.max(now.bytes), now.warning.clone());
        }
        Ok(())
    }
}

/// Creates a root's directory on the first node that has its file system. Returns this node's error if none has.
pub(crate) async fn create_root(
    context: Arc<JobContext>,
    root: SharedRoot,
    may_be_local: bool,
) -> Result<(), JobError> {
    let state = (context.state)();
    let ready = state.present_nodes().filter(|node| node.status == NodeStatus::Ready);
    let others = Vec::from_iter(ready.map(|node| node.spec.node).filter(|node| *node != context.node));
    let request = Request::CreateRoot(root.clone(), may_be_local);
    drop(state);
    let here = move |context: &JobContext| create_root_here(context, &root, may_be_local);
    let Err(error) = context.blocking(request.work(), here).await else {
        return Ok(());
    };
    // One at a time: if nodes have different file systems there, only one may become the root.
    for node in others {
        if voter::call(&context, node, 0, &request).await.is_ok() {
            return Ok(());
        }
    }
    Err(error)
}
