//! The configuration, and the per-node state shared across this crate.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, OnceLock};

use holdfast_base::env::{Clock, Entropy};
use holdfast_checkpoint::Engine;
use holdfast_checkpoint::volume::Volumes;
use holdfast_consensus::Propose;
use holdfast_executor::assignment::RunKey;
use holdfast_executor::launch_config::LaunchConfig;
use holdfast_net::Transport;
use holdfast_net::egress::EgressPolicy;
use holdfast_proto::command::Command;
use holdfast_proto::command::by_node;
use holdfast_proto::host::SharedDirectory;
use holdfast_proto::id::{Incarnation, NodeId, TenantId};
use holdfast_proto::limits::TEXT_BYTES_MAX;
use holdfast_proto::setting::Setting;
use holdfast_storage::machine::State;
use serde::Deserialize;
use tokio::runtime::Handle;

/// The `[workloads]` table of the node's configuration.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Config {
    /// Disk space that one run may use; half of the disk when absent.
    pub scratch_mib: Option<u64>,
    /// Disk space that one image may use while it is pulled, packed and unpacked together; half of the disk when absent.
    pub image_mib: Option<u64>,
    /// Where CDI specs are; later directories win.
    pub cdi_directories: Vec<PathBuf>,
    /// Registries, as `host:port`, that any tenant may use without TLS verification.
    pub insecure_registries: Vec<String>,
    /// For a registry such as `docker.io`, the mirrors to try before it, each as `host[:port][/prefix]`.
    pub registry_mirrors: BTreeMap<String, Vec<String>>,
    /// Sandboxes share one copy of an image through idmapped mounts, where those work.
    pub idmapped_mounts: bool,
    /// The allow-list for `--volume`.
    pub volumes: Vec<SharedDirectory>,
    /// Time between two snapshots of a workspace or a volume that is in use.
    pub snapshot_interval_ms: u64,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            scratch_mib: None,
            image_mib: None,
            cdi_directories: vec!["/etc/cdi".into(), "/var/run/cdi".into()],
            insecure_registries: Vec::new(),
            registry_mirrors: BTreeMap::new(),
            idmapped_mounts: true,
            volumes: Vec::new(),
            snapshot_interval_ms: 60_000,
        }
    }
}

/// The node's shared dependencies for [`crate::Jobs`].
pub struct JobContext {
    /// This node.
    pub node: NodeId,
    /// Identifies this run of the daemon.
    pub incarnation: Incarnation,
    /// Its configuration.
    pub config: Config,
    /// Its devices that are programmed and reset.
    pub boards: crate::boards::Boards,
    /// Returns the replicated state, as of the last applied Raft log entry.
    pub state: Arc<dyn Fn() -> Arc<State> + Send + Sync>,
    /// Whether the node lease is valid, and the state at least as new as its last renewal.
    pub permitted: Box<dyn Fn() -> bool + Send + Sync>,
    /// Proposes commands to the Raft log.
    pub propose: Arc<dyn Propose>,
    /// The other nodes.
    pub transport: Arc<dyn Transport>,
    /// Stores uploads and outputs.
    pub engine: Arc<Engine>,
    /// Keeps the working copies of volumes. [`crate::Jobs::start`] sets it.
    pub working_copies: OnceLock<Arc<Volumes>>,
    /// The egress policy for tenants' URLs.
    pub egress: Arc<EgressPolicy>,
    /// The clocks.
    pub clock: Arc<dyn Clock>,
    /// The source of random numbers.
    pub entropy: Arc<dyn Entropy>,
    /// Where tasks run.
    pub runtime: Handle,
    /// The `holdfast` binary.
    pub program: PathBuf,
    /// The data directory, absolute.
    pub data: PathBuf,
    /// The executor's directory, absolute.
    pub runs: PathBuf,
}

/// The subset of [`JobContext`] that starts a container, which `holdfast doctor` has too.
pub(crate) struct Host<'a> {
    pub(crate) config: &'a Config,
    pub(crate) clock: &'a dyn Clock,
    pub(crate) entropy: &'a dyn Entropy,
    pub(crate) program: &'a Path,
    pub(crate) data: &'a Path,
    pub(crate) runs: &'a Path,
    /// The directories of the shared roots.
    pub(crate) shared_roots: Vec<String>,
    /// The cgroup root of trial containers, which are the node's self-tests.
    pub(crate) trial_root: String,
    pub(crate) trial_timeout_ms: u64,
}

