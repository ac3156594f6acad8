//! `holdfast cluster backup`, `backup-verify`, `restore` and `recover`.

use std::fs;
use std::path::Path;

use holdfast_cli::command::backup::{Summary, download, invalid};
use holdfast_client::Client;
use holdfast_storage::backup::{self, Backup};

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
    download(file, |temporary, _| read(temporary).map(summarize), client, console).await
}

/// Verifies a backup and prints its summary.
///
/// # Errors
/// Fails if the file is unreadable or invalid.
pub fn verify(file: &Path, console: &mut Console<'_>) -> Result<(), CliError> {
    summarize(read(file)?).print(file, console)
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
    if holdfast_control::certificate::read_key(&key).is_none() {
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
    backup::read(&bytes).map_err(invalid(file))
}

fn summarize(backup: Backup) -> Summary {
    Summary {
        header: backup.header,
        digest: backup.digest,
        contents: Some((backup.state.leases.len(), backup.state.tenants.len())),
        verified: "backup is valid",
    }
}
