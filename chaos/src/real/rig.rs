//! The test cluster: real node processes, each in its own network namespace and, for disk faults, on its own file
//! system.
//!
//! Dropping it kills the processes, then unmounts their volumes, then removes the directory that holds the mount
//! points. In that order, nothing leaks however the run ends.

use std::path::{Path, PathBuf};
use std::time::Duration;

use holdfast_client::credentials::{Credentials, CredentialsError};
use holdfast_tools::local::lab::{Cut, Lab, LabError};
use holdfast_tools::local::{LocalCluster, LocalError, LocalSpec};
use rustix::process::{Pid, Signal, kill_process};

use super::connector::Connector;
use super::profile::{FaultKind, NODES};
use super::volume::{Volume, VolumeError};
use crate::fault::Direction;

/// Space for a node's logs, snapshots and disk reserve. The image is sparse.
const VOLUME_BYTES: u64 = 2 << 30;
/// A daemon must exit within this time once its disk fails writes.
const EXIT_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// An error in starting the test cluster, or in injecting or healing a fault.
#[derive(Debug, thiserror::Error)]
pub enum RigError {
    /// A network namespace operation failed.
    #[error(transparent)]
    Lab(#[from] LabError),
    /// A volume operation failed.
    #[error(transparent)]
    Volume(#[from] VolumeError),
    /// A node did not start.
    #[error(transparent)]
    Local(#[from] LocalError),
    /// The operator's credentials cannot be used.
    #[error(transparent)]
    Credentials(#[from] CredentialsError),
    /// A daemon cannot be sent a signal.
    #[error("cannot signal the daemon of {label}: it is not running")]
    Gone {
        /// The node.
        label: String,
    },
    /// A daemon kept running on a failed disk.
    #[error("{label} did not exit within {EXIT_TIMEOUT:?} although every disk write fails")]
    GoesOn {
        /// The node.
        label: String,
    },
}

/// A local three-node cluster that faults can be injected into.
#[derive(Debug)]
pub struct Rig {
    // Declared first, so that they are unmounted before `cluster` removes its directory.
    volumes: Vec<Volume>,
    cluster: LocalCluster,
}

impl Rig {
    /// Starts the nodes, one in each zone.
    ///
    /// # Errors
    /// [`RigError`], after cleaning up anything already started.
    pub async fn start(program: &Path, with_volumes: bool) -> Result<Self, RigError> {
        let lab = Lab::create(usize::from(NODES))?;
        let mut rig = Self {
            volumes: Vec::new(),
            cluster: LocalCluster::start_in(program, &[], Some(lab)).await?,
        };
        for zone in ["a", "b", "c"] {
            // One GPU each, so that the two workloads occupy two nodes and can migrate to the third.
            let spec = LocalSpec::new(&format!("{zone}1"), zone, "1xa100");
            if with_volumes {
                let at = rig.cluster.path().join(&spec.label);
                rig.volumes.push(Volume::make(&at, VOLUME_BYTES)?);
            }
            rig.cluster.add(&spec).await?;
        }
        Ok(rig)
    }

    /// Returns a connector with the operator's credentials.
    ///
    /// # Errors
    /// [`RigError`] when the first node wrote no credentials.
    pub fn connector(&self) -> Result<Connector, RigError> {
        let credentials = Credentials::find(&self.cluster.credentials(), &Default::default())?;
        Ok(Connector::new(credentials))
    }

    /// A path in the cluster's temporary directory.
    #[must_use]
    pub fn path(&self, name: &str) -> PathBuf {
        self.cluster.path().join(name)
    }

    /// The index of the node with this label, or 0 if there is none.
    #[must_use]
    pub fn index_of(&self, label: &str) -> usize {
        let found = self.cluster.nodes().iter().position(|node| node.spec.label == label);
        found.unwrap_or_default()
    }

    /// The label of a node.
    #[must_use]
    pub fn label(&self, index: usize) -> &str {
        &self.cluster.nodes()[index].spec.label
    }

    /// Describes each daemon that has exited unexpectedly.
    pub fn ended(&mut self) -> Vec<String> {
        let mut exits = Vec::new();
        for index in 0..self.cluster.nodes().len() {
            if let Some(status) = self.cluster.ended(index) {
                exits.push(format!(
                    "the daemon of {} exited unexpectedly: {status}",
                    self.label(index)
                ));
            }
        }
        exits
    }

    /// Injects a fault into a node.
    ///
    /// # Errors
    /// [`RigError`] when the signal, network change or disk shutdown fails.
    pub async fn inject(&mut self, index: usize, kind: FaultKind) -> Result<(), RigError> {
        match kind {
            FaultKind::KillDaemon => self.cluster.kill_daemon(index).await,
            FaultKind::KillNode => self.cluster.kill_all(index).await,
            FaultKind::Pause => self.signal(index, Signal::STOP)?,
            FaultKind::Cut(direction) => {
                let cut = match direction {
                    Direction::Both => Cut::Both,
                    Direction::Inward => Cut::Inbound,
                    Direction::Outward => Cut::Outbound,
                };
                self.lab()?.partition_from_peers(index, cut)?;
            }
            FaultKind::Lose(percent) => self.lab()?.add_packet_loss(index, percent)?,
            FaultKind::LosePower => {
                self.volumes[index].lose_power()?;
                self.cluster.kill_all(index).await;
            }
            FaultKind::RefuseWrites => self.volumes[index].lose_power()?,
        }
        Ok(())
    }

    /// Heals a fault, restarting the node if necessary.
    ///
    /// # Errors
    /// [`RigError`] when the node does not restart, or kept running on a failed disk.
    pub async fn heal(&mut self, index: usize, kind: FaultKind) -> Result<(), RigError> {
        match kind {
            FaultKind::Pause => return self.signal(index, Signal::CONT),
            FaultKind::Cut(_) | FaultKind::Lose(_) => return Ok(self.lab()?.heal(index)?),
            FaultKind::KillDaemon | FaultKind::KillNode => {}
            FaultKind::LosePower => self.volumes[index].power_on()?,
            FaultKind::RefuseWrites => {
                self.wait_for_exit(index).await?;
                // Supervisors and workloads have lost their files too.
                self.cluster.kill_all(index).await;
                self.volumes[index].power_on()?;
            }
        }
        Ok(self.cluster.restart(index).await?)
    }

    async fn wait_for_exit(&mut self, index: usize) -> Result<(), RigError> {
        let waiting = async {
            while self.cluster.ended(index).is_none() {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        let stopped = tokio::time::timeout(EXIT_TIMEOUT, waiting).await;
        stopped.map_err(|_| RigError::GoesOn {
            label: self.label(index).to_owned(),
        })
    }

    fn lab(&self) -> Result<&Lab, LabError> {
        self.cluster.lab().ok_or(LabError::NotRoot)
    }

    fn signal(&self, index: usize, signal: Signal) -> Result<(), RigError> {
        let pid = self.cluster.nodes()[index].pid().and_then(Pid::from_raw);
        let sent = pid.is_some_and(|pid| kill_process(pid, signal).is_ok());
        sent.then_some(()).ok_or_else(|| RigError::Gone {
            label: self.label(index).to_owned(),
        })
    }
}

impl Drop for Rig {
    fn drop(&mut self) {
        // Kill the processes first. Dropping the fields then unmounts the volumes and removes the directory.
        self.cluster.end();
    }
}

released_names!(real::rig);
