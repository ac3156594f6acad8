//! `/v1/cluster/support-bundle`: diagnostics of all nodes as one tar.gz.
//!
//! The serving node queries the others over its control connections, so it needs no leader and forwards no token. Every
//! part has a timeout, and `manifest.json` lists the parts that are missing.

mod cluster;
mod node;
mod redact;

use std::io::{self, BufWriter, Write};
use std::time::Duration;

use axum::body::{Body, Bytes};
use axum::extract::State;
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use flate2::Compression;
use flate2::write::GzEncoder;
use futures_util::{StreamExt, stream};
pub use holdfast_client::wire::support::{MANIFEST, Manifest, Missing, ROOT};
use serde_json::Value;
use tokio::runtime::Handle;
use tokio::sync::mpsc;

use crate::Api;
use crate::auth::Caller;

/// Maximum nodes queried concurrently.
const CALLS_MAX: usize = 32;
/// Time to produce one file.
const FILE_TIMEOUT: Duration = Duration::from_secs(6);
/// Chunks buffered for a slow client.
const QUEUE_CHUNKS: usize = 16;

/// Diagnostics that the daemon supplies, already redacted.
pub struct Sources {
    /// The configuration in effect.
    pub config: Value,
    /// Returns the recent log, without reading the disk.
    pub log: fn() -> String,
}

/// A file's text, or why there is none.
type Content = Result<String, String>;

/// Produces a file in a task of its own, because it may block on a stalled disk.
async fn with_timeout(produce: impl Future<Output = Content> + Send + 'static) -> Content {
    match tokio::time::timeout(FILE_TIMEOUT, tokio::spawn(produce)).await {
        Ok(result) => result.map_err(|_| "internal error")?,
        Err(_) => Err("timed out".to_owned()),
    }
}

/// Downloads status, configuration, events, metrics and logs of all nodes, without secrets or tenants' data. Needs no leader.
#[utoipa::path(get, path = "/v1/cluster/support-bundle", tag = "cluster",
    responses((status = 200, description = "A tar.gz whose `manifest.json` lists what is missing", content_type = "application/gzip", body = Vec<u8>)))]
pub(crate) async fn bundle(State(api): State<Api>, caller: Caller) -> Response {
    let (sender, mut receiver) = mpsc::channel(QUEUE_CHUNKS);
    tokio::task::spawn_blocking(move || {
        if let Err(error) = write(&api, caller, BufWriter::new(Pipe(sender.clone()))) {
            // The send fails if the client has disconnected.
            let _ = sender.blocking_send(Err(error));
        }
    });
    let body = Body::from_stream(stream::poll_fn(move |context| receiver.poll_recv(context)));
    ([(CONTENT_TYPE, "application/gzip")], body).into_response()
}

fn write(api: &Api, caller: Caller, out: impl Write) -> io::Result<()> {
    let (runtime, parts) = (Handle::current(), api.parts());
    let state = parts.committed.state();
    let own = state.nodes.get(&parts.node);
    let mut archive = Archive {
        tar: tar::Builder::new(GzEncoder::new(out, Compression::fast())),
        manifest: Manifest {
            collected_by: own.map_or_else(|| parts.node.to_string(), |node| node.spec.label.to_string()),
            collected_ms: parts.clock.wall_ms(),
            nodes: state.present_nodes().count(),
            nodes_included: 0,
            missing: Vec::new(),
        },
    };
    let shared = runtime.spawn(cluster::collect(api.clone(), caller));
    let calls = state.present_nodes().map(|member| {
        let (api, id) = (api.clone(), member.spec.node);
        let directory = format!("nodes/{}-{id}", member.spec.label);
        // Spawned, so that a slow client cannot make a call time out.
        runtime.spawn(async move { (directory, node::fetch(api, id).await) })
    });
    let mut calls = stream::iter(calls).buffer_unordered(CALLS_MAX);
    while let Some(call) = runtime.block_on(calls.next()) {
        match call? {
            (directory, Ok(report)) => {
                archive.manifest.nodes_included += 1;
                for (name, content) in report.files() {
                    archive.add(&format!("{directory}/{name}"), content)?;
                }
            }
            (directory, Err(reason)) => archive.add(&directory, Err(reason))?,
        }
        // Flush so that the client sees progress, even when only unreachable nodes remain.
        archive.tar.get_mut().flush()?;
    }
    for (name, content) in runtime.block_on(shared)? {
        archive.add(name, content)?;
    }
    archive.manifest.missing.sort_by(|a, b| a.path.cmp(&b.path));
    let manifest = serde_json::to_string_pretty(&archive.manifest)? + "\n";
    archive.add(MANIFEST, Ok(manifest))?;
    archive.tar.into_inner()?.finish()?.flush()
}

struct Archive<W: Write> {
    tar: tar::Builder<W>,
    manifest: Manifest,
}

impl<W: Write> Archive<W> {
    fn add(&mut self, path: &str, content: Content) -> io::Result<()> {
        match content {
            Ok(text) => {
                let mut header = tar::Header::new_gnu();
                header.set_size(text.len() as u64);
                header.set_mode(0o600);
                header.set_mtime(self.manifest.collected_ms / 1_000);
                self.tar
                    .append_data(&mut header, format!("{ROOT}/{path}"), text.as_bytes())
            }
            Err(reason) => {
                let path = path.to_owned();
                self.manifest.missing.push(Missing { path, reason });
                Ok(())
            }
        }
    }
}

/// Feeds the response body from a blocking thread.
struct Pipe(mpsc::Sender<io::Result<Bytes>>);

impl Write for Pipe {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let sent = self.0.blocking_send(Ok(Bytes::copy_from_slice(bytes)));
        sent.map(|()| bytes.len()).map_err(|_| io::ErrorKind::BrokenPipe.into())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
