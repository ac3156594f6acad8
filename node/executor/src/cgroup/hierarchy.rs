//! Finds the host's cgroup hierarchies and this process's cgroup in each.
//!
//! A lease's group is created below the cgroup of its supervisor, or beside it where that is a leaf of a delegated
//! subtree.

use std::fs;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::cgroup::spec::GroupChoice;

/// A cgroup version.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Version {
    /// One hierarchy per controller.
    V1,
    /// The unified hierarchy.
    V2,
}

/// One mounted hierarchy.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Hierarchy {
    version: Version,
    /// Version 1: mount options, among them the controllers. Version 2: the contents of `cgroup.controllers`.
    controllers: Vec<String>,
    /// This process's cgroup.
    own: PathBuf,
    mount: PathBuf,
}

/// All of the host's hierarchies, v1 and v2.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Hierarchies(Vec<Hierarchy>);

/// With systemd's `DelegateSubgroup=daemon` the daemon sits in a leaf of its unit's group, because the unified
/// hierarchy gives controllers only to groups without processes. Leases are then its siblings.
pub(super) const DAEMON_LEAF: &str = "daemon";
/// The leaf that holds the supervisors in a delegated scope.
pub(super) const SUPERVISORS_LEAF: &str = "supervisors";
/// The unprotected leaf beside either, for programs that work for tenants outside their leases.
pub(super) const HELPERS_LEAF: &str = "helpers";

impl Hierarchies {
    /// Reads them from `/proc`. Empty when there are none.
    pub fn read() -> Self {
        let mounts = fs::read_to_string("/proc/self/mountinfo").unwrap_or_default();
        let own = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
        let read = |dir: &Path, file: &str| fs::read_to_string(dir.join(file)).ok();
        Self::parse(&mounts, &own, read, |dir| dir.join("cgroup.procs").exists())
    }

    /// `mounts` as in `/proc/self/mountinfo`, `own` as in `/proc/self/cgroup`.
    fn parse(
        mounts: &str,
        own: &str,
        read: impl Fn(&Path, &str) -> Option<String>,
        exists: impl Fn(&Path) -> bool,
    ) -> Self {
        let mut found = Vec::new();
        for line in mounts.lines() {
            let Some((left, right)) = line.split_once(" - ") else {
                continue;
            };
            let left: Vec<&str> = left.split(' ').collect();
            let right: Vec<&str> = right.split(' ').collect();
            let (Some(root), Some(mount), Some(kind)) = (left.get(3), left.get(4), right.first()) else {
                continue;
            };
            let version = match *kind {
                "cgroup" => Version::V1,
                "cgroup2" => Version::V2,
                _ => continue,
            };
            let options = right.get(2).copied().unwrap_or_default();
            let mount = Path::new(mount);
            let controllers: Vec<String> = match version {
                Version::V1 => options.split(',').map(str::to_owned).collect(),
                Version::V2 => read(mount, "cgroup.controllers")
                    .unwrap_or_default()
                    .split_whitespace()
                    .map(str::to_owned)
                    .collect(),
            };
            let own = own_path(own, version, &controllers).unwrap_or("/");
            let own = locate(mount, root, own, &exists);
            found.push(Hierarchy {
                version,
                controllers,
                own,
                mount: mount.to_owned(),
            });
        }
        Self(found)
    }

    /// The mount point and this process's cgroup, unless the host keeps its memory controller in cgroup v1.
    pub(super) fn unified(&self) -> Option<(&Path, &Path)> {
        let unified = self.0.iter().find(|hierarchy| hierarchy.version == Version::V2)?;
        let legacy = self.base("memory", GroupChoice::V1);
        legacy.is_none().then_some((&unified.mount, &unified.own))
    }

    /// Each hierarchy's mount point as text, its cgroup version, and this process's cgroup in it.
    pub(super) fn all(self) -> impl Iterator<Item = (String, Version, PathBuf)> {
        self.0
            .into_iter()
            .map(|each| (each.mount.display().to_string(), each.version, each.own))
    }

