//! Makes mounts a node condition: proves within a deadline that the right file system is behind each host path and
//! shared root, and reports the others.
//!
//! A root is proven by its directory. A host path may be read-only, so the node remembers the mount that it found it on.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::Weak;
use std::time::Duration;

use holdfast_executor::assignment::RunKey;
use holdfast_executor::enter;
use holdfast_executor::supervisor::record;
use holdfast_executor::supervisor::setup::{Identity, Pinned, SETUP_FILE, STAGE, Setup};
use holdfast_proto::host::{HostReport, NOT_MOUNTED};
use tokio::sync::watch;

use crate::context::{JobContext, printable};
use crate::mount_table::{MountTable, is_local, unescape};
use crate::remote::{self, Failure, Found, Operation, Place, STAGED_PREFIX, Target};

const CHECK_EVERY_MS: u64 = 2_000;
/// How soon a new root is noticed.
const TICK: Duration = Duration::from_millis(200);
/// Beside the runs: the mount on which each path was last found. It outlives a reboot that fails to mount one.
const MOUNTS_FILE: &str = "mounts.json";

impl Place {
    /// Whether this is what an unmount of `earlier` has uncovered, or another kind of file system in its place.
    fn is_beneath(&self, earlier: &Self) -> bool {
        let is_same = (&self.point, &self.kind) == (&earlier.point, &earlier.kind);
        self.path == earlier.path
            && earlier.point.parent().is_some()
            && earlier.point.starts_with(&self.point)
            && !is_same
    }

    /// Whether fstab expects a remote file system here that is not mounted. Cloud images list disks that few machines have.
    fn lacks_mount_of(&self, fstab: &str) -> bool {
        fstab
            .lines()
            .filter(|line| !line.trim_start().starts_with('#'))
            .any(|line| {
                let [source, point, kind, options, ..] = Vec::from_iter(line.split_whitespace())[..] else {
                    return false;
                };
                let point = unescape(point.as_bytes());
                self.path.starts_with(&point)
                    && !self.point.starts_with(&point)
                    && !is_local(source.as_bytes(), kind)
                    && options.split(',').all(|option| option != "noauto")
            })
    }
}

type Places = BTreeMap<String, Place>;

fn remembered(context: &JobContext) -> Places {
    record::read(&context.runs, MOUNTS_FILE)
        .ok()
        .flatten()
        .unwrap_or_default()
}

/// Inspects paths, with one helper process for each remote mount. Blocks until the deadline at most, for each.
fn inspect(context: &JobContext, targets: Vec<Target>) -> BTreeMap<String, Result<Found, Failure>> {
    let (table, mut groups) = (MountTable::read().ok(), BTreeMap::<_, Vec<_>>::new());
    for target in targets {
        let remote = table.as_ref().and_then(|table| table.remote_of(target.path().as_ref()));
        groups.entry(remote.map(|mount| mount.id)).or_default().push(target);
    }
    let inspected = groups.into_iter().flat_map(|(mount, targets)| {
        let results = match mount {
            Some(mount) => remote::call(&*context.clock, mount, &Operation::Inspect(targets.clone()))
                .unwrap_or_else(|failure| vec![Err(failure); targets.len()]),
            None => remote::inspect(&targets),
        };
        targets.into_iter().map(|target| target.path().to_owned()).zip(results)
    });
    inspected.collect()
}

/// As [`inspect`], but a host path on the wrong mount is absent too.
fn check(context: &JobContext, targets: Vec<Target>, places: &Places) -> BTreeMap<String, Result<Found, Failure>> {
    let (mut results, fstab) = (inspect(context, targets.clone()), std::fs::read_to_string("/etc/fstab"));
    for target in targets {
        if let Target::HostPath(path) = target
            && let Some(Ok(Found { place, .. })) = results.get(&path)
            && (places.get(&path).is_some_and(|earlier| place.is_beneath(earlier))
                || fstab.as_ref().is_ok_and(|fstab| place.lacks_mount_of(fstab)))
        {
            results.insert(path, Err(Failure::Other(NOT_MOUNTED.to_owned())));
        }
    }
    results
}

/// Checks a host path for a launch. Blocks.
pub(crate) fn pin(context: &JobContext, path: &str, name: String) -> io::Result<Pinned> {
    let mut results = check(context, vec![Target::HostPath(path.to_owned())], &remembered(context));
    let found = results.remove(path).unwrap_or(Err(Failure::Absent));
    let Found { place, identity } = found.map_err(|failure| failure.of(context, path))?;
    Ok(Pinned {
        source: place.path,
        name,
        identity,
    })
}

/// Checks all paths, and updates the host report. Returns the identities of those that work. Blocks.
pub(crate) fn update(context: &JobContext, host: &watch::Sender<HostReport>) -> Vec<Identity> {
    let host_paths = context
        .config
        .volumes
        .iter()
        .map(|shared| Target::HostPath(shared.path.clone()));
    let mut targets = Vec::from_iter(host_paths);
    targets.extend(context.root_directories().into_iter().map(Target::Root));
    if targets.is_empty() && host.borrow().mounts.is_empty() {
        return Vec::new();
    }
    let (earlier, mut places, mut mounts) = (remembered(context), Places::new(), BTreeMap::new());
    let results = check(context, targets, &earlier);
    let identities = Vec::from_iter(results.values().flatten().map(|found| found.identity));
    for (path, result) in results {
        let known = earlier.get(&path);
        let place = result.as_ref().ok().map(|found| &found.place).or(known);
        places.extend(place.map(|place| (path.clone(), place.clone())));
        match result {
            // Nodes share one configuration, so not every node has every path.
            Err(Failure::Absent) if known.is_none_or(|place| place.point.parent().is_none()) => {}
            result => drop(mounts.insert(path, result.err().map(|failure| printable(&failure.to_string())))),
        }
    }
    if places != earlier
        && let Err(error) = record::write_atomic(&context.runs, MOUNTS_FILE, &places)
    {
        tracing::warn!(%error, "cannot record the node's mounts");
    }
    host.send_if_modified(|host| {
        for (path, problem) in mounts.iter().filter(|(path, now)| host.mounts.get(*path) != Some(now)) {
            tracing::info!(path, "the path {}", problem.as_deref().unwrap_or("is available"));
        }
        std::mem::replace(&mut host.mounts, mounts.clone()) != mounts
    });
    identities
}

