//! `holdfast cluster support-bundle`.

use std::fs::File;
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use flate2::read::GzDecoder;
use holdfast_client::wire::problem::code::NO_SUCH_PATH;
use holdfast_client::wire::support::{MANIFEST, Manifest, ROOT};
use holdfast_client::{Client, ClientError, View};
use serde_json::json;
use tempfile::NamedTempFile;

use super::error::CliError;
use super::render;
use super::terminal::Console;

const ENDPOINT: &str = "/v1/cluster/support-bundle";

/// Downloads a bundle and lists any missing parts. The file is renamed into place only once complete.
pub(super) async fn bundle(file: Option<PathBuf>, console: &mut Console<'_>) -> Result<(), CliError> {
    let now = jiff::Timestamp::from_millisecond(console.clock.wall_ms() as i64).unwrap_or_default();
    let name = format!("{ROOT}-{}.tar.gz", now.strftime("%Y%m%dT%H%M%S%.3fZ"));
    let file = match file {
        Some(directory) if directory.is_dir() => directory.join(name),
        Some(file) => file,
        None => name.into(),
    };
    if file.symlink_metadata().is_ok() {
        return Err(CliError::Usage(format!(
            "{} already exists; choose another name",
            file.display()
        )));
    }
    // A temporary file has mode 0600.
    let mut out = NamedTempFile::new_in(file.parent().unwrap_or(Path::new("."))).map_err(CliError::at(&file))?;
    console.note("collecting from all nodes");
    download(out.as_file_mut(), console).await?;
    let manifest = out.reopen().and_then(verify).map_err(CliError::at(&file))?;
    out.persist_noclobber(&file)
        .map_err(|failed| CliError::at(&file)(failed.error))?;
    let mut fields = vec![
        ("bundle", file.display().to_string()),
        ("collected by", manifest.collected_by.clone()),
        ("nodes", format!("{} of {}", manifest.nodes_included, manifest.nodes)),
    ];
    for missing in &manifest.missing {
        fields.push((
            "missing",
            render::cell(&format!("{}: {}", missing.path, missing.reason)),
        ));
    }
    let mut summary = json!(manifest);
    summary["file"] = json!(file.display().to_string());
    console.show(&summary, |_, _| render::fields(&fields))
}

async fn download(out: &mut File, console: &mut Console<'_>) -> Result<(), CliError> {
    // The endpoint always reads local state, so `--stale` changes nothing.
    if let View::At(_) = std::mem::replace(&mut console.view, View::Fresh) {
        return Err(CliError::Usage("--at does not apply to a support bundle".to_owned()));
    }
    let is_outdated = |error: &ClientError| error.problem().is_some_and(|problem| problem.code == NO_SUCH_PATH);
    let mut fetch = async |client: &Client| client.fetch(ENDPOINT, |piece| out.write_all(piece)).await;
    let client = console.client()?;
    let outdated = match fetch(&client).await {
        Err(error) if is_outdated(&error) => error,
        result => return Ok(result?),
    };
    // During an upgrade, another node may have the endpoint.
    for address in client.addresses() {
        if client.is_reachable(&address).await {
            console.address = Some(address);
            match fetch(&console.client()?).await {
                Err(error) if is_outdated(&error) => {}
                result => return Ok(result?),
            }
        }
    }
    Err(outdated.into())
}

/// Reads the manifest, which only a complete archive has.
fn verify(file: File) -> io::Result<Manifest> {
    for entry in tar::Archive::new(GzDecoder::new(file)).entries()? {
        let entry = entry?;
        if entry.path()? == Path::new(ROOT).join(MANIFEST) {
            return Ok(serde_json::from_reader(entry)?);
        }
    }
    Err(io::Error::other("the bundle is incomplete"))
}
