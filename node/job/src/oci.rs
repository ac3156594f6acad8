//! Writes the OCI configuration of a run's container.
//!
//! There is no PID namespace in it, because the supervisor has made one, and no user namespace, so that all tenants can share one
//! unpacked copy of an image.

mod host;
mod seccomp;

use std::fs;
use std::io::{self, Read};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use holdfast_executor::launch_config::CHECKPOINTS_DIR;
use holdfast_executor::supervisor::record::WORK_DIR;
use holdfast_executor::supervisor::setup::{BUNDLE_DIR, Container, NAMESERVER, NETWORK_FILE};
use serde_json::{Value, json};

use crate::cdi::Edits;
use crate::context::{PUBLIC_DIR, Parts, TMP_DIR};
use crate::tool;
use crate::tree::Dir;

/// The working directory and home, as the workload sees it.
pub(crate) const WORKSPACE: &str = "/workspace";
/// Its checkpoint directory.
pub(crate) const CHECKPOINTS: &str = "/holdfast/checkpoints";
/// Its tenant's cache.
pub(crate) const CACHE: &str = "/holdfast/cache";
/// Where `holdfast` itself is.
pub(crate) const PROGRAMS: &str = "/holdfast/bin";
pub(crate) const DEFAULT_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// What root has in a trusted tenant's container, as in Docker.
const ROOT_CAPABILITIES: [&str; 14] = [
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
/// More than any `/etc/passwd` of an image.
const ETC_BYTES_MAX: u64 = 4 << 20;

/// A directory of the node in a container.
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

/// What a container is made of.
#[derive(Debug, Default)]
pub(crate) struct Plan {
    /// The run's directory.
    pub(crate) directory: PathBuf,
    /// The sandbox's user; root for a trusted tenant.
    pub(crate) uid: Option<u32>,
    /// That user's name.
    pub(crate) user: String,
    /// The root of its image; without one it sees the host.
    pub(crate) image: Option<PathBuf>,
    /// Its host name, if it has a private network.
    pub(crate) hostname: Option<String>,
    pub(crate) cwd: Option<String>,
    /// Its cache, volumes and `--checkpoint-dir`.
    pub(crate) binds: Vec<Bind>,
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
    /// Creates the run's files, and returns the container.
    pub(crate) fn build(&self, parts: &Parts) -> io::Result<Container> {
        let mut config = self.process();
        config["mounts"] = json!(self.mounts(parts)?);
        let mut namespaces = vec![json!({ "type": "mount" }), json!({ "type": "ipc" })];
        if let Some(hostname) = &self.hostname {
            let network = self.directory.join(BUNDLE_DIR).join(NETWORK_FILE);
            namespaces.extend([json!({ "type": "uts" }), json!({ "type": "network", "path": network })]);
            config["hostname"] = json!(hostname);
        }
        let nodes = self
            .devices
            .device_nodes
            .iter()
            .map(|node| node.to_oci(self.uid.unwrap_or(0)));
        let (devices, mut rules): (Vec<_>, Vec<_>) = nodes.collect::<io::Result<_>>()?;
        // runc adds /dev/null and its kind.
        rules.insert(0, json!({ "allow": false, "access": "rwm" }));
        config["linux"] = json!({
            "namespaces": namespaces, "devices": devices, "resources": { "devices": rules },
            "maskedPaths": MASKED, "readonlyPaths": READ_ONLY, "seccomp": self.uid.map(|_| seccomp::profile()),
        });
        // Hooks adapt an image to the driver; the host's own files need none.
        for hook in self.devices.hooks.iter().filter(|_| self.image.is_some()) {
            let mut entry = json!(hook.rest);
            // A hook runs as root on the host. Without variables of its own it would get the tenant's, LD_PRELOAD included.
            if entry["env"].as_array().is_none_or(Vec::is_empty) {
                entry["env"] = json!([format!("PATH={DEFAULT_PATH}")]);
            }
            let earlier = config["hooks"][&hook.hook_name].as_array().cloned().unwrap_or_default();
            config["hooks"][&hook.hook_name] = earlier.into_iter().chain([entry]).collect();
        }
        let slirp = self.hostname.as_ref().map(|_| tool::find("slirp4netns")).transpose()?;
        Ok(Container {
            runc: tool::find("runc")?,
            slirp,
            image: self.image.clone(),
            config,
        })
    }

    fn process(&self) -> Value {
        let (uid, capabilities) = self.uid.map_or((0, &ROOT_CAPABILITIES[..]), |uid| (uid, &[]));
        let file_size = self
            .file_bytes_max
            .map(|bytes| json!({ "type": "RLIMIT_FSIZE", "soft": bytes, "hard": bytes }));
        json!({
            "ociVersion": "1.0.2",
            "root": { "path": "rootfs", "readonly": self.uid.is_some() || self.image.is_none() },
            "process": {
                "user": { "uid": uid, "gid": uid, "additionalGids": self.devices.additional_gids },
                "cwd": self.cwd.as_deref().unwrap_or(WORKSPACE),
                "capabilities": { "bounding": capabilities, "effective": capabilities, "permitted": capabilities },
                "noNewPrivileges": true,
                "rlimits": Vec::from_iter(file_size),
            },
        })
    }

    fn mounts(&self, parts: &Parts) -> io::Result<Vec<Value>> {
        let (tmp, public) = (self.directory.join(TMP_DIR), self.directory.join(PUBLIC_DIR));
        fs::create_dir_all(&tmp).and_then(|()| set_mode(&tmp, 0o1777))?;
        for name in ["", "bin", "cache", "checkpoints"] {
            fs::create_dir_all(public.join(name)).and_then(|()| set_mode(&public.join(name), 0o755))?;
        }
        fs::write(public.join("bin/holdfast"), "")?;
        // Shared memory counts towards the memory limit, so that is the only limit that it needs.
        let shared = if self.memory_mib > 0 {
            format!("{}m", self.memory_mib)
        } else {
            "50%".to_owned()
        };
        let mut mounts = Vec::new();
        if self.image.is_none() {
            let (visible, hidden) = host::view(parts)?;
            mounts.extend(visible.iter().map(Bind::to_oci));
            let empty = |path: &PathBuf| filesystem("tmpfs", &path.to_string_lossy(), "nosuid,nodev,mode=755,size=1m");
            mounts.extend(hidden.iter().chain([&"/run".into()]).map(empty));
        }
        let mut binds = Vec::from([
            Bind::new(&tmp, "/tmp", true),
            Bind::new(&tmp, "/var/tmp", true),
            Bind::new(self.directory.join(WORK_DIR), WORKSPACE, true),
            Bind::new(&public, "/holdfast", false),
            Bind::new(self.directory.join(CHECKPOINTS_DIR), CHECKPOINTS, true),
        ]);
        // A package upgrade may have replaced it since the daemon started.
        binds.extend(
            parts
                .program
                .is_file()
                .then(|| Bind::new(&parts.program, Path::new(PROGRAMS).join("holdfast"), false)),
        );
        for (name, text) in self.etc() {
            let file = self.directory.join(format!("etc-{name}"));
            fs::write(&file, text).and_then(|()| set_mode(&file, 0o644))?;
            binds.push(Bind::new(file, Path::new("/etc").join(name), false));
        }
        mounts.extend(binds.iter().chain(&self.binds).map(Bind::to_oci));
        // Last, so that no symlink in an image can move a tenant's mount over them.
        mounts.extend([
            filesystem("proc", "/proc", "nosuid,noexec,nodev,hidepid=2"),
            filesystem("tmpfs", "/dev", "nosuid,mode=755,size=1m"),
            filesystem(
                "devpts",
                "/dev/pts",
                "nosuid,noexec,newinstance,ptmxmode=0666,mode=0620,gid=5,max=128",
            ),
            filesystem("tmpfs", "/dev/shm", &format!("nosuid,nodev,mode=1777,size={shared}")),
            filesystem("mqueue", "/dev/mqueue", "nosuid,noexec,nodev"),
            filesystem("sysfs", "/sys", "nosuid,noexec,nodev,ro"),
        ]);
        let is_absent = |path: &Path| self.image.is_some() || path.starts_with("/run") || path.starts_with("/dev");
        mounts.extend(self.devices.mounts.iter().filter(|mount| is_absent(&mount.container_path)).map(|mount| {
            json!({ "destination": mount.container_path, "source": mount.host_path, "type": mount.kind, "options": mount.options })
        }));
        Ok(mounts)
    }

    /// The files of `/etc` that depend on the run.
    fn etc(&self) -> Vec<(&'static str, String)> {
        let on_host = |name: &str| fs::read_to_string(Path::new("/etc").join(name)).unwrap_or_default();
        let in_root = |name: &str| {
            let Some(root) = &self.image else { return on_host(name) };
            let file = Dir::open(root, None).and_then(|root| root.read(&Path::new("etc").join(name)));
            file.and_then(|file| io::read_to_string(file.take(ETC_BYTES_MAX)))
                .unwrap_or_default()
        };
        let mut files = match &self.hostname {
            None => vec![("hosts", on_host("hosts")), ("resolv.conf", on_host("resolv.conf"))],
            Some(hostname) => {
                let resolver = on_host("resolv.conf");
                let kept: Vec<_> = resolver
                    .lines()
                    .filter(|line| line.starts_with("search") || line.starts_with("options"))
                    .collect();
                vec![
                    (
                        "hosts",
                        format!("127.0.0.1 localhost {hostname}\n::1 localhost\n{}", on_host("hosts")),
                    ),
                    ("resolv.conf", format!("nameserver {NAMESERVER}\n{}\n", kept.join("\n"))),
                ]
            }
        };
        // PyTorch and ssh fail for a uid without a name. It comes first, in case the name is taken.
        if let Some(uid) = self.uid {
            let (user, shell) = (&self.user, self.shell());
            files.push((
                "passwd",
                format!("{user}:*:{uid}:{uid}::{WORKSPACE}:{shell}\n{}", in_root("passwd")),
            ));
            files.push(("group", format!("{user}:*:{uid}:\n{}", in_root("group"))));
        }
        // The host's /etc is read-only, so it cannot gain a mount point.
        files.retain(|(name, _)| self.image.is_some() || Path::new("/etc").join(name).symlink_metadata().is_ok());
        files
    }

    fn shell(&self) -> &'static str {
        let root = Dir::open(self.image.as_deref().unwrap_or("/".as_ref()), None);
        let has = |path: &&str| root.as_ref().is_ok_and(|root| root.read(path[1..].as_ref()).is_ok());
        ["/usr/bin/bash", "/bin/bash"]
            .into_iter()
            .find(has)
            .unwrap_or("/bin/sh")
    }
}
