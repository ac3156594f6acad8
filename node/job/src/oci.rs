//! Writes the OCI configuration of a run's container.
//!
//! There is no PID or network namespace in it, because the supervisor and its guard make those. A sandbox has a user namespace.

pub(crate) mod config;
mod etc;
pub(crate) mod host;
pub(crate) mod image_files;
mod seccomp;
pub(crate) mod tools;
pub(crate) mod user;

use std::fs;
use std::io;
use std::os::unix::fs::{PermissionsExt, chown};
use std::path::{Path, PathBuf};

pub(crate) use holdfast_base::tool::IN_CONTAINER as PROGRAMS;
use holdfast_base::tool::Tool;
use holdfast_executor::image_setup::{ImageSetup, Overlay};
use holdfast_executor::launch_config::CHECKPOINTS_DIR;
use holdfast_executor::supervisor::record::{self, WORK_DIR};
use holdfast_executor::supervisor::setup::{
    Container, Extras, IdMap, PROCESS_NETWORK_FILE, Pinned, ProcessNetwork, ROOT_MOUNT, STAGE,
};
use serde_json::{Value, json};

use self::image_files::Overlays;
use self::user::User;
use crate::cdi::Edits;
use crate::context::{Host, PUBLIC_DIR, TMP_DIR};
use crate::network::Network;

/// The working directory and home, as the workload sees it.
pub(crate) const WORKSPACE: &str = "/workspace";
/// The checkpoint directory inside the container.
pub(crate) const CHECKPOINTS: &str = "/holdfast/checkpoints";
/// The tenant's cache inside the container.
pub(crate) const CACHE: &str = "/holdfast/cache";
pub(crate) const DEFAULT_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// Ample for ldconfig on a large image. Without it, a hook that hangs would hold the GPUs until the lease expires.
const HOOK_TIMEOUT_S: u32 = 120;

/// Under Yama, as on Ubuntu, debuggers need it to attach, and PyTorch to pass GPU memory between sibling processes.
const PTRACE: &str = "CAP_SYS_PTRACE";
/// Docker's default capabilities, and [`PTRACE`]. In a sandbox they apply only within its user namespace.
const ROOT_CAPABILITIES: [&str; 15] = [
    "CAP_AUDIT_WRITE",
    "CAP_CHOWN",
    "CAP_DAC_OVERRIDE",
    "CAP_FOWNER",
    "CAP_FSETID",
    "CAP_KILL",
    "CAP_MKNOD",
    "CAP_NET_BIND_SERVICE",
    "CAP_NET_RAW",
    "CAP_SETFCAP",
    "CAP_SETGID",
    "CAP_SETPCAP",
    "CAP_SETUID",
    "CAP_SYS_CHROOT",
    PTRACE,
];
/// Files that reveal the host's memory, keys or power draw.
const MASKED: [&str; 8] = [
    "/proc/acpi",
    "/proc/kcore",
    "/proc/keys",
    "/proc/sched_debug",
    "/proc/scsi",
    "/proc/timer_list",
    "/sys/devices/virtual/powercap",
    "/sys/firmware",
];
const READ_ONLY: [&str; 5] = ["/proc/bus", "/proc/fs", "/proc/irq", "/proc/sys", "/proc/sysrq-trigger"];

/// A bind mount of a host path into a container.
#[derive(Debug, Clone)]
pub(crate) struct Bind {
    pub(crate) source: PathBuf,
    pub(crate) target: PathBuf,
    pub(crate) writable: bool,
}

impl Bind {
    pub(crate) fn new(source: impl Into<PathBuf>, target: impl Into<PathBuf>, writable: bool) -> Self {
        Self {
            source: source.into(),
            target: target.into(),
            writable,
        }
    }

    fn to_oci(&self) -> Value {
        // Private, so that what the host mounts later does not appear writable.
        let mut options = vec!["rbind", "rprivate", "nosuid"];
        options.extend(["ro", "rro"].into_iter().filter(|_| !self.writable));
        json!({ "destination": self.target, "source": self.source, "type": "bind", "options": options })
    }
}

