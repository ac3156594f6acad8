//! Finds out how a run configures NCCL, and whether it brings its own transport, which `NCCL_NET=IB` would disable.

use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use holdfast_executor::core::PrepareRequest;
use holdfast_executor::supervisor::record::{self, WORK_DIR};
use holdfast_executor::supervisor::setup::{Container, SECRETS_FILE, SETUP_FILE, Setup};
use holdfast_storage::machine::State;

use crate::oci::WORKSPACE;
use crate::secret::Values;
use crate::tree::{Dir, normal};

/// At 0, NCCL does not use NVLink between nodes.
pub(super) const MNNVL: &str = "NCCL_MNNVL_ENABLE";
/// The plugin that NCCL loads unless `NCCL_NET_PLUGIN` is set.
const PLUGIN: &str = "libnccl-net.so";
/// Several times the linker cache of a large image.
const FILE_BYTES_MAX: u64 = 1 << 20;
/// Bounds the search, because a tenant writes these lists.
const DIRECTORIES_MAX: usize = 256;

/// Whether NCCL's built-in verbs transport is the only way for a prepared run to use RDMA.
pub(super) fn relies_on_verbs(state: &State, request: &PrepareRequest) -> io::Result<bool> {
    // `request.work` is the rank's spec, and `request.folder` is the run's directory.
    let fabric = state.fabric_of(request.work.allocation.node);
    let mut ports = fabric.iter().flat_map(|fabric| &fabric.ports);
    // That transport skips other link layers, such as EFA's.
    if !ports.any(|port| matches!(port.link_layer.as_str(), "InfiniBand" | "Ethernet")) {
        return Ok(false);
    }
    let (variables, files) = settings(request)?;
    let has_plugin = match variables.get("NCCL_NET_PLUGIN") {
        Some(name) => !name.is_empty() && !name.eq_ignore_ascii_case("none"),
        None => files.has_plugin(variables.get("LD_LIBRARY_PATH").map_or("", String::as_str)),
    };
    // The daemon is root, so it does not read a file whose name the tenant chooses.
    let is_configured = variables.contains_key("NCCL_NET") || variables.contains_key("NCCL_CONF_FILE");
    Ok(!has_plugin && !is_configured && variables.get("NCCL_IB_DISABLE").is_none_or(|value| value == "0"))
}

/// Whether a prepared run has this setting. A default in the environment would override NCCL's configuration files.
pub(super) fn is_set(request: &PrepareRequest, name: &str) -> io::Result<bool> {
    Ok(settings(request)?.0.contains_key(name))
}

/// Returns the variables that NCCL will read from a run's environment and configuration files, and the run's files.
fn settings(request: &PrepareRequest) -> io::Result<(Values, RunFiles)> {
    let setup: Setup = record::read(&request.folder, SETUP_FILE)?.unwrap_or_default();
    let mut variables = setup.defaults;
    variables.extend(record::read::<Values>(&request.folder, SECRETS_FILE)?.unwrap_or_default());
    variables.extend(request.work.requested.workload.environment.iter().cloned());
    variables.extend(setup.overrides);
    let files = RunFiles {
        container: setup.container,
        work: request.folder.join(WORK_DIR),
    };
    let home = variables.get("HOME").map_or(files.work.clone(), PathBuf::from);
    for file in [home.join(".nccl.conf"), "/etc/nccl.conf".into()] {
        for (name, value) in text(files.open(&file)).lines().filter_map(|line| line.split_once('=')) {
            variables.entry(name.to_owned()).or_insert_with(|| value.to_owned());
        }
    }
    Ok((variables, files))
}

/// A file that cannot be read counts as empty, as it does for NCCL and the linker.
fn text(file: Option<File>) -> String {
    let mut bytes = Vec::new();
    let _ = file.map(|file| file.take(FILE_BYTES_MAX).read_to_end(&mut bytes));
    String::from_utf8_lossy(&bytes).into_owned()
}

/// The files that a run will see.
struct RunFiles {
    container: Option<Container>,
    work: PathBuf,
}

impl RunFiles {
    /// Opens a regular file. In a container, no symlink leads out of its image or mount.
    fn open(&self, path: &Path) -> Option<File> {
        let on_host = |path: &Path| {
            let file = path.is_file().then(|| File::open(path).ok())??;
            crate::tree::fetch(&file).ok().map(|()| file)
        };
        let Some(container) = &self.container else {
            return on_host(&self.work.join(path));
        };
        let path = normal(&Path::new(container.config["process"]["cwd"].as_str()?).join(path));
        let below = |root: &Path, path: &Path| Dir::open(root, None).ok()?.read_through_links(path).ok();
        let mut mounts = container.config["mounts"].as_array()?.iter().rev();
        let mount = mounts.find_map(|mount| {
            let (source, target) = (Path::new(mount["source"].as_str()?), mount["destination"].as_str()?);
            let source = if target == WORKSPACE { &self.work } else { source };
            Some((source, path.strip_prefix(target).ok()?))
        });
        let mounted = match mount.filter(|(source, _)| source.is_absolute()) {
            Some((source, rest)) if rest.as_os_str().is_empty() => on_host(source),
            Some((source, rest)) => below(source, rest),
            None => None,
        };
        mounted.or_else(|| below(container.image.as_ref()?, &path))
    }

    fn has_plugin(&self, library_path: &str) -> bool {
        let multiarch = format!("/usr/lib/{}-linux-gnu", std::env::consts::ARCH);
        let configured = self.configured_directories().unwrap_or_default();
        let standard = ["/lib", "/usr/lib", "/usr/lib64", &multiarch].into_iter();
        let directories = standard
            .chain(library_path.split_terminator(':'))
            .chain(configured.lines().filter(|line| line.starts_with('/')));
        text(self.open("/etc/ld.so.cache".as_ref())).contains(&format!("{PLUGIN}\0"))
            || directories
                .take(DIRECTORIES_MAX)
                .any(|directory| self.open(&Path::new(directory).join(PLUGIN)).is_some())
    }

    /// The lines in an image's `ld.so.conf.d`. They count even if its cache lacks them, because NVIDIA's hook runs ldconfig.
    fn configured_directories(&self) -> Option<String> {
        let (image, directory) = (self.container.as_ref()?.image.as_ref()?, Path::new("etc/ld.so.conf.d"));
        // Rejects symlinks, which `read_dir` would follow.
        let opened = Dir::open(image, None).ok()?.descend(directory).ok()?;
        let mut lines = String::new();
        for entry in image.join(directory).read_dir().ok()?.flatten().take(DIRECTORIES_MAX) {
            if (lines.len() as u64) < FILE_BYTES_MAX {
                lines += &(text(opened.read(entry.file_name().as_ref()).ok()) + "\n");
            }
        }
        Some(lines)
    }
}
