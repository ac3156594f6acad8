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

use super::settings::{Kept, unwritten};
use super::sockets::{Sockets, open_sockets, usage};
use crate::cli::daemon::DaemonError;
use crate::config::{Config, ZONE};

/// The identity, sockets and configuration of a node that is ready to start.
pub(super) struct Beginning {
    pub(super) folder: DataDir,
    pub(super) file: NodeFile,
    pub(super) identity: Arc<Identity>,
    pub(super) label: Name,
    pub(super) zone: Name,
    pub(super) role: NodeRole,
    pub(super) sockets: Sockets,
    /// Whether this node bootstraps the cluster by writing its first log entry.
    pub(super) founds: bool,
    /// Initial contents of the address book.
    pub(super) peers: Vec<Peer>,
    pub(super) simulate: Option<SimSpec>,
    pub(super) script: Script,
    /// The given configuration, with unset values taken from the stored settings.
    pub(super) config: Config,
}

/// A failure to bootstrap a cluster.
#[derive(Debug, thiserror::Error)]
pub(super) enum FoundError {
    /// The data directory cannot be used.
    #[error(transparent)]
    Folder(#[from] DataDirError),
    /// Another step failed.
    #[error(transparent)]
    Daemon(#[from] DaemonError),
}

impl FoundError {
    pub(super) fn told(self) -> DaemonError {
        match self {
            Self::Folder(error) => DaemonError::refused(&error),
            Self::Daemon(error) => error,
        }
    }
}

/// Bootstraps a single-node cluster, or resumes an interrupted bootstrap.
pub(super) fn found(config: &Config) -> Result<Beginning, DaemonError> {
    let mut cluster = ClusterId::default();
    OsEntropy.fill(&mut cluster.0);
    match found_as(config, cluster, |_, _, _| Ok(())) {
        Err(FoundError::Folder(error @ DataDirError::Occupied { .. })) => {
            unfinished(config).ok_or_else(|| DaemonError::refused(&error))?
        }
        other => other.map_err(FoundError::told),
    }
}

/// Bootstraps a single-node cluster with the given ID. `prepare` writes any initial state to the data directory.
pub(super) fn found_as(
    config: &Config,
    cluster: ClusterId,
    prepare: impl FnOnce(&DataDir, NodeId, &NodeAddress) -> Result<(), IdentityError>,
) -> Result<Beginning, FoundError> {
    let (label, zone, simulate, script) = names(config)?;
    let sockets = open_sockets(config, None)?;
    let folder = DataDir::create(&config.data, None)?;
    super::raft_directory::check(config)?;
    let kept = kept(config, &sockets, zone.clone(), NodeRole::Replica, true, Vec::new());
    kept.write(&folder)?;
    let hosts = [sockets.address.host.clone()];
    let founded = Identity::bootstrap_as(&folder, cluster, label.as_str(), &hosts, OsClock.wall_ms(), |node| {
        prepare(&folder, node, &sockets.address)
    });
    let (identity, file) = founded.map_err(|error| DaemonError::failed(&error))?;
    Ok(Beginning {
        folder,
        file,
        identity: Arc::new(identity),
        label,
        zone,
        role: NodeRole::Replica,
        sockets,
        founds: true,
        peers: Vec::new(),
        simulate,
        script,
        config: config.clone(),
    })
}

/// Resumes an interrupted bootstrap, if the data directory holds one.
fn unfinished(config: &Config) -> Option<Result<Beginning, DaemonError>> {
    let (folder, file) = DataDir::open(&config.data).ok()?;
    let founds = Kept::read(&folder).is_ok_and(|kept| kept.founds) && !file.established;
    // Release the directory lock, which `resume` takes again.
    drop(folder);
    founds.then(|| resume(config))
}

/// Loads an existing node from its data directory. Stored settings apply unless `config` overrides them.
pub(super) fn resume(config: &Config) -> Result<Beginning, DaemonError> {
    let (folder, file) = super::raft_directory::open(&config.data)?;
    let identity = Identity::load(&folder, &file).map_err(|error| DaemonError::failed(&error))?;
    let kept = Kept::read(&folder)?;
    let label = file.label.parse().map_err(|error| DaemonError::failed(&error))?;
    let config = kept.under(config, &label)?;
    let (label, zone, simulate, script) = names(&config)?;
    let sockets = open_sockets(&config, None)?;
    Ok(Beginning {
        label,
        zone,
        role: kept.role,
        sockets,
        founds: kept.founds && !file.established,
        peers: kept.peers,
        simulate,
        script,
        config,
        folder,
        file,
        identity: Arc::new(identity),
    })
}

impl Beginning {
    /// Records that the node has Raft state. It must never start without that state again, or it could forget votes and
    /// acknowledged entries.
    pub(super) fn establish(&self) -> Result<(), DaemonError> {
        if self.file.established {
            return Ok(());
        }
        self.folder
            .mark_established(&self.file)
            .map_err(|error| DaemonError::failed(&error))
    }

    /// Saves the current settings and listen address for the next start.
    pub(super) fn keep(&self) -> Result<(), DaemonError> {
        let (zone, peers) = (self.zone.clone(), self.peers.clone());
        kept(&self.config, &self.sockets, zone, self.role, self.founds, peers).write(&self.folder)
    }

    /// Returns the initial operator token, generating it if needed. It stays on disk until it is delivered: a retried
    /// bootstrap must use the same token, because the Raft log may already contain its digest.
    pub(super) fn operator(&self) -> Result<BearerToken, DaemonError> {
        if let Some(drawn) = self.undelivered_operator() {
            return Ok(drawn);
        }
        let (path, operator) = (self.operator_path(), BearerToken::generate(&OsEntropy));
        let text = operator.reveal();
        write_durably(&path, text.expose().as_bytes(), 0o600).map_err(|error| unwritten(&path, &error))?;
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
        self.folder.part("identity").join("operator.token")
    }
}

pub(super) fn kept(
    config: &Config,
    sockets: &Sockets,
    zone: Name,
    role: NodeRole,
    founds: bool,
    peers: Vec<Peer>,
) -> Kept {
    Kept {
        zone,
        labels: config.node.labels.clone().unwrap_or_default(),
        role,
        founds,
        simulate: config.devices.simulate.clone(),
        drills: config.node.drills.unwrap_or_default(),
        bind: sockets.listen.ip,
        address: sockets.address.clone(),
        peers,
    }
}

/// Returns the validated node name, zone, simulated devices and fault script.
pub(super) fn names(config: &Config) -> Result<(Name, Name, Option<SimSpec>, Script), DaemonError> {
    let host = || {
        let name = nix::unistd::gethostname().ok().and_then(|name| name.into_string().ok());
        let name = name.unwrap_or_default().to_lowercase().replace('.', "-");
        name.parse()
            .map_err(|error: ParseIdError| usage(format!("--name: {error}")))
    };
    let label = config.node.label.clone().map_or_else(host, Ok)?;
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