/// The inputs of a container's OCI configuration.
#[derive(Debug, Default)]
pub(crate) struct Plan {
    /// The run's directory.
    pub(crate) directory: PathBuf,
    /// A sandbox's ids; a trusted tenant has the host's.
    pub(crate) ids: Option<IdMap>,
    pub(crate) user: User,
    /// The image's root file system. Without one, the container sees the host's files.
    pub(crate) image: Option<PathBuf>,
    /// The image is mounted with the sandbox's ids, rather than having them on disk.
    pub(crate) idmapped: bool,
    /// The image's home directory, if it seeds `/workspace`.
    pub(crate) image_home: Option<PathBuf>,
    /// The image's cache directory, if the tenant's cache takes its place.
    pub(crate) image_cache: Option<PathBuf>,
    /// The home directory to give the user in `/etc/passwd`.
    pub(crate) home: Option<String>,
    /// The writable layer comes from a workspace or a saved image.
    pub(crate) has_saved_layer: bool,
    /// The writable layer is saved for later starts.
    pub(crate) saves_layer: bool,
    pub(crate) network: Network,
    /// For a gang on the host's network: the address at which the other ranks reach this one.
    pub(crate) gang_address: Option<std::net::IpAddr>,
    /// If its ranks go by their nodes' names: each name, and the node's address.
    pub(crate) node_names: Vec<(String, Option<std::net::IpAddr>)>,
    /// The lease's ID, which host names on a private network begin with.
    pub(crate) name: String,
    /// Uniquely identifies this attempt of the lease. The same on all its nodes.
    pub(crate) attempt: String,
    pub(crate) cwd: Option<String>,
    pub(crate) stop_signal: Option<i32>,
    /// Its cache, volumes and `--checkpoint-dir`.
    pub(crate) binds: Vec<Bind>,
    /// The host paths and shared volumes behind some of those.
    pub(crate) pinned: Vec<Pinned>,
    pub(crate) devices: Edits,
    pub(crate) memory_mib: u32,
    pub(crate) file_bytes_max: Option<u64>,
}

fn filesystem(kind: &str, destination: &str, options: &str) -> Value {
    json!({ "destination": destination, "type": kind, "source": kind, "options": options.split(',').collect::<Vec<_>>() })
}

fn set_mode(path: &Path, mode: u32) -> io::Result<()> {
    fs::set_permissions(path, PermissionsExt::from_mode(mode))
}

impl Plan {
    /// The host uid that the container's user maps to.
    pub(crate) fn owner(&self) -> Option<u32> {
        user::owner(self.ids, self.user.uid)
    }

    /// Returns the user namespace's id mappings as (first container id, first host id, length).
    fn ranges(&self, ids: IdMap) -> Vec<(u32, u32, u32)> {
        match ids.base.filter(|_| self.user.uid == ids.root) {
            // The workload has the tenant's uid inside too. Only the runtime is root.
            Some(base) => vec![(0, base, IdMap::COUNT), (ids.root, ids.root, 1)],
            None => ids.ranges().collect(),
        }
    }

