//! `holdfast cp` with a volume or a stopped workspace.

use std::io::{self, BufWriter, Write};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use bytes::Bytes;
use holdfast_client::wire::cluster::Applied;
use holdfast_client::wire::job::{Control, CopyReport, Frame};
use holdfast_client::wire::workspace::VolumeView;
use holdfast_client::{Client, segment};
use holdfast_proto::volume::VolumeKind;
use reqwest::Method;
use tokio::sync::mpsc;

use super::{Source, in_workspace, receive, require_complete};
use crate::command::error::CliError;
use crate::command::exec::relay;
use crate::command::render;
use crate::command::terminal::Console;
use crate::command::volume::Target;

const FRAME_BYTES: usize = 256 << 10;
const PROGRESS_INTERVAL: Duration = Duration::from_millis(500);

/// A volume or a workspace.
pub(super) struct StoredVolume {
    target: Target,
    pub(super) view: VolumeView,
}

/// A writer that sends its data as frames and counts the bytes.
struct Frames(mpsc::Sender<Frame>, Arc<AtomicU64>);

impl Frames {
    fn send(&self, frame: Frame) -> io::Result<()> {
        self.0
            .blocking_send(frame)
            .map_err(|_| io::ErrorKind::BrokenPipe.into())
    }

    /// Lets the node commit, if the source was sent completely. An archive truncated between two files looks complete, so the
    /// node waits for this message.
    fn confirm(&self, packed: Result<Option<CopyReport>, CliError>) -> Result<Option<CopyReport>, CliError> {
        let packed = packed.and_then(|report| report.iter().try_for_each(require_complete).map(|()| report));
        let confirmed = self.send(Frame::Control(Control::Exit(packed.is_err().into())));
        packed.and_then(|report| confirmed.map(|()| report).map_err(CliError::Io))
    }
}