    /// Returns the version and parent directory for a new cgroup that uses `controller`.
    pub fn base(&self, controller: &str, choice: GroupChoice) -> Option<(Version, PathBuf)> {
        let has = |hierarchy: &&Hierarchy| match hierarchy.version {
            Version::V1 => choice != GroupChoice::V2 && hierarchy.controllers.iter().any(|name| name == controller),
            // Freezing needs no controller in the unified hierarchy.
            Version::V2 => {
                choice != GroupChoice::V1
                    && (controller == "freezer" || hierarchy.controllers.iter().any(|name| name == controller))
            }
        };
        if choice == GroupChoice::Off {
            return None;
        }
        // On a hybrid host, prefer the v1 freezer, since the other controllers are on v1 too.
        let mut candidates: Vec<&Hierarchy> = self.0.iter().filter(has).collect();
        candidates.sort_by_key(|hierarchy| hierarchy.version == Version::V2);
        let hierarchy = candidates.first()?;
        let own = &hierarchy.own;
        let delegated =
            hierarchy.version == Version::V2 && (own.ends_with(DAEMON_LEAF) || own.ends_with(SUPERVISORS_LEAF));
        let base = if delegated {
            own.parent().unwrap_or(own).to_owned()
        } else {
            own.clone()
        };
        Some((hierarchy.version, base))
    }
}

/// The path of this process in a hierarchy, from lines such as `6:freezer:/a/b` and `0::/a/b`.
fn own_path<'a>(own: &'a str, version: Version, controllers: &[String]) -> Option<&'a str> {
    own.lines().find_map(|line| {
        let mut parts = line.splitn(3, ':');
        let (_, names, path) = (parts.next()?, parts.next()?, parts.next()?);
        let here = match version {
            Version::V1 => !names.is_empty() && names.split(',').all(|name| controllers.iter().any(|c| c == name)),
            Version::V2 => names.is_empty(),
        };
        here.then_some(path)
    })
}

/// Maps a cgroup path to a directory. A container's mount exposes only a subtree; for a path outside it, this falls
/// back to the mount point.
fn locate(mount: &Path, root: &str, own: &str, exists: impl Fn(&Path) -> bool) -> PathBuf {
    let inside = if root == "/" { Some(own) } else { own.strip_prefix(root) };
    let dir = inside.map(|path| mount.join(path.trim_start_matches('/')));
    dir.filter(|dir| exists(dir)).unwrap_or_else(|| mount.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    const HYBRID: &str = "\
36 32 0:30 / /sys/fs/cgroup/freezer rw,relatime - cgroup cgroup rw,freezer
37 32 0:31 / /sys/fs/cgroup/cpu,cpuacct rw,relatime - cgroup cgroup rw,cpu,cpuacct
38 32 0:32 / /sys/fs/cgroup/unified rw,relatime - cgroup2 cgroup2 rw
";
    const UNIFIED: &str = "30 20 0:26 / /sys/fs/cgroup rw,relatime - cgroup2 cgroup2 rw,nsdelegate\n";

    fn parse(mounts: &str, own: &str) -> Hierarchies {
        Hierarchies::parse(mounts, own, |_, _| Some("cpu memory pids".into()), |_| true)
    }

    #[test]
    fn hybrid_host_defaults_to_the_v1_freezer() {
        let found = parse(HYBRID, "6:freezer:/a\n3:cpu,cpuacct:/b\n0::/c\n");
        let base = |controller, choice| found.base(controller, choice).map(|(_, dir)| dir.display().to_string());
        assert_eq!(
            base("freezer", GroupChoice::Auto).as_deref(),
            Some("/sys/fs/cgroup/freezer/a")
        );
        assert_eq!(
            base("freezer", GroupChoice::V2).as_deref(),
            Some("/sys/fs/cgroup/unified/c")
        );
        assert_eq!(
            base("cpu", GroupChoice::Auto).as_deref(),
            Some("/sys/fs/cgroup/cpu,cpuacct/b")
        );
        assert_eq!(base("memory", GroupChoice::V1), None);
        assert_eq!(base("freezer", GroupChoice::Off), None);
    }

    #[test]
    fn leases_are_siblings_of_a_delegated_daemon_leaf() {
        let own = "0::/system.slice/holdfast.service/daemon\n";
        let base = parse(UNIFIED, own).base("memory", GroupChoice::Auto);
        assert_eq!(
            base,
            Some((Version::V2, "/sys/fs/cgroup/system.slice/holdfast.service".into()))
        );
    }

    #[test]
    fn path_outside_the_mount_falls_back_to_the_mount_point() {
        let mount = Path::new("/cg");
        assert_eq!(locate(mount, "/", "/gone", |_| false), Path::new("/cg"));
        assert_eq!(locate(mount, "/docker/7", "/docker/7/x", |_| true), Path::new("/cg/x"));
        assert_eq!(locate(mount, "/docker/7", "/other", |_| true), Path::new("/cg"));
    }
}
