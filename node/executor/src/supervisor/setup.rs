//! A run's settings beyond its [`Spec`]: a container, secrets and standard streams.
//!
//! It is a file of its own, written before the launch. A run without one is a plain process.

use std::collections::BTreeMap;
use std::io;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};

use holdfast_device::selection::RENUMBERED;
use serde::{Deserialize, Serialize};

use super::record;
use super::spec::Spec;
use crate::notice;

/// File name of the [`Setup`].
pub const SETUP_FILE: &str = "setup.json";
/// Variables that depend on the host. Every other source overrides them.
#[doc(hidden)]
pub const DEFAULTS_FILE: &str = "defaults.json";
/// File name of the secrets, a map of variables. It is deleted when the run ends.
pub const SECRETS_FILE: &str = "secrets.json";
/// Text that the daemon leaves here before it kills a workload is added to the output.
pub const NOTICE_FILE: &str = "notice";
/// Exists if the container did not start.
#[doc(hidden)]
pub const NOT_STARTED_FILE: &str = "not-started";
/// Exists, along with [`NOT_STARTED_FILE`], if an OCI hook failed.
#[doc(hidden)]
pub const HOOK_FAILED_FILE: &str = "hook-failed";
/// A symlink to the standard input pipe. The client that opens it removes it, and ends the input by closing the pipe.
pub const STDIN_LINK: &str = "stdin";
/// Directories of the separately recorded streams.
pub const STDOUT_DIR: &str = "stdout";
/// See [`STDOUT_DIR`].
pub const STDERR_DIR: &str = "stderr";
/// Holds the writable layer of an image.
pub const LAYER_DIR: &str = "layer";
/// The OCI bundle, a tmpfs that exists only in the guard's mount namespace.
pub const BUNDLE_DIR: &str = "bundle";
/// The same tmpfs, at a path that a sandbox's root may enter, unlike the data directory.
pub const STAGE: &str = "/run/holdfast-container";
/// The container's root, in [`STAGE`].
pub const ROOT_MOUNT: &str = "rootfs";
/// The overlay of the run's working directory on the image's `/workspace`, in [`STAGE`].
pub const WORKSPACE_MOUNT: &str = "workspace";
/// Where a plain process sees its workspace, if [`WORKSPACE_VARIABLE`] says so.
#[doc(hidden)]
pub const WORKSPACE_PATH: &str = "/run/holdfast-workspace";
/// See [`WORKSPACE_PATH`].
#[doc(hidden)]
pub const WORKSPACE_VARIABLE: &str = "HOLDFAST_WORKSPACE_DIR";
/// The overlay's upper directory, which holds the workload's writes, in [`LAYER_DIR`].
pub const UPPER_DIR: &str = "upper";
/// Placeholder `argv` for a lease that runs its image's default command.
pub(crate) const NO_COMMAND: &str = "the image's command";
/// Cloud metadata services, which hand out the node's credentials: link-local, Azure's and Alibaba's.
pub const METADATA_NETWORKS: [(Ipv4Addr, u32); 3] = [
    (Ipv4Addr::new(169, 254, 0, 0), 16),
    (Ipv4Addr::new(168, 63, 129, 16), 32),
    (Ipv4Addr::new(100, 100, 100, 200), 32),
];
/// The network namespace, in [`STAGE`].
pub const NETWORK_FILE: &str = "netns";
/// The subnet of a private network. It is reserved for benchmarks, so it hides no real host.
pub(super) const SUBNET: &str = "198.19.255.0/24";
/// The DNS forwarder that slirp4netns puts into [`SUBNET`].
pub const NAMESERVER: &str = "198.19.255.3";
/// The address in [`SUBNET`] at which a trusted workload reaches the host's 127.0.0.1.
#[doc(hidden)]
pub const HOST_LOOPBACK: &str = "198.19.255.2";
/// File name of the [`ProcessNetwork`].
#[doc(hidden)]
pub const PROCESS_NETWORK_FILE: &str = "network.json";
/// The container's name in runc's state directory, which is in the bundle too.
pub(crate) const CONTAINER_NAME: &str = "workload";