fn pinned_by(context: &JobContext, run: RunKey) -> Vec<Pinned> {
    let setup = record::read::<Setup>(&context.directory(run), SETUP_FILE);
    let extras = setup.ok().flatten().and_then(|setup| setup.container?.extras().ok());
    extras.map(|extras| extras.pinned).unwrap_or_default()
}

/// Kills each workload that has a shared volume on a dead mount, so that it starts again. A later mount does not reach
/// its container, and a workspace or a service would never exit by itself. Blocks.
fn restart_stranded(context: &JobContext) {
    for run in context.runs_on_disk() {
        let directory = context.directory(run);
        let is_dead = |pinned: &Pinned| {
            let staged = enter::host_path(&directory, &Path::new(STAGE).join(&pinned.name));
            let call = |path| remote::call(&*context.clock, pinned.identity.mount, &Operation::IsDead(path));
            pinned.name.starts_with(STAGED_PREFIX) && staged.is_ok_and(|path| call(path) == Ok(true))
        };
        if enter::is_running(&directory) && pinned_by(context, run).iter().any(is_dead) {
            // It may just have exited.
            let _ = enter::kill(&directory, "the file system of a shared volume has been disconnected");
        }
    }
}

/// Keeps the host report current until the node stops.
pub(crate) fn watch(context: &Weak<JobContext>, host: &watch::Sender<HostReport>) {
    let (mut due_ms, mut roots, mut working) = (0, Vec::new(), None);
    while let Some(context) = context.upgrade() {
        let current = context.root_directories();
        if current != roots || context.clock.boot_ms() >= due_ms {
            let now = Some(update(&context, host));
            if !current.is_empty() && now != working {
                restart_stranded(&context);
            }
            working = now;
            (due_ms, roots) = (context.clock.boot_ms() + CHECK_EVERY_MS, current);
        }
        drop(context);
        std::thread::sleep(TICK);
    }
}

/// Returns whether a run has lost one of its mounts, so that its failure is the node's. If so, reports it. Blocks.
pub(crate) fn is_to_blame(context: &JobContext, run: RunKey) -> bool {
    let is_lost = |pinned: &Pinned| {
        let found = inspect(context, vec![Target::HostPath(pinned.source.display().to_string())]);
        let mount_of = |identity: Identity| (identity.device, identity.mount);
        (found.into_values().flatten()).all(|found| mount_of(found.identity) != mount_of(pinned.identity))
    };
    let is_reported = || {
        let state = (context.state)();
        let tenant = &state.leases.get(&run.lease)?.requested.tenant;
        let path = state.failing_mount(context.node, tenant, state.lease_fields(run.lease))?;
        // A daemon that has just started may not have looked for a root yet.
        state.host_of(context.node)?.mounts.get(&path).map(drop)
    };
    let is_to_blame = pinned_by(context, run).iter().any(is_lost) || is_reported().is_some();
    if is_to_blame {
        context.report(
            run,
            "The workload failed while one of its volumes was unavailable, which is the node's fault",
        );
    }
    is_to_blame
}

#[cfg(test)]
mod tests {
    use super::*;

    fn place(path: &str, point: &str, kind: &str) -> Place {
        let (path, point, kind) = (path.into(), point.into(), kind.to_owned());
        Place { path, point, kind }
    }

    #[test]
    fn a_host_path_may_move_to_a_new_mount_but_not_beneath_its_own() {
        let earlier = place("/mnt/lab/data", "/mnt/lab", "nfs4");
        for (now, is_beneath) in [
            (earlier.clone(), false),
            (place("/mnt/lab/data", "/", "ext4"), true),
            (place("/mnt/lab/data", "/mnt", "nfs4"), true),
            (place("/mnt/lab/data", "/mnt/lab", "tmpfs"), true),
            (place("/mnt/lab/data", "/mnt/lab/data", "lustre"), false),
            (place("/srv/data", "/", "ext4"), false),
        ] {
            assert_eq!(now.is_beneath(&earlier), is_beneath, "{now:?}");
        }
        assert!(!place("/srv", "/", "xfs").is_beneath(&place("/srv", "/", "ext4")));
    }

    #[test]
    fn fstab_reveals_a_mount_that_the_node_has_never_seen() {
        let fstab = "/dev/sda1 / ext4 defaults 0 1\n# a:/ /srv nfs rw\nb:/ /mnt/my\\040lab/ nfs _netdev\nc:/ /opt nfs ro,noauto\n\
            /dev/xvdb /mnt auto defaults,nofail\nLABEL=scratch /mnt/scratch xfs defaults";
        for (found, lacks) in [
            (place("/mnt/my lab/data", "/", "ext4"), true),
            (place("/mnt/my lab/data", "/mnt/my lab", "nfs4"), false),
            (place("/srv/data", "/", "ext4"), false),
            (place("/opt/data", "/", "ext4"), false),
            (place("/mnt/scratch/data", "/", "ext4"), false),
        ] {
            assert_eq!(found.lacks_mount_of(fstab), lacks, "{found:?}");
        }
    }
}