impl Write for Frames {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        let data = &data[..data.len().min(FRAME_BYTES)];
        self.1.fetch_add(data.len() as u64, Relaxed);
        self.send(Frame::Stdin(Bytes::copy_from_slice(data)))
            .map(|()| data.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl StoredVolume {
    pub(super) async fn find(target: Target, client: &Client) -> Result<Option<Self>, CliError> {
        for kind in [VolumeKind::Volume, VolumeKind::Workspace] {
            match target.view(kind, client).await {
                Err(CliError::Client(error)) if error.problem().is_some_and(|problem| problem.status == 404) => {}
                view => return Ok(Some(Self { target, view: view? })),
            }
        }
        Ok(None)
    }

    /// Fails if a mounted volume hides `path` while the workspace runs. Returns a warning for each volume mounted below
    /// `path`.
    fn check_mounts(&self, path: &Path) -> Result<Vec<String>, CliError> {
        let path = in_workspace(path);
        let mut warnings = Vec::new();
        for (source, target) in crate::command::workspace::volumes(&self.view) {
            let text = format!(
                "{target} is the volume {source}, which is not part of workspace {}",
                self.view.name
            );
            if path.starts_with(target) {
                return Err(CliError::Usage(text));
            }
            warnings.extend(Path::new(target).starts_with(&path).then_some(text));
        }
        Ok(warnings)
    }

    /// Returns the URL of a path's archive, and warnings about data that is missing from it.
    pub(super) async fn files_url(
        &self,
        path: &str,
        snapshot: Option<u64>,
        client: &Client,
        console: &mut Console<'_>,
    ) -> Result<(String, Vec<String>), CliError> {
        let (Self { target, view }, mut query) = (self, format!("path={}", segment(path)));
        let mounts = self.check_mounts(path.as_ref())?;
        query.extend(snapshot.map(|id| format!("&snapshot={id}")));
        let mut warnings = if snapshot.is_none() {
            view.warnings.clone()
        } else {
            Vec::new()
        };
        // `dirty_on` names a node that may have files newer than the last snapshot, so take a snapshot first.
        if snapshot.is_none() && view.dirty_on.is_some() {
            let saved = client
                .command::<Applied>(Method::POST, &target.path(view.kind, "/snapshots"), &())
                .await;
            if let (Err(_), Some(last)) = (&saved, &view.snapshot) {
                console.note(&format!("--snapshot {} copies the files that were saved last", last.id));
            }
            saved?;
            warnings = target.view(view.kind, client).await?.warnings;
        }
        // A recovered snapshot takes nothing from this copy.
        warnings.retain(|warning| view.recovered.iter().all(|id| *warning != view.recovery_advice(*id)));
        Ok((target.query(view.kind, "/files", &query), [warnings, mounts].concat()))
    }

    /// Returns warnings about data that is missing from the copy.
    pub(super) async fn download(
        &self,
        path: &str,
        snapshot: Option<u64>,
        local: &str,
        client: &Client,
        console: &mut Console<'_>,
    ) -> Result<Vec<String>, CliError> {
        let (url, warnings) = self.files_url(path, snapshot, client, console).await?;
        let report = receive(&format!("{url}&hard_links=true"), path, local, client, console).await?;
        let report = report.unwrap_or_default();
        require_complete(&report)?;
        Ok([warnings, report.missing].concat())
    }

    pub(super) async fn upload(
        &self,
        source: Source,
        client: &Client,
        console: &mut Console<'_>,
    ) -> Result<Option<CopyReport>, CliError> {
        for warning in self.check_mounts(&Path::new(&source.destination).join(&source.top))? {
            console.note(&format!("warning: {warning}"));
        }
        let measured = tokio::task::spawn_blocking(move || source.measure().map(|sizes| (sizes, source))).await;
        let (sizes, source) = measured
            .unwrap_or_else(|error| Err(error.into()))
            .map_err(CliError::Io)?;
        let bytes = sizes.map_or(0, |(_, stored)| stored);
        let connection = client
            .websocket(&self.target.query(self.view.kind, "/import", &format!("bytes={bytes}")))
            .await?;
        let ((to, input), sent) = (mpsc::channel(4), Arc::new(AtomicU64::new(0)));
        let mut frames = Frames(to, sent.clone());
        let packing = tokio::task::spawn_blocking(move || {
            frames
                .send(Frame::Control(Control::Put(source.destination.clone())))
                .map_err(CliError::Io)?;
            let packed = source.pack(BufWriter::with_capacity(FRAME_BYTES, &mut frames));
            frames.confirm(packed)
        });
        let progress = async {
            loop {
                tokio::time::sleep(PROGRESS_INTERVAL).await;
                let Some((total_bytes, _)) = sizes else {
                    console.progress(&format!("Copied {}", render::size(sent.load(Relaxed))), 0, 1);
                    continue;
                };
                let done = sent.load(Relaxed).min(total_bytes);
                let verb = if done < total_bytes || self.view.root.is_some() {
                    "Uploading"
                } else {
                    "Replicating"
                };
                // The total is one too high, so that the bar stays visible during replication.
                console.progress(
                    &format!("{verb} {}", render::size(total_bytes)),
                    done as usize,
                    total_bytes as usize + 1,
                );
            }
        };
        let committed =
            tokio::select! { ended = relay(connection, input, async |_| Ok(true)) => ended, never = progress => never };
        console.progress("", 1, 1);
        super::first_error(packing, committed).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_incomplete_source_is_not_committed() {
        for incomplete in [false, true] {
            let ((to, mut sent), mut report) = (mpsc::channel(1), Some(CopyReport::default()));
            report.as_mut().unwrap().incomplete = incomplete;
            assert_eq!(Frames(to, Arc::default()).confirm(Ok(report)).is_err(), incomplete);
            assert!(matches!(sent.try_recv(), Ok(Frame::Control(Control::Exit(code))) if code == u8::from(incomplete)));
        }
    }
}
