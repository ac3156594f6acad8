//! `/v1/cluster/backup`: a backup of the state at one log index.
//!
//! The state is captured once the read is confirmed, and streamed in chunks to avoid a second copy. An interrupted
//! download lacks the trailer, so it cannot be mistaken for a complete backup.

use std::io;
use std::sync::{Mutex, PoisonError};

use axum::body::{Body, Bytes};
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use futures_util::stream;
use holdfast_base::exposition::{Exposition, Kind};
use holdfast_client::wire::cluster::BackupView;
use holdfast_client::wire::{BACKUP_LEASES, BACKUP_TENANTS};
use holdfast_storage::backup::{self, BackupError};
use tokio::sync::mpsc;

use crate::backend::MetricSource;
use crate::problem::Failure;
use crate::read::Reading;

/// Chunks buffered for a slow client.
const BUFFERED_CHUNKS: usize = 16;

/// Why a backup download was aborted.
#[derive(Debug, thiserror::Error)]
enum SendError {
    #[error(transparent)]
    Backup(#[from] BackupError),
    #[error("client disconnected")]
    Disconnected,
}

/// The status of this node's scheduled backups; empty if it takes none.
#[derive(Debug, Default)]
pub struct Backups(Mutex<Option<BackupView>>);

impl Backups {
    /// Replaces the status.
    pub fn publish(&self, view: BackupView) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = Some(view);
    }

    pub(crate) fn view(&self) -> Option<BackupView> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

impl MetricSource for Backups {
    fn write(&self, out: &mut String) {
        let Some(view) = self.view() else { return };
        let mut text = Exposition::default();
        text.gauge(
            "holdfast_backup_last_success_timestamp_seconds",
            "Unix time of the newest backup that this node verified at its destination; 0 if there is none.",
            view.last_success_ms.unwrap_or(0) / 1_000,
        );
        text.gauge(
            "holdfast_backup_interval_seconds",
            "Configured time between backups.",
            view.interval_ms / 1_000,
        );
        let help = "Failed attempts at a scheduled backup since the start.";
        text.family("holdfast_backup_failures_total", Kind::Counter, help);
        text.sample(&[], view.failures);
        out.push_str(&text.into_text());
    }
}

/// Downloads a backup of the cluster.
#[utoipa::path(get, path = "/v1/cluster/backup", tag = "cluster",
    params(("consistency" = Option<String>, Query, description = "`linearizable` (default) or `stale`")),
    responses((status = 200, description = "Backup archive; verify it before relying on it", content_type = "application/octet-stream", body = Vec<u8>)))]
pub async fn backup(reading: Reading) -> Result<Response, Failure> {
    let (sender, receiver) = mpsc::channel::<io::Result<Bytes>>(BUFFERED_CHUNKS);
    let state = reading.state;
    // For clients that cannot decode the state.
    let counts = [
        (BACKUP_LEASES, state.leases.len()),
        (BACKUP_TENANTS, state.tenants.len()),
    ];
    tokio::task::spawn_blocking(move || {
        let sent = backup::write(&state, env!("CARGO_PKG_VERSION"), |chunk| {
            let chunk = Bytes::copy_from_slice(chunk);
            sender.blocking_send(Ok(chunk)).map_err(|_| SendError::Disconnected)
        });
        if let Err(SendError::Backup(error)) = sent {
            // Fails only if the client has disconnected.
            let _ = sender.blocking_send(Err(io::Error::other(error)));
        }
    });
    let chunks = stream::unfold(receiver, |mut receiver| async {
        Some((receiver.recv().await?, receiver))
    });
    Ok((
        [(CONTENT_TYPE, "application/octet-stream")],
        counts,
        Body::from_stream(chunks),
    )
        .into_response())
}
