//! Trial containers, which test the node's runtime. They contain no tenant input, so a failure means that the node is
//! broken.

use std::path::Path;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;
use std::{fs, io};

use holdfast_executor::assignment::RunKey;
use holdfast_executor::cgroup;
use holdfast_executor::cgroup::spec::GroupChoice;
use holdfast_executor::launch::Launcher;
use holdfast_executor::launch_config::CHECKPOINTS_DIR;
use holdfast_executor::supervisor::output::read_output;
use holdfast_executor::supervisor::record::{self, ExitRecord};
use holdfast_executor::supervisor::setup::{HOOK_FAILED_FILE, IdMap, NOT_STARTED_FILE, SETUP_FILE, Setup};
use holdfast_executor::supervisor::spec::{DeadlinePolicy, Spec};
use holdfast_proto::placement::Exit;
use holdfast_proto::version::ACCOUNTING;

use crate::cdi::Edits;
use crate::context::{Host, JobContext, printable};
use crate::devices::EDITS_FILE;
use crate::network::Network;
use crate::oci::{self, Plan};
use crate::{lock, scratch};

/// Caches the result of `node_fault` in a run's directory (an exit, or null), so that every report of the exit agrees.
const FAULT_FILE: &str = "node-fault.json";
/// Marks a run that failed to start although the trial passed, and whose lease was relaunched to see if the failure
/// repeats.
const RETRIED_FILE: &str = "retried";
/// runc looks for the program last, so an empty image that gets this far has passed its mounts and hooks.
const ABSENT_PROGRAM: &str = "/holdfast-trial";
/// Time for the supervisor to kill a trial that has timed out.
const KILL_MS: u64 = 2_000;
const RETRY_IDMAP_MS: u64 = 600_000;
/// The id map for trials, just below the first tenant's range.
const NOBODY: IdMap = IdMap {
    root: 65_534,
    base: Some((1 << 31) - IdMap::COUNT),
};

/// The kind of trial container.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Trial {
    /// A sandbox on the host's files.
    Sandbox,
    /// An image, mounted with a sandbox's ids.
    IdmappedImage,
    /// An image for a trusted tenant.
    Image,
    /// An empty image, which hooks can write to as they would to a real one.
    Hooks { sandboxed: bool },
    /// Only a trusted tenant's network namespace, around a plain process.
    Network { api_port: Option<u16> },
}

/// Whether sandboxes get an image through an idmapped mount, which overlayfs supports from Linux 5.19.
pub(crate) fn has_idmapped_mounts(context: &JobContext) -> bool {
    static PASSED: AtomicBool = AtomicBool::new(false);
    static TRIED_MS: Mutex<Option<u64>> = Mutex::new(None);
    if context.config.idmapped_mounts && !PASSED.load(Relaxed) {
        let (mut tried_ms, now_ms) = (lock(&TRIED_MS), context.clock.boot_ms());
        // A full disk fails the trial too.
        if !PASSED.load(Relaxed) && tried_ms.is_none_or(|then_ms| now_ms > then_ms + RETRY_IDMAP_MS) {
            let outcome = run(&context.host(), Trial::IdmappedImage, &Edits::default());
            let log_fallback = |error: &io::Error| tracing::info!(%error, "no idmapped mounts; each sandboxed tenant gets copies of its images");
            PASSED.store(outcome.inspect_err(log_fallback).is_ok(), Relaxed);
            *tried_ms = Some(now_ms);
        }
    }
    PASSED.load(Relaxed)
}

/// If a run's container did not start, and that is or may be the node's fault, returns the exit to report. Blocks.
pub(crate) fn node_fault(context: &JobContext, key: RunKey) -> Option<Exit> {
    static DECIDING: Mutex<()> = Mutex::new(());
    let directory = context.directory(key);
    let _deciding = directory.join(NOT_STARTED_FILE).exists().then(|| lock(&DECIDING))?;
    if let Ok(Some(fault)) = record::read(&directory, FAULT_FILE) {
        return fault;
    }
    let container = record::read::<Setup>(&directory, SETUP_FILE).ok()??.container?;
    let devices = record::read(&directory, EDITS_FILE).ok()??;
    let sandboxed = container.extras().ok()?.ids.is_some();
    let kind = container.image.map_or(Trial::Sandbox, |_| Trial::Hooks { sandboxed });
    let fault = run(&context.host(), kind, &devices)
        .err()
        .map(|error| Exit::LaunchFailed(printable(&error.to_string())))
        .or_else(|| retry(context, key));
    // On a full disk, the next report repeats the trial.
    let _ = record::write_atomic(&directory, FAULT_FILE, &fault);
    fault
}

