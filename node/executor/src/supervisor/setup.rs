//! What the daemon has prepared for a run beyond its [`Spec`]: a container, secrets and standard streams.
//!
//! It is a file of its own, written before the launch. A run without one is a plain process.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::record;
use super::spec::Spec;
use crate::notice;

/// File name of the [`Setup`].
pub const SETUP_FILE: &str = "setup.json";
/// File name of the secrets, a map of variables. It is deleted when the run ends.
pub const SECRETS_FILE: &str = "secrets.json";
/// Text that the daemon leaves here before it kills a workload is added to the output.
pub const NOTICE_FILE: &str = "notice";
/// A symlink to the pipe of standard input. Whoever opens it removes it, and closing it is then the end of input.
pub const STDIN_LINK: &str = "stdin";
/// Directories of the separately recorded streams.
pub const STDOUT_DIR: &str = "stdout";
/// See [`STDOUT_DIR`].
pub const STDERR_DIR: &str = "stderr";
/// Holds the writable layer of an image.
pub const LAYER_DIR: &str = "layer";
/// The OCI bundle, a tmpfs that exists only in the guard's mount namespace.
pub const BUNDLE_DIR: &str = "bundle";
/// The network namespace, in the bundle.
pub const NETWORK_FILE: &str = "netns";
/// The subnet of a private network. It is reserved for benchmarks, so it hides no real host.
pub(super) const SUBNET: &str = "198.19.255.0/24";
/// The DNS forwarder that slirp4netns puts into [`SUBNET`].
pub const NAMESERVER: &str = "198.19.255.3";
/// The container's name in runc's state directory, which is in the bundle too.
pub(crate) const CONTAINER_NAME: &str = "workload";

/// A run's preparation.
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
    /// Words that go before the command.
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
    /// It never ends, so that a shell waits.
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

impl Setup {
    /// Reads a run's setup, and merges its variables and secrets into the spec.
    pub fn load(folder: &Path, spec: &mut Spec) -> io::Result<Self> {
        let setup: Self = record::read(folder, SETUP_FILE)?.unwrap_or_default();
        let secrets: BTreeMap<String, String> = record::read(folder, SECRETS_FILE)?.unwrap_or_default();
        let layers = [
            setup.defaults.clone(),
            secrets,
            std::mem::take(&mut spec.env),
            setup.overrides.clone(),
        ];
        spec.env = layers.into_iter().flatten().collect();
        spec.argv.splice(..0, setup.wrapper.iter().cloned());
        if setup.container.is_some()
            && let Some(path) = spec.env.get_mut(notice::VARIABLE)
        {
            notice::CONTAINER_PATH.clone_into(path);
        }
        if setup.container.is_some()
            && let Some(visible) = spec.env.get_mut("CUDA_VISIBLE_DEVICES")
            && visible.split(',').all(|index| index.parse::<u32>().is_ok())
        {
            // CUDA numbers only the devices that it can open.
            let renumbered: Vec<_> = (0..visible.split(',').count()).map(|index| index.to_string()).collect();
            *visible = renumbered.join(",");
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
        let folder = tempfile::tempdir().unwrap();
        let setup = Setup {
            defaults: map(&[("A", "image"), ("B", "image")]),
            overrides: map(&[("HOME", "/workspace")]),
            container: Some(Container::default()),
            ..Setup::default()
        };
        record::write_atomic(folder.path(), SETUP_FILE, &setup).unwrap();
        let secrets = map(&[("B", "secret"), ("HOLDFAST_LEASE", "forged")]);
        record::write_atomic(folder.path(), SECRETS_FILE, &secrets).unwrap();
        let mut spec = Spec::new("run", "root", vec!["true".to_owned()], 0);
        spec.env = map(&[
            ("HOME", "/host"),
            ("HOLDFAST_LEASE", "lease-1"),
            ("CUDA_VISIBLE_DEVICES", "6,7"),
        ]);
        Setup::load(folder.path(), &mut spec).unwrap();
        let expected = [
            ("A", "image"),
            ("B", "secret"),
            ("CUDA_VISIBLE_DEVICES", "0,1"),
            ("HOLDFAST_LEASE", "lease-1"),
            ("HOME", "/workspace"),
        ];
        assert_eq!(spec.env, map(&expected));
    }
}