    /// Creates the run's files, and returns the container.
    pub(crate) fn build(&self, host: &Host<'_>) -> io::Result<Container> {
        let mut config = self.process();
        let has_own_var_tmp = self.has_own_var_tmp()?;
        let overlays = self.overlays()?;
        let view = self.image.is_none().then(|| host::view(host)).transpose()?;
        config["mounts"] = json!(self.mounts(host, view.as_ref(), &overlays, has_own_var_tmp)?);
        let mut extras = Extras::default();
        extras.pinned.clone_from(&self.pinned);
        extras.detached.extend(view.into_iter().flat_map(|view| view.detached));
        (extras.ids, extras.idmapped, extras.owner) = (self.ids, self.idmapped, self.owner());
        extras.stop_signal = self.stop_signal;
        if self.image.is_some() {
            let has_driver_files = !self.devices.hooks.is_empty() || !self.devices.mounts.is_empty();
            let mut setup = ImageSetup::default();
            setup.overlays = overlays.into_iter().map(|(_, overlay)| overlay).collect();
            (setup.home, setup.has_saved_layer) = (self.home.clone(), self.has_saved_layer);
            setup.records_driver_files = self.saves_layer && has_driver_files;
            config[ImageSetup::KEY] = json!(setup);
        }
        let table = format!("holdfast-{}-{:016x}", self.name, host.entropy.random_u64());
        self.network.plan(&self.attempt, table, &mut extras)?;
        config[Container::EXTRAS] = json!(extras);
        let mut namespaces = Vec::from(["mount", "ipc", "cgroup"].map(|kind| json!({ "type": kind })));
        namespaces.extend(self.ids.map(|_| json!({ "type": "user" })));
        if let Some(hostname) = self.hostname() {
            namespaces.push(json!({ "type": "uts" }));
            config["hostname"] = json!(hostname);
        }
        let ranges = self.ids.into_iter().flat_map(|ids| self.ranges(ids));
        let mappings =
            ranges.map(|(inside, host, count)| json!({ "containerID": inside, "hostID": host, "size": count }));
        let mappings = self.ids.map(|_| mappings.collect::<Vec<_>>());
        let nodes = self.devices.device_nodes.iter().map(|node| node.to_oci(self.user.uid));
        let (devices, mut rules): (Vec<_>, Vec<_>) = nodes.collect::<io::Result<_>>()?;
        // Deny by default; runc adds the standard devices such as /dev/null.
        rules.insert(0, json!({ "allow": false, "access": "rwm" }));
        config["linux"] = json!({
            "namespaces": namespaces, "devices": devices, "resources": { "devices": rules },
            "maskedPaths": MASKED, "readonlyPaths": READ_ONLY, "seccomp": self.ids.map(|_| seccomp::profile(self.image.is_some(), self.file_bytes_max)),
            "uidMappings": mappings, "gidMappings": mappings,
        });
        // Hooks adapt an image to the driver; the host's own files need none.
        for hook in self.devices.hooks.iter().filter(|_| self.image.is_some()) {
            let mut entry = json!(hook.rest);
            // A hook runs as root on the host. Without variables of its own it would get the tenant's, LD_PRELOAD included.
            if entry["env"].as_array().is_none_or(Vec::is_empty) {
                entry["env"] = json!([format!("PATH={DEFAULT_PATH}")]);
            }
            if entry["timeout"].is_null() {
                entry["timeout"] = json!(HOOK_TIMEOUT_S);
            }
            let earlier = config["hooks"][&hook.hook_name].as_array().cloned().unwrap_or_default();
            config["hooks"][&hook.hook_name] = earlier.into_iter().chain([entry]).collect();
        }
        let slirp = self
            .network
            .is_private()
            .then(|| Tool::Slirp4netns.find())
            .transpose()?;
        Ok(Container {
            runc: Tool::Runc.find()?,
            slirp,
            image: self.image.clone(),
            config,
        })
    }

    /// Writes only the network setup into the run's directory, for a workload without a container.
    pub(crate) fn write_process_network(&self) -> io::Result<()> {
        let mut extras = Extras::default();
        self.network.plan(&self.attempt, String::new(), &mut extras)?;
        let etc = self.etc().into_iter().map(|(name, text)| (name.to_owned(), text));
        let network = ProcessNetwork {
            slirp: Tool::Slirp4netns.find()?,
            extras,
            hostname: self.name.clone(),
            etc: etc.collect(),
        };
        record::write_atomic(&self.directory, PROCESS_NETWORK_FILE, &network)
    }

    fn process(&self) -> Value {
        let capabilities = &ROOT_CAPABILITIES[..];
        // An image's other users gain them through setuid programs such as sudo. Without an image those do not work,
        // and the container has no other user to trace.
        let ambient = Vec::from_iter((self.user.uid != 0 && self.image.is_none()).then_some(PTRACE));
        let effective = if self.user.uid == 0 { capabilities } else { &ambient };
        let groups: Vec<_> = self.user.groups.iter().chain(&self.devices.additional_gids).collect();
        // A sandbox's seccomp filter bounds allocations instead, which allows large sparse files.
        let file_size = self
            .file_bytes_max
            .filter(|_| self.ids.is_none() && !self.saves_layer)
            .map(|bytes| json!({ "type": "RLIMIT_FSIZE", "soft": bytes, "hard": bytes }));
        json!({
            "ociVersion": "1.0.2",
            "root": { "path": ROOT_MOUNT, "readonly": self.image.is_none() },
            "process": {
                "user": { "uid": self.user.uid, "gid": self.user.gid, "additionalGids": groups },
                "cwd": self.cwd.as_deref().unwrap_or(WORKSPACE),
                "capabilities": {
                    "bounding": capabilities, "effective": effective, "permitted": effective,
                    "inheritable": ambient, "ambient": ambient,
                },
                "noNewPrivileges": self.image.is_none(),
                "rlimits": Vec::from_iter(file_size),
            },
        })
    }

