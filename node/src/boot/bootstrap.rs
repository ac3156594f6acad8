//! Sets up a node's identity by bootstrapping a cluster or by loading its data directory. Starts no components.
//!
//! A single final write marks the directory as initialized, so it can be reused after an earlier crash.

use std::path::PathBuf;
use std::sync::Arc;

use holdfast_base::bearer::BearerToken;
use holdfast_base::env::{Clock, Entropy, OsClock, OsEntropy};
use holdfast_base::identity::data_dir::{DataDir, DataDirError, NodeFile, write_durably};
use holdfast_base::identity::{Identity, IdentityError};
use holdfast_base::join::Peer;
use holdfast_device::script::Script;
use holdfast_device::sim::SimSpec;
use holdfast_proto::id::{ClusterId, Name, NodeId, ParseIdError};
use holdfast_proto::node::{NodeAddress, NodeRole};

use super::settings::{StoredSettings, write_error};
use super::sockets::{Sockets, open_sockets, usage};
use crate::cli::daemon::DaemonError;
use crate::config::{Config, ZONE};

/// The identity, sockets and configuration of a node that is ready to start.
pub(super) struct NodeSetup {
    pub(super) data_dir: DataDir,
    pub(super) file: NodeFile,
    pub(super) identity: Arc<Identity>,
    pub(super) label: Name,
    pub(super) zone: Name,
    pub(super) role: NodeRole,
    pub(super) sockets: Sockets,
    /// Whether this node bootstraps the cluster by writing its first log entry.
    pub(super) bootstraps: bool,
    /// Initial contents of the address book.
    pub(super) peers: Vec<Peer>,
    pub(super) simulate: Option<SimSpec>,
    pub(super) script: Script,
    /// The given configuration, with unset values taken from the stored settings.
    pub(super) config: Config,
}

/// A failure to bootstrap a cluster.
#[derive(Debug, thiserror::Error)]
pub(super) enum BootstrapError {
    /// The data directory cannot be used.
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    /// Another step failed.
    #[error(transparent)]
    Daemon(#[from] DaemonError),
}

impl BootstrapError {
    pub(super) fn into_daemon_error(self) -> DaemonError {
        match self {
            Self::DataDir(error) => DaemonError::rejected(&error),
            Self::Daemon(error) => error,
        }
    }
}

/// Bootstraps a single-node cluster, or resumes an interrupted bootstrap.
pub(super) fn create_cluster(config: &Config) -> Result<NodeSetup, DaemonError> {
    let mut cluster = ClusterId::default();
    OsEntropy.fill(&mut cluster.0);
    match create_cluster_with(config, cluster, |_, _, _| Ok(())) {
        Err(BootstrapError::DataDir(error @ DataDirError::Occupied { .. })) => {
            resume_bootstrap(config).ok_or_else(|| DaemonError::rejected(&error))?
        }
        other => other.map_err(BootstrapError::into_daemon_error),
    }
}

/// Bootstraps a single-node cluster with the given ID. `prepare` writes any initial state to the data directory.
pub(super) fn create_cluster_with(
    config: &Config,
    cluster: ClusterId,
    prepare: impl FnOnce(&DataDir, NodeId, &NodeAddress) -> Result<(), IdentityError>,
) -> Result<NodeSetup, BootstrapError> {
    let (label, zone, simulate, script) = parse_node_options(config)?;
    let sockets = open_sockets(config, None)?;
    let data_dir = DataDir::create(&config.data, None)?;
    super::raft_directory::check(config)?;
    let stored = settings_to_store(config, &sockets, zone.clone(), NodeRole::Replica, true, Vec::new());
    stored.write(&data_dir)?;
    let hosts = [sockets.address.host.clone()];
    let created = Identity::bootstrap_as(&data_dir, cluster, label.as_str(), &hosts, OsClock.wall_ms(), |node| {
        prepare(&data_dir, node, &sockets.address)
    });
    let (identity, file) = created.map_err(|error| DaemonError::failed(&error))?;
    Ok(NodeSetup {
        data_dir,
        file,
        identity: Arc::new(identity),
        label,
        zone,
        role: NodeRole::Replica,
        sockets,
        bootstraps: true,
        peers: Vec::new(),
        simulate,
        script,
        config: config.clone(),
    })
}

/// Resumes an interrupted bootstrap, if the data directory holds one.
fn resume_bootstrap(config: &Config) -> Option<Result<NodeSetup, DaemonError>> {
    let (data_dir, file) = DataDir::open(&config.data).ok()?;
    // `founds` is the stored name of `bootstraps`, and `established` means that the node has had Raft state.
    let bootstraps = StoredSettings::read(&data_dir).is_ok_and(|stored| stored.founds) && !file.established;
    // Release the directory lock, which `resume` takes again.
    drop(data_dir);
    bootstraps.then(|| resume(config))
}

/// Loads an existing node from its data directory. Stored settings apply unless `config` overrides them.
pub(super) fn resume(config: &Config) -> Result<NodeSetup, DaemonError> {
    let (data_dir, file) = super::raft_directory::open(&config.data)?;
    let identity =
        Identity::load(&data_dir, &file).map_err(|error| super::damage::of_identity(&error, data_dir.root()))?;
    let stored = StoredSettings::read(&data_dir)?;
    let label = file.label.parse().map_err(|error| DaemonError::failed(&error))?;
    let config = stored.merge(config, &label)?;
    let (label, zone, simulate, script) = parse_node_options(&config)?;
    let sockets = open_sockets(&config, None)?;
    Ok(NodeSetup {
        label,
        zone,
        role: stored.role,
        sockets,
        bootstraps: stored.founds && !file.established,
        peers: stored.peers,
        simulate,
        script,
        config,
        data_dir,
        file,
        identity: Arc::new(identity),
    })
}

impl NodeSetup {
    /// Records that the node has Raft state. It must never start without that state again, or it could forget votes and
    /// acknowledged entries.
    pub(super) fn mark_established(&self) -> Result<(), DaemonError> {
        if self.file.established {
            return Ok(());
        }
        self.data_dir
            .mark_established(&self.file)
            .map_err(|error| DaemonError::failed(&error))
    }

