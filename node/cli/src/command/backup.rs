//! `holdfast cluster backup`.
//!
//! A backup is written to a temporary file and renamed only after verification, so a file with the final name is always
//! complete.

use std::fs;
use std::io::Write;
use std::path::Path;

use holdfast_base::file::{rename_durably, writing};
use holdfast_client::Client;
use holdfast_client::wire::{BACKUP_LEASES, BACKUP_TENANTS};
use holdfast_proto::backup::{self, BackupError, BackupHeader};
use holdfast_proto::id::Digest;
use reqwest::header::HeaderMap;
use serde_json::json;

use super::error::CliError;
use super::render;
use super::terminal::Console;

/// What the verification of a backup found.
pub struct Summary {
    /// The backup's metadata.
    pub header: BackupHeader,
    /// The digest in its trailer.
    pub digest: Digest,
    /// The numbers of leases and tenants, if known.
    pub contents: Option<(usize, usize)>,
    /// What was verified.
    pub verified: &'static str,
}

/// Returns a function that names the file in a verification's error.
pub fn invalid(file: &Path) -> impl Fn(BackupError) -> CliError {
    move |source| CliError::Backup {
        file: file.display().to_string(),
        source,
    }
}

/// Verifies a backup without the state machine: its length and digest. Its contents are as the node reported them.
pub(super) fn verify_digest(file: &Path, response: &HeaderMap) -> Result<Summary, CliError> {
    let bytes = fs::read(file).map_err(CliError::at(file))?;
    let envelope = backup::open(&bytes).map_err(invalid(file))?;
    let count = |name| response.get(name)?.to_str().ok()?.parse().ok();
    Ok(Summary {
        header: envelope.header,
        digest: envelope.digest,
        contents: count(BACKUP_LEASES).zip(count(BACKUP_TENANTS)),
        verified: "checksum is valid; `holdfast cluster backup-verify` on a node also decodes the state",
    })
}

/// Writes a backup, and prints what `verify` finds from the file and the response's headers.
///
/// # Errors
/// Fails if the file exists or cannot be written, the request fails, or the backup is invalid.
pub async fn download(
    file: &Path,
    verify: fn(&Path, &HeaderMap) -> Result<Summary, CliError>,
    client: &Client,
    console: &mut Console<'_>,
) -> Result<(), CliError> {
    if file.exists() {
        return Err(CliError::Usage(format!(
            "{} already exists; choose another name",
            file.display()
        )));
    }
    let mut name = file.file_name().unwrap_or_default().to_owned();
    name.push(".unfinished");
    let temporary = file.with_file_name(name);
    let mut out = writing(0o600)
        .truncate(true)
        .open(&temporary)
        .map_err(CliError::at(&temporary))?;
    let fetched = client
        .fetch_with_headers("/v1/cluster/backup", |chunk| out.write_all(chunk))
        .await;
    let verified = fetched.map_err(CliError::from).and_then(|response| {
        out.sync_all().map_err(CliError::at(&temporary))?;
        verify(&temporary, &response)
    });
    let summary = verified.inspect_err(|_| {
        // Best effort: the original error is the one to report.
        let _ = fs::remove_file(&temporary);
    })?;
    rename_durably(&temporary, file).map_err(CliError::at(file))?;
    summary.print(file, console)
}

impl Summary {
    /// Prints the summary of `file`.
    ///
    /// # Errors
    /// Fails if the output cannot be written.
    pub fn print(&self, file: &Path, console: &mut Console<'_>) -> Result<(), CliError> {
        let (header, (leases, tenants)) = (&self.header, self.contents.unzip());
        let summary = json!({
            "file": file.display().to_string(),
            "cluster": header.cluster,
            "era": header.era.0,
            "index": header.index,
            "time_ms": header.stamp.0,
            "digest": self.digest.to_string(),
            "state_hash": header.state_hash.to_string(),
            "leases": leases,
            "tenants": tenants,
            "made_by": header.made_by,
        });
        let time = render::timestamp(header.stamp.0, &console.zone);
        let contents = self
            .contents
            .map(|(leases, tenants)| format!("{leases} leases, {tenants} tenants"));
        let text = render::fields(&[
            ("backup", file.display().to_string()),
            ("cluster", format!("{}, era {}", header.cluster, header.era)),
            ("index", format!("{} at {time}", header.index)),
            ("contents", contents.unwrap_or_else(|| "not reported".to_owned())),
            ("digest", self.digest.to_string()),
            ("verified", self.verified.to_owned()),
        ]);
        console.show(&summary, |_, _| text)
    }
}