/// The settings that the daemon prepares for a run.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Setup {
    /// Why the workload cannot start. It is the tenant's to fix, so the run exits with 126 and the node is not blamed.
    pub failure: Option<String>,
    /// Variables that secrets and the spec override.
    pub defaults: BTreeMap<String, String>,
    /// Variables that override the spec's.
    pub overrides: BTreeMap<String, String>,
    /// Its standard input.
    pub stdin: Stdin,
    /// Standard output and standard error are also recorded separately.
    pub split_output: bool,
    /// Its container.
    pub container: Option<Container>,
    /// Arguments prepended to the command.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub wrapper: Vec<String>,
}

/// Where standard input comes from.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Stdin {
    /// It is empty.
    #[default]
    Null,
    /// It stays open without data, so that a shell waits.
    Held,
    /// A client writes it.
    Client,
}

/// A container for runc.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Container {
    /// The runc program.
    pub runc: PathBuf,
    /// The slirp4netns program, if the container gets a network namespace.
    pub slirp: Option<PathBuf>,
    /// The unpacked image. Without one, the root is empty but for its mounts.
    pub image: Option<PathBuf>,
    /// The OCI configuration, without the command, the environment and the cgroup.
    pub config: serde_json::Value,
}

/// Setup that the guard performs before it starts runc. Stored inside the OCI configuration, so that an earlier release
/// can still parse the [`Setup`] of a running workload.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Extras {
    /// A sandbox's user namespace.
    pub ids: Option<IdMap>,
    /// The image gets `ids` through an idmapped mount. Otherwise its files have those owners on disk.
    pub idmapped: bool,
    /// The image has files in `/workspace`.
    pub has_workspace: bool,
    /// The host's uid of the workload's user.
    pub owner: Option<u32>,
    /// The image's `STOPSIGNAL`, which its first process gets in place of SIGTERM.
    pub stop_signal: Option<i32>,
    /// Rules for the host's firewall.
    pub filter: Option<Filter>,
    /// Programs to run in the host's network namespace once the container's namespace exists.
    pub host_steps: Vec<Step>,
    /// Programs to run in the container's network namespace, after `host_steps`.
    pub steps: Vec<Step>,
    /// Its network namespace only separates ports: the host's loopback and metadata services stay reachable.
    pub trusted_network: bool,
    /// Host directories to mount in [`STAGE`].
    #[doc(hidden)]
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub pinned: Vec<Pinned>,
    /// Mount points of file systems that do not respond. The container does not get them, so that runc touches none.
    #[doc(hidden)]
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub detached: Vec<PathBuf>,
}

/// A host directory that must still be the one that the daemon checked, since its file system may be unmounted meanwhile.
#[doc(hidden)]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pinned {
    /// Its path on the host.
    pub source: PathBuf,
    /// Its mount point in [`STAGE`].
    pub name: String,
    /// What the daemon found there.
    pub identity: Identity,
}

/// Tells a directory from the one that an unmount uncovers, and from itself on a later mount.
#[doc(hidden)]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identity {
    /// Its device number, which a later mount may get too.
    pub device: u64,
    /// Its inode number.
    pub inode: u64,
    /// The ID of the daemon's mount. Since Linux 6.8, no later mount gets the same.
    pub mount: u64,
}

/// The network namespace of a workload without a container. It is not in the [`Setup`], which an earlier release must still read.
#[doc(hidden)]
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ProcessNetwork {
    /// The slirp4netns program.
    pub slirp: PathBuf,
    /// Only its network fields apply.
    pub extras: Extras,
    /// Its host name.
    pub hostname: String,
    /// The names and contents of the files to mount over the host's in `/etc`.
    pub etc: Vec<(String, String)>,
}

/// Maps a sandbox's uids to the host's. Gids use the same mapping.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct IdMap {
    /// The host uid of the sandbox's root.
    pub root: u32,
    /// Any other uid `n` maps to `base + n`. If `None`, root is the only user.
    pub base: Option<u32>,
}

impl IdMap {
    /// Users in a sandbox, root included.
    pub const COUNT: u32 = 1 << 16;

    /// The first id inside, the first on the host, and the length of each range.
    pub fn ranges(self) -> impl Iterator<Item = (u32, u32, u32)> {
        let others = self.base.map(|base| (1, base + 1, Self::COUNT - 1));
        std::iter::once((0, self.root, 1)).chain(others)
    }

    /// Returns the host's id for one in the sandbox.
    pub fn on_host(self, id: u32) -> Option<u32> {
        let mut ranges = self.ranges();
        ranges.find_map(|(inside, host, count)| id.checked_sub(inside).filter(|at| *at < count).map(|at| host + at))
    }
}