/// Ample for a container with an empty image.
pub(crate) const TRIAL_TIMEOUT_MS: u64 = 30_000;
/// Unpacked images, beside the runs.
pub(crate) const IMAGES_DIR: &str = "images";
/// In an image's directory: an empty file for each tenant whose storage usage includes the image.
pub(crate) const TENANTS_DIR: &str = "tenants";
/// In an image's directory: the one tenant that may use it, if its layers may have passed through a worker.
pub(crate) const OWNER_FILE: &str = "owner";
/// The tenants' caches, beside the runs.
pub(crate) const CACHES_DIR: &str = "caches";
/// Copies of downloads, beside the runs.
pub(crate) const DOWNLOADS_DIR: &str = "downloads";
/// In a run: a symlink to its image, which pins the image against eviction.
pub(crate) const IMAGE_LINK: &str = "image";
/// In a run: a symlink to its cache, which pins the cache against eviction.
pub(crate) const CACHE_LINK: &str = "cache";
/// In a run: symlinks that protect its volumes' directories from eviction.
pub(crate) const MOUNTS_DIR: &str = holdfast_executor::supervisor::placeholders::table::MOUNTS_DIR;
/// In a run: its `/tmp`.
pub(crate) const TMP_DIR: &str = "tmp";
/// In a run: the read-only `/holdfast` of its container.
pub(crate) const PUBLIC_DIR: &str = "public";

/// Held while an image or a cache is pinned or evicted.
pub(crate) static EVICTION: Mutex<()> = Mutex::new(());

impl JobContext {
    pub(crate) fn host(&self) -> Host<'_> {
        Host {
            config: &self.config,
            clock: &*self.clock,
            entropy: &*self.entropy,
            program: &self.program,
            data: &self.data,
            runs: &self.runs,
            shared_roots: self.root_directories(),
            trial_root: LaunchConfig::trial_root_of(self.node),
            trial_timeout_ms: TRIAL_TIMEOUT_MS,
        }
    }

    pub(crate) fn root_directories(&self) -> Vec<String> {
        Vec::from_iter((self.state)().shared_roots().values().map(|root| root.directory()))
    }

    pub(crate) fn volumes(&self) -> &Arc<Volumes> {
        self.working_copies.wait()
    }

    pub(crate) fn directory(&self, run: RunKey) -> PathBuf {
        self.runs.join(format!("lease-{run}"))
    }

    /// The name of a tenant's own copy of an image, if the node's first copy is for another tenant alone.
    pub(crate) fn private_image(&self, tenant: &TenantId, source: &str) -> Option<String> {
        let owner = std::fs::read_to_string(self.image_directory(source).join(OWNER_FILE)).ok()?;
        (owner != tenant.as_str()).then(|| format!("{tenant} {source}"))
    }

    /// Whether a tenant could use an image without a pull.
    pub(crate) fn has_image(&self, tenant: &TenantId, pinned: &str) -> bool {
        let own = self.private_image(tenant, pinned);
        self.image_directory(own.as_deref().unwrap_or(pinned)).exists()
    }

    /// Where an image is unpacked, by its pinned reference or its tenant and upload.
    pub(crate) fn image_directory(&self, source: &str) -> PathBuf {
        self.runs
            .join(IMAGES_DIR)
            .join(&blake3::hash(source.as_bytes()).to_hex()[..32])
    }

    /// Every run that has a directory, oldest lease first.
    pub(crate) fn runs_on_disk(&self) -> Vec<RunKey> {
        let names = holdfast_executor::attach::recorded(&self.runs).unwrap_or_default();
        let mut runs: Vec<RunKey> = names.iter().filter_map(|name| name.parse().ok()).collect();
        runs.sort_unstable();
        runs
    }

    /// Reports progress to the tenant through the Raft log. Blocks.
    pub(crate) fn report(&self, run: RunKey, text: &str) {
        let text = printable(text);
        self.set(Setting::Progress {
            lease: run.lease,
            epoch: run.epoch,
            text,
        });
    }

    /// Proposes a setting, best effort. Blocks.
    pub(crate) fn set(&self, setting: Setting) {
        let setting = Box::new(setting);
        let outcome = self
            .runtime
            .block_on(self.propose.propose(by_node(self.node, Command::Set { setting })));
        tracing::debug!(?outcome, "proposed a setting");
    }
}

/// Replaces control characters and truncates text for a Raft log entry.
pub(crate) fn printable(text: &str) -> String {
    let mut text = text.trim().replace(char::is_control, " ");
    text.truncate(text.floor_char_boundary(TEXT_BYTES_MAX));
    text
}

pub(crate) fn size(bytes: u64) -> String {
    match bytes >> 20 {
        mib @ ..1_024 => format!("{mib} MiB"),
        mib => format!("{}.{} GiB", mib >> 10, (mib % 1_024) * 10 / 1_024),
    }
}
