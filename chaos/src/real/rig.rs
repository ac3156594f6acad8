//! The cluster that is struck: real node processes, each on a network of its own and, where power is to be lost, on a
//! disk of its own.
//!
//! The one rule: processes end before their disks are taken away, and both before the folder that they lie in; so nothing
//! is left behind, whichever way the runner ends.

use std::path::{Path, PathBuf};
use std::time::Duration;

use holdfast_client::credentials::{Credentials, CredentialsError};
use holdfast_tools::local::lab::{Cut, Lab, LabError};
use holdfast_tools::local::{LocalCluster, LocalError, LocalSpec};
use rustix::process::{Pid, Signal, kill_process};

use super::door::Door;
use super::profile::{Blow, NODES};
use super::volume::{Volume, VolumeError};
use crate::fault::Way;

/// Room for a node's logs, snapshots and reserve; only what is written is taken.
const VOLUME_BYTES: u64 = 2 << 30;
/// Longest time that a daemon may go on with a disk that refuses to write.
const STOPS_WITHIN: Duration = Duration::from_secs(30);
/// How often it is looked at.
const LOOK_EVERY: Duration = Duration::from_millis(20);

/// Why there is no cluster to strike, or a strike went wrong.
#[derive(Debug, thiserror::Error)]
pub enum RigError {
    /// No network of its own.
    #[error(transparent)]
    Lab(#[from] LabError),
    /// No disk of its own.
    #[error(transparent)]
    Volume(#[from] VolumeError),
    /// A node did not start.
    #[error(transparent)]
    Local(#[from] LocalError),
    /// The operator's credentials cannot be used.
    #[error(transparent)]
    Credentials(#[from] CredentialsError),
    /// A daemon cannot be sent a signal.
    #[error("cannot signal the daemon of {label}: it is gone")]
    Gone {
        /// The node.
        label: String,
    },
    /// A daemon should have stopped.
    #[error("{label} goes on for {STOPS_WITHIN:?} although its disk refuses every write")]
    GoesOn {
        /// The node.
        label: String,
    },
}

/// See the module.
#[derive(Debug)]
pub struct Rig {
    volumes: Vec<Volume>,
    cluster: LocalCluster,
}

impl Rig {
    /// Starts the nodes, one in each zone.
    ///
    /// # Errors
    /// [`RigError`]; what was started is gone then.
    pub async fn start(program: &Path, with_volumes: bool) -> Result<Self, RigError> {
        let lab = Lab::create(usize::from(NODES))?;
        let mut rig = Self {
            volumes: Vec::new(),
            cluster: LocalCluster::start_in(program, &[], Some(lab)).await?,
        };
        for zone in ["a", "b", "c"] {
            // One device each, so that leased work is on two nodes, and the third has room for it.
            let spec = LocalSpec::new(&format!("{zone}1"), zone, "1xa100");
            if with_volumes {
                let at = rig.cluster.path().join(&spec.label);
                rig.volumes.push(Volume::make(&at, VOLUME_BYTES)?);
            }
            rig.cluster.add(&spec).await?;
        }
        Ok(rig)
    }

    /// The way in, as its operator.
    ///
    /// # Errors
    /// [`RigError`] when the first node wrote no credentials.
    pub fn door(&self) -> Result<Door, RigError> {
        let found = Credentials::find(&self.cluster.credentials(), &Default::default())?;
        Ok(Door::new(found))
    }

    /// A folder that is gone with the cluster.
    #[must_use]
    pub fn folder(&self, name: &str) -> PathBuf {
        self.cluster.path().join(name)
    }

    /// The place of the node with this label.
    #[must_use]
    pub fn place(&self, label: &str) -> usize {
        let found = self.cluster.nodes().iter().position(|node| node.spec.label == label);
        found.unwrap_or_default()
    }

    /// The label of a node.
    #[must_use]
    pub fn label(&self, place: usize) -> &str {
        &self.cluster.nodes()[place].spec.label
    }

    /// The nodes whose daemon has ended by itself, with how, as text.
    pub fn ended(&mut self) -> Vec<String> {
        let mut told = Vec::new();
        for place in 0..self.cluster.nodes().len() {
            if let Some(status) = self.cluster.ended(place) {
                told.push(format!("the daemon of {} ended by itself: {status}", self.label(place)));
            }
        }
        told
    }

    /// Strikes a node.
    ///
    /// # Errors
    /// [`RigError`] when that cannot be done.
    pub async fn strike(&mut self, place: usize, blow: Blow) -> Result<(), RigError> {
        match blow {
            Blow::KillDaemon => self.cluster.kill_daemon(place).await,
            Blow::KillNode => self.cluster.kill_all(place).await,
            Blow::Pause => self.signal(place, Signal::STOP)?,
            Blow::Cut(way) => {
                let cut = match way {
                    Way::Both => Cut::Both,
                    Way::Inward => Cut::Inbound,
                    Way::Outward => Cut::Outbound,
                };
                self.lab()?.part(place, cut)?;
            }
            Blow::Lose(percent) => self.lab()?.lose(place, percent)?,
            Blow::LosePower => {
                self.volumes[place].lose_power()?;
                self.cluster.kill_all(place).await;
            }
            Blow::RefuseWrites => self.volumes[place].lose_power()?,
        }
        Ok(())
    }

    /// Undoes a strike: the node is as it was, or starts again.
    ///
    /// # Errors
    /// [`RigError`] when the node does not start, or did not stop where it had to.
    pub async fn mend(&mut self, place: usize, blow: Blow) -> Result<(), RigError> {
        match blow {
            Blow::Pause => return self.signal(place, Signal::CONT),
            Blow::Cut(_) | Blow::Lose(_) => return Ok(self.lab()?.heal(place)?),
            Blow::KillDaemon | Blow::KillNode => {}
            Blow::LosePower => self.volumes[place].power_on()?,
            Blow::RefuseWrites => {
                self.stopped(place).await?;
                // Supervisors and work have lost their files too.
                self.cluster.kill_all(place).await;
                self.volumes[place].power_on()?;
            }
        }
        Ok(self.cluster.restart(place).await?)
    }

    /// Waits until a daemon has ended by itself.
    async fn stopped(&mut self, place: usize) -> Result<(), RigError> {
        let waiting = async {
            while self.cluster.ended(place).is_none() {
                tokio::time::sleep(LOOK_EVERY).await;
            }
        };
        let stopped = tokio::time::timeout(STOPS_WITHIN, waiting).await;
        stopped.map_err(|_| RigError::GoesOn {
            label: self.label(place).to_owned(),
        })
    }

    fn lab(&self) -> Result<&Lab, LabError> {
        self.cluster.lab().ok_or(LabError::NotRoot)
    }

    fn signal(&self, place: usize, signal: Signal) -> Result<(), RigError> {
        let pid = self.cluster.nodes()[place].pid().and_then(Pid::from_raw);
        let sent = pid.is_some_and(|pid| kill_process(pid, signal).is_ok());
        sent.then_some(()).ok_or_else(|| RigError::Gone {
            label: self.label(place).to_owned(),
        })
    }
}

impl Drop for Rig {
    fn drop(&mut self) {
        // Then the disks, which nothing uses any more, and the folder that they were mounted in.
        self.cluster.end();
    }
}