/// An nftables table.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Filter {
    /// The nft program.
    pub nft: PathBuf,
    /// Its name.
    pub table: String,
    /// Its chains, on one line.
    pub rules: String,
}

/// A program that must succeed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Step {
    /// Its path.
    pub program: PathBuf,
    /// Its arguments.
    pub arguments: Vec<String>,
    /// Its standard input.
    pub input: String,
}

impl Container {
    /// The key in [`Self::config`] that holds the [`Extras`].
    pub const EXTRAS: &str = "holdfast";

    /// Returns the [`Extras`], or the defaults for a container that an earlier release started.
    pub fn extras(&self) -> io::Result<Extras> {
        Ok(Option::deserialize(&self.config[Self::EXTRAS])?.unwrap_or_default())
    }
}

impl Setup {
    /// Reads a run's setup, and merges its variables and secrets into the spec.
    pub fn load(run_dir: &Path, spec: &mut Spec) -> io::Result<Self> {
        let setup: Self = record::read(run_dir, SETUP_FILE)?.unwrap_or_default();
        let secrets: BTreeMap<String, String> = record::read(run_dir, SECRETS_FILE)?.unwrap_or_default();
        let layers = [
            record::read(run_dir, DEFAULTS_FILE)?.unwrap_or_default(),
            setup.defaults.clone(),
            secrets,
            std::mem::take(&mut spec.env),
            setup.overrides.clone(),
        ];
        spec.env = layers.into_iter().flatten().collect();
        if spec.argv == [NO_COMMAND] && !setup.wrapper.is_empty() {
            spec.argv.clear();
        }
        spec.argv.splice(..0, setup.wrapper.iter().cloned());
        if setup.container.is_some()
            && let Some(path) = spec.env.get_mut(notice::VARIABLE)
        {
            notice::CONTAINER_PATH.clone_into(path);
        }
        let declared = spec.env.remove(RENUMBERED).unwrap_or_default();
        for name in declared.split_terminator(',').chain(["CUDA_VISIBLE_DEVICES"]) {
            if setup.container.is_some()
                && let Some(visible) = spec.env.get_mut(name)
                && visible.split(',').all(|index| index.parse::<u32>().is_ok())
            {
                // CUDA and its like number only the devices that they can open.
                let renumbered: Vec<_> = (0..visible.split(',').count()).map(|index| index.to_string()).collect();
                *visible = renumbered.join(",");
            }
        }
        Ok(setup)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn map(pairs: &[(&str, &str)]) -> BTreeMap<String, String> {
        pairs
            .iter()
            .map(|(name, value)| (name.to_string(), value.to_string()))
            .collect()
    }

    #[test]
    fn variables_are_layered_and_gpus_renumbered_in_a_container() {
        let run_dir = tempfile::tempdir().unwrap();
        let setup = Setup {
            defaults: map(&[("A", "image"), ("B", "image")]),
            overrides: map(&[("HOME", "/workspace")]),
            container: Some(Container::default()),
            ..Setup::default()
        };
        record::write_atomic(run_dir.path(), SETUP_FILE, &setup).unwrap();
        let secrets = map(&[("B", "secret"), ("HOLDFAST_LEASE", "forged")]);
        record::write_atomic(run_dir.path(), SECRETS_FILE, &secrets).unwrap();
        let mut spec = Spec::new("run", "root", vec!["true".to_owned()], 0);
        spec.env = map(&[
            ("HOME", "/host"),
            ("HOLDFAST_LEASE", "lease-1"),
            ("CUDA_VISIBLE_DEVICES", "6,7"),
            ("ROCR_VISIBLE_DEVICES", "3"),
            ("SLOT", "3"),
            (RENUMBERED, "ROCR_VISIBLE_DEVICES"),
        ]);
        Setup::load(run_dir.path(), &mut spec).unwrap();
        let expected = [
            ("A", "image"),
            ("B", "secret"),
            ("CUDA_VISIBLE_DEVICES", "0,1"),
            ("ROCR_VISIBLE_DEVICES", "0"),
            ("SLOT", "3"),
            ("HOLDFAST_LEASE", "lease-1"),
            ("HOME", "/workspace"),
        ];
        assert_eq!(spec.env, map(&expected));
    }
}
