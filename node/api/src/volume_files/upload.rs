//! Passes an upload to a node that holds the volume, and commits the snapshot that it builds. A worker cannot commit for a tenant.

use axum::http::HeaderMap;
use holdfast_client::connection;
use holdfast_client::wire::job::{Control, Frame};
use holdfast_proto::id::LeaseId;
use holdfast_proto::rejection::Rejection;
use holdfast_proto::volume::{VolumeAction, VolumeProblem};
use tokio::sync::mpsc::{self, Receiver, Sender};

use super::Import;
use crate::backend::JobError;
use crate::forward;
use crate::problem::Failure;

/// Maximum attempts to merge an upload into the current snapshot. Each conflict means that a concurrent upload has
/// succeeded.
const MERGES_MAX: usize = 100;

fn connection_lost() -> Failure {
    JobError::Unavailable("lost the connection to the node that holds the volume; nothing was changed".to_owned())
        .into()
}

fn is_superseded(failure: &Failure) -> bool {
    matches!(&failure.problem().rejection, Some(Rejection::VolumeConflict { problem, .. }) if **problem == VolumeProblem::Superseded)
}

impl Import {
    pub(super) async fn upload(
        &self,
        volume: LeaseId,
        bytes: u64,
        headers: HeaderMap,
        mut client: Receiver<Frame>,
    ) -> Result<(), Failure> {
        let ((to_builder, input), (output, mut built)) = (mpsc::channel(4), mpsc::channel(1));
        let build = async {
            let ended = self.build(volume, bytes, &headers, input, output.clone()).await;
            // Queue the builder's error instead of returning it, so that it cannot cancel a commit in progress.
            let why = ended.err().unwrap_or_else(connection_lost).problem().detail.clone();
            let _ = output.send(Frame::Control(Control::Error(why))).await;
        };
        let feed = async {
            while let Some(frame) = client.recv().await {
                let is_last = frame == Frame::Control(Control::Exit(0));
                if to_builder.send(frame).await.is_err() || is_last {
                    break;
                }
            }
        };
        let commit = async {
            let mut merges = 1..MERGES_MAX;
            loop {
                let snapshot = match built.recv().await {
                    Some(Frame::Stdout(json)) => serde_json::from_slice(&json).map_err(|_| connection_lost())?,
                    Some(Frame::Control(Control::Error(why))) => return Err(JobError::Invalid(why).into()),
                    _ => return Err(connection_lost()),
                };
                match self.commit(VolumeAction::Import(volume, snapshot)).await {
                    Err(failure) if is_superseded(&failure) && merges.next().is_some() => {
                        // Another upload committed first. `Stdin` asks the builder to merge into the new current
                        // snapshot.
                        drop(to_builder.send(Frame::Control(Control::Stdin)).await)
                    }
                    outcome => return outcome.map(drop),
                }
            }
        };
        tokio::select! {
            outcome = commit => outcome,
            never = async { tokio::join!(build, feed); std::future::pending().await } => never,
        }
    }

    /// Connects to a holder of the current snapshot, unless this node is one. Any other node would have to fetch it all.
    async fn connect(
        &self,
        volume: LeaseId,
        bytes: u64,
        headers: &HeaderMap,
    ) -> Option<(connection::Sender, connection::Receiver)> {
        let (parts, path) = (self.api.parts(), format!("/v1/volumes/{volume}/import?bytes={bytes}"));
        let holders = parts.committed.state().volume_by_id(volume)?.head()?.holders.clone();
        for node in Some(holders).filter(|holders| !holders.contains(&parts.node))? {
            if let Ok(response) = forward::get(&self.api, node, volume, &path, headers, None).await
                && let Ok(connection) = connection::upgrade(node.to_string(), response).await
            {
                return Some(connection);
            }
        }
        None
    }

    async fn build(
        &self,
        volume: LeaseId,
        bytes: u64,
        headers: &HeaderMap,
        mut input: Receiver<Frame>,
        output: Sender<Frame>,
    ) -> Result<(), Failure> {
        let Some((mut sender, mut receiver)) = self.connect(volume, bytes, headers).await else {
            return Ok(self
                .api
                .jobs()?
                .clone()
                .write_volume(volume, bytes, input, output)
                .await?);
        };
        let send = async {
            while let Some(frame) = input.recv().await
                && sender.send(frame).await
            {}
            std::future::pending().await
        };
        let receive = async {
            while let Ok(frame) = receiver.next().await
                && output.send(frame).await.is_ok()
            {}
            Ok(())
        };
        tokio::select! { never = send => never, ended = receive => ended }
    }
}
