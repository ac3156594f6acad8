//! `holdfast init`: bootstraps a single-node cluster and runs it.

use std::path::PathBuf;

pub use holdfast_cli::command::token::JOIN_HINT;
use holdfast_client::credentials::Credentials;
use holdfast_proto::label::LABELS_MAX;
use holdfast_proto::node::NodeRole;
use holdfast_scheduler::power;
use serde_json::json;

use super::daemon::{Daemon, Origin, StartupSummary};
use super::error::CliError;
pub use super::node_syntax::{InitArgs, NodeFlags};
use super::systemd;
use super::terminal::Console;
use crate::config::Config;

impl NodeFlags {
    /// Reads the configuration file and applies the flags.
    ///
    /// # Errors
    /// Fails if the file is unreadable or invalid, or the labels are invalid.
    pub fn config(self, env: &dyn Fn(&str) -> Option<String>, is_root: bool) -> Result<Config, CliError> {
        let mut config = Config::read(self.config.as_deref())?;
        let default = Config::default().data;
        if let Some(data) = self.data.or_else(|| env("HOLDFAST_FOLDER").map(PathBuf::from)) {
            config.data = data;
        } else if config.data == default
            && !is_root
            && let Some(home) = env("HOME")
        {
            config.data = PathBuf::from(home).join(".local/share/holdfast");
        }
        let node = &mut config.node;
        node.label = self.name.or(node.label.take());
        node.host = self.host.or(node.host.take());
        node.zone = self.zone.or(node.zone.take());
        node.bind = self.bind.or(node.bind);
        node.port = self.port.or(node.port);
        node.lease_port = self.lease_port.or(node.lease_port);
        node.bulk_port = self.bulk_port.or(node.bulk_port);
        node.drills = self.drills.or(node.drills);
        for (index, label) in self.label.iter().enumerate() {
            if let Some(other) = self.label[..index].iter().find(|other| other.key == label.key) {
                return Err(CliError::Usage(format!("conflicting labels {other} and {label}")));
            }
            let labels = node.labels.get_or_insert_default();
            labels.insert(label.key.clone(), label.value.clone());
        }
        for (key, value) in node.labels.iter().flatten() {
            power::check(key, value).map_err(CliError::Usage)?;
        }
        if node.labels.as_ref().is_some_and(|labels| labels.len() > LABELS_MAX) {
            return Err(CliError::Usage(format!("a node can have at most {LABELS_MAX} labels")));
        }
        config.devices.simulate = self.simulate.or(config.devices.simulate);
        config.devices.simulate_script = self.simulate_script.or(config.devices.simulate_script);
        config.devices.model_hosts = self.model_hosts;
        Ok(config)
    }
}

/// Bootstraps a cluster and runs its first node until it is stopped.
///
/// # Errors
/// Returns an error if the bootstrap or the node fails.
pub fn init(args: InitArgs, daemon: &dyn Daemon, console: &mut Console<'_>) -> Result<(), CliError> {
    if args.service {
        return systemd::install(args.node, |_| Origin::Init, daemon, console);
    }
    let config = args.node.config(console.env, nix::unistd::geteuid().is_root())?;
    Ok(daemon.init(config, &mut |summary| announce(summary, console))?)
}

/// Saves the credentials, and prints the node's address and the next steps.
///
/// # Errors
/// Fails if the credentials or stdout cannot be written.
pub fn announce(summary: &StartupSummary, console: &mut Console<'_>) -> Result<(), CliError> {
    save_credentials(summary, console)
        .inspect_err(|error| console.note(&access_hint(error, summary.operator.is_some())))?;
    if summary.devices == 0 && summary.role != NodeRole::Witness {
        console.note("this node has no devices; run `holdfast doctor`, or restart it with --simulate 8xh100");
    }
    print_summary(summary, console)
}

/// Explains how to get access without saved credentials. The node keeps an operator token until it is saved.
fn access_hint(error: &CliError, has_token: bool) -> String {
    let next = match has_token {
        true => "stop this node and run `holdfast serve` with the same --data, which saves the operator token",
        false => "run `holdfast login`",
    };
    format!(
        "cannot save credentials: {}; to get access, set HOLDFAST_CONFIG to a writable directory, then {next}",
        error.message()
    )
}

/// Adds the node to the credentials. Credentials of another cluster are first moved to a backup file.
pub(super) fn save_credentials(summary: &StartupSummary, console: &mut Console<'_>) -> Result<Credentials, CliError> {
    let path = console.credentials_path()?;
    let saved = Credentials::read(&path).ok().flatten();
    let same_cluster = saved.as_ref().filter(|saved| saved.cluster == summary.cluster);
    let saved_token = same_cluster.and_then(|saved| saved.bearer.clone());
    // Prefer the local node, and keep the others for failover.
    let mut addresses = vec![summary.address.clone()];
    let others = same_cluster.into_iter().flat_map(|saved| &saved.addresses);
    addresses.extend(others.filter(|address| **address != summary.address).cloned());
    if let Some(other) = saved.as_ref().filter(|saved| saved.cluster != summary.cluster) {
        let backup_path = path.with_file_name(format!("credentials-{}.toml", other.cluster));
        std::fs::rename(&path, &backup_path).map_err(CliError::at(&backup_path))?;
        console.note(&format!(
            "credentials for cluster {} saved in {}",
            other.cluster,
            backup_path.display()
        ));
    }
    let credentials = Credentials {
        addresses,
        bearer: summary.operator.clone().or(saved_token),
        authority: summary.authority.clone(),
        cluster: summary.cluster,
    };
    credentials.write(&path)?;
    if !Credentials::path(console.env).is_ok_and(|selected| selected == path) {
        console.note("another context is selected; run `holdfast context use default` to use this cluster");
    }
    Ok(credentials)
}

pub(super) fn print_summary(summary: &StartupSummary, console: &mut Console<'_>) -> Result<(), CliError> {
    let path = console.credentials_path()?;
    let output = json!({
        "cluster": summary.cluster,
        "node": summary.node,
        "address": summary.address,
        "credentials": path.display().to_string(),
        "join": summary.join_line,
    });
    console.show(&output, |_, _| {
        let mut text = format!("cluster {} serves at {}\n", summary.cluster, summary.address);
        if let Some(line) = &summary.join_line {
            text.push_str(&format!("on the next machine:\n  {line}\n  # {JOIN_HINT}\n"));
        }
        match &summary.operator {
            Some(_) => text.push_str(&format!(
                "operator token saved in {}; commands on this machine need no flags\n",
                path.display()
            )),
            None => text.push_str(&format!("cluster address saved in {}\n", path.display())),
        }
        text
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unsaved_credentials_come_with_a_cause_and_a_next_step() {
        let error = CliError::Io(std::io::Error::other("disk full"));
        for (has_token, next) in [(true, "holdfast serve"), (false, "holdfast login")] {
            let hint = access_hint(&error, has_token);
            assert!(hint.contains("disk full") && hint.contains(next), "{hint}");
        }
    }
}