    /// Saves the current settings and listen address for the next start.
    pub(super) fn save_settings(&self) -> Result<(), DaemonError> {
        let (zone, peers) = (self.zone.clone(), self.peers.clone());
        settings_to_store(&self.config, &self.sockets, zone, self.role, self.bootstraps, peers).write(&self.data_dir)
    }

    /// Returns the initial operator token, generating it if needed. It stays on disk until it is delivered: a retried
    /// bootstrap must use the same token, because the Raft log may already contain its digest.
    pub(super) fn operator_token(&self) -> Result<BearerToken, DaemonError> {
        if let Some(token) = self.undelivered_operator() {
            return Ok(token);
        }
        let (path, operator) = (self.operator_path(), BearerToken::generate(&OsEntropy));
        let text = operator.reveal();
        write_durably(&path, text.expose().as_bytes(), 0o600).map_err(|error| write_error(&path, &error))?;
        Ok(operator)
    }

    /// Returns the operator token if it was generated but not yet delivered.
    pub(super) fn undelivered_operator(&self) -> Option<BearerToken> {
        let text = std::fs::read_to_string(self.operator_path()).ok()?;
        text.parse().ok()
    }

    /// Deletes the node's copy of the operator token after delivery.
    pub(super) fn operator_delivered(&self) {
        // The file exists only after a bootstrap or a recovery.
        let _ = std::fs::remove_file(self.operator_path());
    }

    fn operator_path(&self) -> PathBuf {
        self.data_dir.part("identity").join("operator.token")
    }
}

pub(super) fn settings_to_store(
    config: &Config,
    sockets: &Sockets,
    zone: Name,
    role: NodeRole,
    bootstraps: bool,
    peers: Vec<Peer>,
) -> StoredSettings {
    StoredSettings {
        zone,
        labels: config.node.labels.clone().unwrap_or_default(),
        role,
        founds: bootstraps,
        simulate: config.devices.simulate.clone(),
        drills: config.node.drills.unwrap_or_default(),
        bind: sockets.listen.ip,
        address: sockets.address.clone(),
        peers,
    }
}

/// Returns the validated node name, zone, simulated devices and fault script.
pub(super) fn parse_node_options(config: &Config) -> Result<(Name, Name, Option<SimSpec>, Script), DaemonError> {
    let default_name = || {
        let name = nix::unistd::gethostname().ok().and_then(|name| name.into_string().ok());
        let name = name.unwrap_or_default().to_lowercase().replace('.', "-");
        name.parse()
            .map_err(|error: ParseIdError| usage(format!("--name: {error}")))
    };
    let label = config.node.label.clone().map_or_else(default_name, Ok)?;
    let zone = match &config.node.zone {
        Some(zone) => zone.clone(),
        None => ZONE
            .parse()
            .map_err(|error: ParseIdError| DaemonError::failed(&error))?,
    };
    let simulate = config
        .devices
        .simulate
        .as_deref()
        .map(str::parse::<SimSpec>)
        .transpose();
    let simulate = simulate.map_err(|error| usage(format!("--simulate: {error}")))?;
    let script = match (&config.devices.simulate_script, &simulate) {
        (None, _) => Script::default(),
        (Some(_), None) => return Err(usage("--simulate-script needs --simulate".to_owned())),
        (Some(path), Some(spec)) => Script::read(path, spec.groups.iter().map(|(count, _)| count).sum())
            .map_err(|error| usage(format!("--simulate-script {}: {error}", path.display())))?,
    };
    Ok((label, zone, simulate, script))
}
