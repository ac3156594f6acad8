//! Node settings stored in the data directory, so that `serve` needs no flags.
//!
//! `init` and `join` write them before the directory is marked as initialized. Flags and the configuration file
//! override stored settings, which override the defaults.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::Path;

use holdfast_base::identity::data_dir::{DataDir, write_durably};
use holdfast_base::join::Peer;
use holdfast_proto::id::Name;
use holdfast_proto::node::{NodeAddress, NodeRole};

use super::sockets::usage;
use crate::cli::daemon::DaemonError;
use crate::cli::error::code;
use crate::config::Config;

/// The contents of `settings.json`.
#[derive(Debug, Clone, serde::Serialize, serde::Deserialize)]
pub(super) struct StoredSettings {
    pub(super) zone: Name,
    #[serde(default)]
    pub(super) labels: BTreeMap<Name, Name>,
    pub(super) role: NodeRole,
    // Whether this node was started to bootstrap the cluster.
    pub(super) founds: bool,
    pub(super) simulate: Option<String>,
    // Whether an operator may kill this daemon through the API, to test failover.
    #[serde(default)]
    pub(super) drills: bool,
    pub(super) bind: IpAddr,
    pub(super) address: NodeAddress,
    pub(super) peers: Vec<Peer>,
}

const SETTINGS_FILE: &str = "settings.json";

impl StoredSettings {
    pub(super) fn read(data_dir: &DataDir) -> Result<Self, DaemonError> {
        let path = data_dir.part(SETTINGS_FILE);
        let damaged = |why: String| DaemonError {
            reason: format!(
                "cannot read {}: {why}; restore it from a copy of the data directory, or else see recovery.md",
                path.display()
            ),
            exit_code: code::REJECTED,
        };
        let bytes = std::fs::read(&path).map_err(|error| damaged(error.to_string()))?;
        serde_json::from_slice(&bytes).map_err(|error| damaged(error.to_string()))
    }

    /// Writes the settings durably.
    pub(super) fn write(&self, data_dir: &DataDir) -> Result<(), DaemonError> {
        let path = data_dir.part(SETTINGS_FILE);
        let text = serde_json::to_vec_pretty(self).map_err(|error| DaemonError::failed(&error))?;
        write_durably(&path, &text, 0o600).map_err(|error| write_error(&path, &error))
    }

    /// Returns `config` with its unset values taken from these settings. `label` is the node's name.
    ///
    /// # Errors
    /// Fails if `config` changes the node's zone or name.
    pub(super) fn merge(&self, config: &Config, label: &Name) -> Result<Config, DaemonError> {
        let mut config = config.clone();
        let node = &mut config.node;
        for (what, configured, original) in [("zone", &mut node.zone, &self.zone), ("name", &mut node.label, label)] {
            if let Some(configured) = configured
                .replace(original.clone())
                .filter(|configured| configured != original)
            {
                return Err(usage(format!(
                    "the {what} of this node is {original} and cannot change; remove `{configured}` from its flags \
                     and configuration, or rejoin as a new node"
                )));
            }
        }
        node.bind.get_or_insert(self.bind);
        node.port.get_or_insert(self.address.main_port);
        node.lease_port.get_or_insert(self.address.lease_port);
        node.bulk_port.get_or_insert(self.address.bulk_port);
        node.drills.get_or_insert(self.drills);
        node.labels.get_or_insert_with(|| self.labels.clone());
        node.host.get_or_insert_with(|| self.address.host.clone());
        config.devices.simulate = config.devices.simulate.take().or_else(|| self.simulate.clone());
        Ok(config)
    }
}

/// Describes a failed write to the data directory.
pub(super) fn write_error(path: &Path, error: &std::io::Error) -> DaemonError {
    DaemonError {
        reason: format!(
            "cannot write {}: {error}; free space or repair the disk, then retry",
            path.display()
        ),
        exit_code: code::FAILED,
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn config_overrides_stored_settings_except_zone_and_name() {
        let stored = StoredSettings {
            zone: "b".parse().unwrap(),
            labels: [("cooling".parse().unwrap(), "liquid".parse().unwrap())].into(),
            role: NodeRole::Replica,
            founds: false,
            simulate: Some("8xh100".to_owned()),
            drills: true,
            bind: "10.0.0.7".parse().unwrap(),
            address: NodeAddress {
                host: "gpu1.lan".to_owned(),
                main_port: 8_400,
                lease_port: 8_401,
                bulk_port: 8_402,
            },
            peers: Vec::new(),
        };
        let name = "gpu1".parse().unwrap();
        let merge = |text: &str| stored.merge(&toml::from_str(text).unwrap(), &name);
        let unset = merge("").unwrap().node;
        assert_eq!((unset.port, unset.bulk_port), (Some(8_400), Some(8_402)));
        assert_eq!((unset.bind, unset.zone), (Some(stored.bind), Some(stored.zone.clone())));
        assert_eq!((unset.drills, unset.labels), (Some(true), Some(stored.labels.clone())));
        // An explicit value overrides the stored one even if it equals the default.
        let configured = merge("[node]\nzone = \"b\"\nport = 7400\nbind = \"0.0.0.0\"\ndrills = false")
            .unwrap()
            .node;
        assert_eq!((configured.port, configured.lease_port), (Some(7_400), Some(8_401)));
        assert!(configured.bind.unwrap().is_unspecified());
        assert_eq!(configured.drills, Some(false));
        for (configured, expected) in [
            ("zone = \"a\"", "the zone of this node is b"),
            ("label = \"x\"", "the name of this node is gpu1"),
        ] {
            let error = merge(&format!("[node]\n{configured}")).unwrap_err();
            assert!(error.reason.contains(expected), "{error}");
        }
    }
}
