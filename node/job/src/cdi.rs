//! Reads Container Device Interface specs, which say what a container needs to use a GPU or an RDMA adapter.

pub(crate) mod generate;
pub(crate) mod verify;

use std::collections::BTreeMap;
use std::io;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Spec {
    kind: String,
    devices: Vec<Device>,
    #[serde(default)]
    container_edits: Edits,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Device {
    name: String,
    container_edits: Edits,
}

/// Additions to a container's configuration.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Edits {
    pub(crate) env: Vec<String>,
    pub(crate) device_nodes: Vec<Node>,
    pub(crate) hooks: Vec<Hook>,
    pub(crate) mounts: Vec<Mount>,
    pub(crate) additional_gids: Vec<u32>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Node {
    path: PathBuf,
    host_path: Option<PathBuf>,
    #[serde(rename = "type")]
    kind: Option<String>,
    major: Option<u32>,
    minor: Option<u32>,
    permissions: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Hook {
    pub(crate) hook_name: String,
    /// The fields of an OCI hook.
    #[serde(flatten)]
    pub(crate) rest: BTreeMap<String, Value>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Mount {
    pub(crate) host_path: PathBuf,
    pub(crate) container_path: PathBuf,
    #[serde(rename = "type")]
    pub(crate) kind: Option<String>,
    #[serde(default)]
    pub(crate) options: Vec<String>,
}

impl Hook {
    pub(crate) fn program(&self) -> &Path {
        Path::new(self.rest.get("path").and_then(Value::as_str).unwrap_or_default())
    }
}

impl Edits {
    fn has_node(&self, path: &Path) -> bool {
        self.device_nodes.iter().any(|node| node.path == path)
    }

    /// Adds a device node of the host, in place of any other at its path.
    pub(crate) fn add_node(&mut self, path: &Path) -> io::Result<()> {
        let node = Node {
            path: path.to_owned(),
            ..Node::default()
        }
        .on_host()?;
        self.device_nodes.retain(|other| other.path != path);
        self.device_nodes.push(node);
        Ok(())
    }

    /// Removes the device nodes and mounts that are in a directory, on the host or in the container.
    pub(crate) fn remove_below(&mut self, directory: &Path) {
        let is_outside = |paths: [&Path; 2]| !paths.iter().any(|path| path.starts_with(directory));
        self.device_nodes.retain(|node| is_outside([&node.path, node.source()]));
        self.mounts
            .retain(|mount| is_outside([&mount.host_path, &mount.container_path]));
    }

    pub(crate) fn add(&mut self, more: &Self) {
        fn extend_unique<T: PartialEq + Clone>(all: &mut Vec<T>, more: &[T]) {
            for item in more {
                if !all.contains(item) {
                    all.push(item.clone());
                }
            }
        }
        extend_unique(&mut self.env, &more.env);
        extend_unique(&mut self.device_nodes, &more.device_nodes);
        extend_unique(&mut self.hooks, &more.hooks);
        extend_unique(&mut self.mounts, &more.mounts);
        extend_unique(&mut self.additional_gids, &more.additional_gids);
    }
}

impl Node {
    fn source(&self) -> &Path {
        self.host_path.as_ref().unwrap_or(&self.path)
    }

    /// The node with the numbers that the host has now. Dynamic majors change between boots.
    fn on_host(&self) -> io::Result<Self> {
        let source = self.source();
        let found = source
            .metadata()
            .map_err(|error| crate::failed(source.display(), &error))?;
        let kind = match found.file_type() {
            kind if kind.is_char_device() => "c",
            kind if kind.is_block_device() => "b",
            _ => return Err(io::Error::other(format!("{} is not a device node", source.display()))),
        };
        Ok(Self {
            kind: Some(kind.to_owned()),
            major: Some(rustix::fs::major(found.rdev())),
            minor: Some(rustix::fs::minor(found.rdev())),
            ..self.clone()
        })
    }

    /// The OCI device, owned by `uid`, and the cgroup rule that allows it.
    pub(crate) fn to_oci(&self, uid: u32) -> io::Result<(Value, Value)> {
        let Some(major) = self.major else {
            return self.on_host()?.to_oci(uid);
        };
        let (kind, minor) = (self.kind.as_deref().unwrap_or("c"), self.minor.unwrap_or(0));
        let access = self
            .permissions
            .as_deref()
            .filter(|access| !access.is_empty())
            .unwrap_or("rwm");
        Ok((
            json!({ "path": self.path, "type": kind, "major": major, "minor": minor, "fileMode": 0o660, "uid": uid, "gid": uid }),
            json!({ "allow": true, "type": kind, "major": major, "minor": minor, "access": access }),
        ))
    }
}

/// A node's specs.
pub(crate) struct Specs {
    /// Highest precedence first.
    parsed: Vec<Spec>,
    unreadable: Option<String>,
}

impl Specs {
    /// A file that cannot be parsed is skipped, so that one vendor's spec cannot disable another's.
    pub(crate) fn load(directories: &[PathBuf]) -> Self {
        let mut unreadable = None;
        let read = |file: PathBuf| {
            let parsed =
                std::fs::read(&file).and_then(|text| serde_norway::from_slice(&text).map_err(io::Error::other));
            parsed
                .inspect_err(|error| unreadable = Some(format!("cannot read {}: {error}", file.display())))
                .ok()
        };
        let in_directory = |directory: &PathBuf| {
            let files = std::fs::read_dir(directory)
                .into_iter()
                .flatten()
                .flatten()
                .map(|entry| entry.path());
            let mut files: Vec<_> = files
                .filter(|file| file.extension().is_some_and(|end| end == "json" || end == "yaml"))
                .collect();
            files.sort_unstable();
            files
        };
        let parsed = directories
            .iter()
            .rev()
            .flat_map(in_directory)
            .filter_map(read)
            .collect();
        Self { parsed, unreadable }
    }

    /// Returns why a spec is not applied, given the error from verifying the GPUs. Having no GPU spec is not an error.
    pub(crate) fn ignored(&self, error: Option<&io::Error>) -> Option<String> {
        let has_gpus = self.parsed.iter().any(|spec| spec.kind == "nvidia.com/gpu");
        let stale = error.filter(|error| has_gpus || error.kind() != io::ErrorKind::NotFound);
        stale.map(ToString::to_string).or_else(|| self.unreadable.clone())
    }

    /// Adds the edits of a device, named as `kind=name` or by its name alone. False if no spec has it.
    pub(crate) fn add(&self, name: &str, edits: &mut Edits) -> bool {
        let mut devices = self
            .parsed
            .iter()
            .flat_map(|spec| spec.devices.iter().map(move |device| (spec, device)));
        let found = devices
            .find(|(spec, device)| device.name == name || name.split_once('=') == Some((&spec.kind, &device.name)));
        found
            .inspect(|(spec, device)| {
                [&spec.container_edits, &device.container_edits]
                    .into_iter()
                    .for_each(|more| edits.add(more))
            })
            .is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SPEC: &str = "
cdiVersion: 0.5.0
kind: nvidia.com/gpu
containerEdits:
  deviceNodes: [{path: /dev/nvidiactl, major: 195, minor: 255}]
  hooks: [{hookName: createContainer, path: /usr/bin/hook, args: [hook, update-ldcache]}]
devices:
  - {name: '0', containerEdits: {deviceNodes: [{path: /dev/nvidia0, major: 195}]}}
  - {name: GPU-b, containerEdits: {deviceNodes: [{path: /dev/nvidia1, hostPath: /dev/null}]}}
  - {name: GPU-c, containerEdits: {deviceNodes: [{path: /dev/nvidia2, major: 195, minor: 2}]}}
";

    #[test]
    fn only_the_named_devices_are_added_and_shared_edits_once() {
        let directory = tempfile::tempdir().unwrap();
        std::fs::write(directory.path().join("nvidia.yaml"), SPEC).unwrap();
        std::fs::write(directory.path().join("broken.json"), "{").unwrap();
        let (specs, mut edits) = (Specs::load(&[directory.path().to_owned()]), Edits::default());
        assert!(specs.add("nvidia.com/gpu=0", &mut edits) && specs.add("GPU-b", &mut edits));
        assert!(!specs.add("other.example/fpga=0", &mut edits));
        let rules = edits.device_nodes.iter().map(|node| node.to_oci(0).unwrap().1);
        let numbers: Vec<_> = rules
            .map(|rule| format!("{}:{}", rule["major"], rule["minor"]))
            .collect();
        assert_eq!(numbers, ["195:255", "195:0", "1:3"]);
        assert_eq!(edits.hooks.len(), 1);
    }

    #[holdfast_test_macros::needs_data]
    #[test]
    fn the_spec_that_nvidia_ctk_writes_is_understood() {
        let directory = holdfast_base::testing::data_path("hardware/cdi");
        let (specs, mut edits) = (Specs::load(&[directory]), Edits::default());
        assert!(specs.add("0", &mut edits));
        assert!(
            !edits.device_nodes.is_empty() && !edits.mounts.is_empty() && !edits.hooks.is_empty(),
            "{edits:?}"
        );
    }
}
