//! Collects one node's part of a support bundle, and transfers it between nodes.

use std::io::{self, BufReader, Read, Write};
use std::time::Duration;

use bytes::Bytes;
use flate2::Compression;
use flate2::read::GzDecoder;
use flate2::write::GzEncoder;
use holdfast_net::{Class, NetError, Refusal};
use holdfast_proto::frame;
use holdfast_proto::id::NodeId;
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::runtime::Handle;
use tokio::task::spawn_blocking;

use super::{Content, Sources, redact, with_timeout};
use crate::{Api, cluster, metrics, peer};

/// Longer than a file's timeout, so that a node with a stalled disk still delivers the other files.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// Several times the largest real report.
const REPORT_BYTES_MAX: u64 = 8 << 20;

#[derive(Serialize, Deserialize)]
pub(super) struct Report {
    status: Content,
    config: Content,
    metrics: Content,
    log: Content,
}

impl Report {
    pub(super) fn files(self) -> [(&'static str, Content); 4] {
        [
            ("status.json", self.status),
            ("config.json", self.config),
            ("metrics.txt", self.metrics),
            ("daemon.log", self.log),
        ]
    }
}

impl Api {
    /// Adds the daemon's configuration and log to support bundles. The current runtime will produce this node's part.
    #[doc(hidden)]
    #[must_use]
    pub fn with_support(self, sources: Sources) -> Self {
        self.peers.support.get_or_init(|| peer::Support {
            config: sources.config,
            log: sources.log,
            runtime: Handle::current(),
            respond: |api| Box::pin(respond(api)),
        });
        self
    }
}

async fn status(api: Api) -> Content {
    let view = cluster::view(&api, &api.parts().committed.state()).await;
    Ok(format!("{:#}\n", redact::json(json!(view), redact::STATUS)))
}

async fn scrape(api: Api) -> Content {
    Ok(redact::metrics(&metrics::text(&api).await))
}

async fn collect(api: Api) -> Report {
    let (status, metrics) = tokio::join!(with_timeout(status(api.clone())), with_timeout(scrape(api.clone())));
    let sources = || api.peers.support.get().ok_or_else(|| "not recorded".to_owned());
    Report {
        status,
        config: sources().map(|sources| format!("{:#}\n", sources.config)),
        metrics,
        log: sources().map(|sources| (sources.log)()),
    }
}

/// Responds to another node. The request arrives on the Raft thread, so collection runs on another runtime.
async fn respond(api: Api) -> Result<Bytes, Refusal> {
    let encoded = async {
        let runtime = &api.peers.support.get()?.runtime;
        let report = runtime.spawn(collect(api.clone())).await.ok()?;
        runtime.spawn_blocking(move || encode(&report)).await.ok()?.ok()
    };
    encoded.await.ok_or_else(|| Refusal("no report".to_owned()))
}

fn encode(report: &Report) -> io::Result<Bytes> {
    let mut gzip = GzEncoder::new(Vec::new(), Compression::fast());
    gzip.write_all(&serde_json::to_vec(report)?)?;
    Ok(gzip.finish()?.into())
}

fn decode(bytes: &[u8]) -> Option<Report> {
    serde_json::from_reader(BufReader::new(GzDecoder::new(bytes).take(REPORT_BYTES_MAX))).ok()
}

/// Returns a node's report, or why there is none.
pub(super) async fn fetch(api: Api, node: NodeId) -> Result<Report, String> {
    if node == api.parts().node {
        return Ok(collect(api).await);
    }
    let request = frame::encode_payload(peer::KIND, json!(peer::SUPPORT_BUNDLE).to_string().as_bytes());
    let transport = api.peers.transport.get().ok_or("not connected")?;
    let call = async {
        match transport.call(node, Class::Control, request.clone()).await {
            // The connection may date from before the node's restart.
            Err(NetError::Lost { .. }) => transport.call(node, Class::Control, request).await,
            result => result,
        }
    };
    let response = match tokio::time::timeout(CALL_TIMEOUT, call).await {
        Ok(Ok(response)) => response,
        Ok(Err(NetError::Refused { .. })) => return Err("the node runs an older release, or is starting".to_owned()),
        Ok(Err(_)) | Err(_) => return Err("the node did not respond".to_owned()),
    };
    let report = spawn_blocking(move || decode(&response)).await.ok().flatten();
    report.ok_or_else(|| "malformed response".to_owned())
}