/// Retries a hook failure once, since a transient fault may have cleared before the trial. The tenant is blamed only if
/// its container fails both before and after a successful trial.
fn retry(context: &JobContext, key: RunKey) -> Option<Exit> {
    let (directory, state) = (context.directory(key), (context.state)());
    let previous = context
        .runs_on_disk()
        .into_iter()
        .rfind(|run| run.lease == key.lease && *run < key);
    let is_repeated = previous.is_some_and(|run| context.directory(run).join(RETRIED_FILE).exists());
    if is_repeated || !directory.join(HOOK_FAILED_FILE).exists() {
        return None;
    }
    fs::write(directory.join(RETRIED_FILE), "").ok()?;
    // A restart in place does not count against the node. But a slow container is already billed, and only a failed launch is credited.
    let is_billed = state.leases.get(&key.lease)?.placement.as_ref()?.activated;
    Some(match is_billed && state.cluster.level >= ACCOUNTING {
        true => Exit::LaunchFailed("a CDI hook failed; see the lease's logs".to_owned()),
        false => Exit::NotStarted,
    })
}

/// Starts a container as a lease would.
pub(crate) fn run(host: &Host<'_>, kind: Trial, devices: &Edits) -> io::Result<()> {
    // Trials share a cgroup, which each one clears.
    static RUNNING: Mutex<()> = Mutex::new(());
    let _running = lock(&RUNNING);
    let launcher = Launcher::new(host.program.to_owned(), &host.runs.join("trials"))?;
    let name = format!("{:016x}", host.entropy.random_u64());
    let directory = launcher.run_dir(&name);
    let outcome = prepare(host, &directory, kind, devices).and_then(|()| launch(host, &launcher, &name, kind));
    scratch::delete(&[directory]);
    outcome
}

fn prepare(host: &Host<'_>, directory: &Path, kind: Trial, devices: &Edits) -> io::Result<()> {
    for inner in [record::WORK_DIR, CHECKPOINTS_DIR] {
        fs::create_dir_all(directory.join(inner))?;
    }
    let mut plan = Plan {
        directory: directory.to_owned(),
        ids: (!matches!(kind, Trial::Image | Trial::Hooks { sandboxed: false })).then_some(NOBODY),
        devices: devices.clone(),
        idmapped: kind == Trial::IdmappedImage,
        name: "trial".to_owned(),
        cwd: Some("/".to_owned()),
        ..Plan::default()
    };
    if let Trial::Network { api_port } = kind {
        (plan.ids, plan.network) = (None, Network::Trusted { api_port });
        return plan.write_process_network();
    }
    if kind == Trial::Sandbox {
        let (rank, hosts) = (0, Vec::new());
        plan.network = Network::Private { rank, hosts };
    } else if matches!(kind, Trial::Hooks { .. }) {
        let (image, owner) = (plan.image.insert(directory.join("empty")), plan.ids.map(|ids| ids.root));
        // NVIDIA's hook skips ldconfig in an image without a linker cache.
        fs::create_dir_all(image.join("etc"))?;
        fs::write(image.join("etc/ld.so.cache"), "")?;
        for name in ["", "etc", "etc/ld.so.cache"] {
            std::os::unix::fs::chown(image.join(name), owner, owner)?;
        }
    } else {
        // An empty image, with the host's programs in it.
        fs::create_dir(plan.image.insert(directory.join("empty")))?;
        plan.binds = oci::host::view(host)?.visible;
        plan.binds.retain(|bind| {
            ["/bin", "/lib", "/usr"]
                .iter()
                .any(|top| bind.target.to_string_lossy().starts_with(top))
        });
    }
    record::write_atomic(
        directory,
        SETUP_FILE,
        &Setup {
            container: Some(plan.build(host)?),
            ..Setup::default()
        },
    )
}

fn launch(host: &Host<'_>, launcher: &Launcher, name: &str, kind: Trial) -> io::Result<()> {
    let directory = launcher.run_dir(name);
    let (program, code) = match kind {
        Trial::Hooks { .. } => (ABSENT_PROGRAM, 127),
        _ => ("/bin/true", 0),
    };
    let (root, deadline_ms) = (host.trial_root.clone(), host.clock.boot_ms() + host.trial_timeout_ms);
    // A trial that was killed leaves its empty cgroup behind.
    cgroup::remove_all(GroupChoice::Auto, &root);
    let mut spec = Spec::new(name, root, vec![program.to_owned()], deadline_ms);
    spec.policy = DeadlinePolicy::Stop;
    launcher
        .launch(&spec)
        .map_err(|error| crate::failed("the trial container did not start", &error))?;
    let exit = loop {
        match record::read::<ExitRecord>(&directory, record::EXIT_FILE)? {
            Some(exit) if host.clock.boot_ms() < deadline_ms => break exit,
            None if host.clock.boot_ms() < deadline_ms + KILL_MS => std::thread::sleep(Duration::from_millis(10)),
            _ => return Err(io::Error::other("the trial container timed out")),
        }
    };
    let output = String::from_utf8_lossy(&read_output(&directory, 0, 4_000)?.bytes).into_owned();
    // A hook can also exit with 127, so check which program was missing.
    match exit.code == Some(code) && (code == 0 || output.contains(&format!("stat {program}"))) {
        true => Ok(()),
        false => Err(io::Error::other(format!("the trial container failed: {output}"))),
    }
}