    fn kernel_mounts(&self) -> [Value; 7] {
        // Shared memory counts towards the memory limit, so that is the only limit that it needs.
        let shm_size = if self.memory_mib > 0 {
            format!("{}m", self.memory_mib)
        } else {
            "50%".to_owned()
        };
        [
            filesystem("proc", "/proc", "nosuid,noexec,nodev,hidepid=2"),
            filesystem("tmpfs", "/dev", "nosuid,mode=755,size=1m"),
            filesystem(
                "devpts",
                "/dev/pts",
                "nosuid,noexec,newinstance,ptmxmode=0666,mode=0620,gid=5,max=128",
            ),
            filesystem("tmpfs", "/dev/shm", &format!("nosuid,nodev,mode=1777,size={shm_size}")),
            filesystem("mqueue", "/dev/mqueue", "nosuid,noexec,nodev"),
            filesystem("sysfs", "/sys", "nosuid,noexec,nodev,ro"),
            // Runtimes size their pools and heaps by the limits in here. runc mounts whichever version the host has.
            filesystem("cgroup", "/sys/fs/cgroup", "nosuid,noexec,nodev,ro"),
        ]
    }

    fn mounts(
        &self,
        host: &Host<'_>,
        view: Option<&host::View>,
        overlays: &Overlays,
        has_own_var_tmp: bool,
    ) -> io::Result<Vec<Value>> {
        let (tmp, public) = (self.directory.join(TMP_DIR), self.directory.join(PUBLIC_DIR));
        let chown_to_tenant = |path: &Path| chown(path, self.ids.map(|ids| ids.root), self.ids.map(|ids| ids.root));
        fs::create_dir_all(&tmp).and_then(|()| set_mode(&tmp, 0o1777))?;
        chown_to_tenant(&tmp)?;
        let staged =
            |(target, overlay): &(PathBuf, Overlay)| Bind::new(Path::new(STAGE).join(&overlay.name), target, true);
        let (caches, overlaid): (Vec<_>, Vec<_>) = overlays
            .iter()
            .map(staged)
            .partition(|bind| bind.target.starts_with(CACHE));
        let source = |target: &str, plain: PathBuf| {
            let overlay = overlaid.iter().find(|bind| bind.target == Path::new(target));
            overlay.map_or(plain, |bind| bind.source.clone())
        };
        let (tmp, workspace) = (source("/tmp", tmp), source(WORKSPACE, self.directory.join(WORK_DIR)));
        for name in ["", "bin", "cache", "checkpoints"] {
            fs::create_dir_all(public.join(name)).and_then(|()| set_mode(&public.join(name), 0o755))?;
        }
        fs::write(public.join("bin/holdfast"), "")?;
        let mut mounts = Vec::new();
        if let Some(host::View { visible, hidden, .. }) = view {
            mounts.extend(visible.iter().map(Bind::to_oci));
            let empty = |path: &PathBuf| filesystem("tmpfs", &path.to_string_lossy(), "nosuid,nodev,mode=755,size=1m");
            mounts.extend(hidden.iter().chain([&"/run".into()]).map(empty));
        }
        let mut binds = Vec::from([
            Bind::new(&tmp, "/tmp", true),
            Bind::new(workspace, WORKSPACE, true),
            Bind::new(&public, "/holdfast", false),
            Bind::new(self.directory.join(CHECKPOINTS_DIR), CHECKPOINTS, true),
        ]);
        binds.extend((!has_own_var_tmp).then(|| Bind::new(&tmp, "/var/tmp", true)));
        // A package upgrade may have replaced the binary since the daemon started.
        binds.extend(
            host.program
                .is_file()
                .then(|| Bind::new(host.program, Path::new(PROGRAMS).join("holdfast"), false)),
        );
        if let Some(image) = &self.image {
            binds.extend(tools::binds(&public, image)?);
        }
        for (name, text) in self.etc() {
            let file = self.directory.join(format!("etc-{name}"));
            fs::write(&file, text).and_then(|()| set_mode(&file, 0o644))?;
            chown_to_tenant(&file)?;
            binds.push(Bind::new(file, Path::new("/etc").join(name), true));
        }
        mounts.extend(binds.iter().chain(&self.binds).chain(&caches).map(Bind::to_oci));
        // Last, so that no symlink in an image can move a tenant's mount over them.
        mounts.extend(self.kernel_mounts());
        let is_absent = |path: &Path| self.image.is_some() || path.starts_with("/run") || path.starts_with("/dev");
        mounts.extend(self.devices.mounts.iter().filter(|mount| is_absent(&mount.container_path)).map(|mount| {
            json!({ "destination": mount.container_path, "source": mount.host_path, "type": mount.kind, "options": mount.options })
        }));
        Ok(mounts)
    }
}
