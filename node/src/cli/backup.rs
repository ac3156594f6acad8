//! `holdfast cluster backup`, `backup-verify`, `restore` and `recover`.
//!
//! A backup is written to a temporary file and renamed only after verification, so a file with the final name is always
//! restorable.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use holdfast_client::Client;
use holdfast_storage::backup::{self, Backup};
use serde_json::{Value, json};

use super::cluster::{RecoverArgs, RestoreArgs};
use super::daemon::{Daemon, Recovery};
use super::error::CliError;
use super::init::{NodeFlags, announce};
use super::render;
use super::terminal::Console;

/// Writes a backup and verifies it.
///
/// # Errors
/// Fails if the file exists or cannot be written, the request fails, or the backup is invalid.
pub async fn backup(file: &Path, client: &Client, console: &mut Console<'_>) -> Result<(), CliError> {
    if file.exists() {
        return Err(CliError::Usage(format!(
            "{} already exists; choose another name",
            file.display()
        )));
    }
    let temporary = temporary_path(file);
    let mut out = OpenOptions::new()
        .write(true)
        .create(true)
        .truncate(true)
        .mode(0o600)
        .open(&temporary)
        .map_err(CliError::at(&temporary))?;
    let fetched = client.fetch("/v1/cluster/backup", |chunk| out.write_all(chunk)).await;
    let verified = match fetched {
        Ok(()) => out
            .sync_all()
            .map_err(CliError::at(&temporary))
            .and_then(|()| read(&temporary)),
        Err(error) => Err(error.into()),
    };
    let backup = verified.inspect_err(|_| {
        // Best effort: the original error is the one to report.
        let _ = fs::remove_file(&temporary);
    })?;
    rename_durably(&temporary, file).map_err(CliError::at(file))?;
    print_summary(file, &backup, console)
}

/// Verifies a backup and prints its summary.
///
/// # Errors
/// Fails if the file is unreadable or invalid.
pub fn verify(file: &Path, console: &mut Console<'_>) -> Result<(), CliError> {
    let backup = read(file)?;
    print_summary(file, &backup, console)
}

/// Bootstraps a cluster from a backup and runs its first node until it is stopped.
///
/// # Errors
/// Fails if the backup is invalid, or if the bootstrap or the node fails.
pub fn restore(args: RestoreArgs, daemon: &dyn Daemon, console: &mut Console<'_>) -> Result<(), CliError> {
    let backup = read(&args.file)?;
    let config = args.node.config(console.env, nix::unistd::geteuid().is_root())?;
    Ok(daemon.restore(config, backup, args.adopt, &mut |summary| announce(summary, console))?)
}

/// Makes this machine's node the only voter of its cluster.
///
/// # Errors
/// Fails if the user declines or the node cannot be recovered.
pub fn recover(args: RecoverArgs, daemon: &dyn Daemon, console: &mut Console<'_>) -> Result<(), CliError> {
    let flags = NodeFlags {
        config: args.config,
        data: args.data,
        ..NodeFlags::default()
    };
    let config = flags.config(console.env, nix::unistd::geteuid().is_root())?;
    let preview = daemon.recover(config.clone(), true)?;
    let key = config.data.join("identity/ca.key");
    if !key.exists() {
        console.note(&format!(
            "warning: this node lacks the CA key, without which no node can join or renew its certificate, and secrets \
             and webhooks fail; copy it from a voter to {}, or restore a backup instead",
            key.display()
        ));
    }
    if args.dry_run {
        return console.show(&preview, |_, preview| format_recovery(preview));
    }
    if !args.yes {
        format_recovery(&preview).lines().for_each(|line| console.note(line));
        if !console.confirm("Make this node the only voter?")? {
            return Err(CliError::Usage(
                "nothing was changed; pass --yes to skip confirmation".to_owned(),
            ));
        }
    }
    let done = daemon.recover(config, false)?;
    console.show(&done, |_, done| {
        format!(
            "{}node {} is now the only voter: run `holdfast serve` here\nthen run `holdfast node delete \
             NODE` for each lost machine\n",
            format_recovery(done),
            done.node
        )
    })
}

fn format_recovery(recovery: &Recovery) -> String {
    let excluded: Vec<String> = recovery.without.iter().map(ToString::to_string).collect();
    render::fields(&[
        ("cluster", recovery.cluster.to_string()),
        ("node", recovery.node.to_string()),
        (
            "log end",
            format!("entry {}, term {}", recovery.last_index, recovery.last_term),
        ),
        (
            "committed",
            format!("entry {}, as known to this node", recovery.committed_index),
        ),
        ("excluded", excluded.join(", ")),
    ])
}

fn read(file: &Path) -> Result<Backup, CliError> {
    let bytes = fs::read(file).map_err(CliError::at(file))?;
    backup::read(&bytes).map_err(|source| CliError::Backup {
        file: file.display().to_string(),
        source,
    })
}

fn print_summary(file: &Path, backup: &Backup, console: &mut Console<'_>) -> Result<(), CliError> {
    let (header, state) = (&backup.header, &backup.state);
    let summary: Value = json!({
        "file": file.display().to_string(),
        "cluster": header.cluster,
        "era": header.era.0,
        "index": header.index,
        "time_ms": header.stamp.0,
        "digest": backup.digest.to_string(),
        "state_hash": header.state_hash.to_string(),
        "leases": state.leases.len(),
        "tenants": state.tenants.len(),
        "made_by": header.made_by,
    });
    let text = render::fields(&[
        ("backup", file.display().to_string()),
        ("cluster", format!("{}, era {}", header.cluster, header.era)),
        (
            "index",
            format!(
                "{} at {}",
                header.index,
                render::timestamp(header.stamp.0, &console.zone)
            ),
        ),
        (
            "contents",
            format!("{} leases, {} tenants", state.leases.len(), state.tenants.len()),
        ),
        ("digest", backup.digest.to_string()),
        ("verified", "backup is valid".to_owned()),
    ]);
    console.show(&summary, |_, _| text)
}

fn temporary_path(file: &Path) -> PathBuf {
    let mut name = file.file_name().unwrap_or_default().to_owned();
    name.push(".unfinished");
    file.with_file_name(name)
}

/// Renames the file and fsyncs its directory.
fn rename_durably(temporary: &Path, file: &Path) -> io::Result<()> {
    fs::rename(temporary, file)?;
    let directory = file.parent().filter(|directory| !directory.as_os_str().is_empty());
    File::open(directory.unwrap_or(Path::new(".")))?.sync_all()
}
