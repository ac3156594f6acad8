//! Finds out whether this node can sandbox workloads and run images, by starting a container.

use std::fs;
use std::io;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use holdfast_executor::cgroup;
use holdfast_executor::cgroup::spec::GroupChoice;
use holdfast_executor::launch::Launcher;
use holdfast_executor::launch_config::{CHECKPOINTS_DIR, Outfit};
use holdfast_executor::supervisor::output::read_output;
use holdfast_executor::supervisor::record::{self, ExitRecord};
use holdfast_executor::supervisor::setup::{IdMap, SETUP_FILE, Setup};
use holdfast_executor::supervisor::spec::{DeadlinePolicy, Spec};
use holdfast_proto::host::{Containers, GpuDetails, HostReport};
use tokio::sync::watch;

use crate::cdi::{Edits, Specs};
use crate::confine::{self, Role};
use crate::context::{Parts, printable};
use crate::network::{self, Network};
use crate::oci::{self, Plan};
use crate::{lock, scratch, tool};

/// How soon a program that was installed, or a CDI spec that was generated, is noticed.
const CHECK_EVERY: Duration = Duration::from_secs(15);
const TRIAL_MS: u64 = 30_000;
const RETRY_IDMAP_MS: u64 = 600_000;
/// The ids before the first tenant's.
const NOBODY: IdMap = IdMap {
    root: 65_534,
    base: Some((1 << 31) - IdMap::COUNT),
};

/// Keeps the host report current.
pub(crate) async fn run(parts: Arc<Parts>, host: watch::Sender<HostReport>) {
    let (mut changes, mut passed) = (host.subscribe(), Passed::default());
    loop {
        let gpus = changes.borrow_and_update().gpus.clone();
        let (found, network_problem);
        (found, network_problem, passed) = parts
            .blocking(move |parts| {
                (
                    check(parts, &gpus, &mut passed),
                    check_network(parts, &mut passed),
                    passed,
                )
            })
            .await;
        host.send_if_modified(|host| {
            let was = std::mem::replace(&mut host.network_problem, network_problem.clone());
            let changed = host.containers.replace(found.clone()).as_ref() != Some(&found);
            if let (true, Some(reason)) = (changed, found.sandbox_problem.as_ref().or(found.image_problem.as_ref())) {
                tracing::info!(
                    reason,
                    "this node takes no leases that need a sandbox or an image that it cannot provide"
                );
            }
            changed || was != network_problem
        });
        // Either is a reason to look again.
        let _ = tokio::time::timeout(CHECK_EVERY, changes.changed()).await;
    }
}

/// Trials that have succeeded are not repeated.
#[derive(Debug, Clone, Copy, Default)]
struct Passed {
    sandbox: bool,
    container: bool,
    confinement: bool,
    network: bool,
}

/// What a trial container has.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Trial {
    /// A sandbox on the host's files.
    Sandbox,
    /// An image, mounted with a sandbox's ids.
    IdmappedImage,
    /// An image for a trusted tenant.
    Image,
}

/// Whether sandboxes get an image through an idmapped mount, which overlayfs supports from Linux 5.19.
pub(crate) fn has_idmapped_mounts(parts: &Parts) -> bool {
    static PASSED: AtomicBool = AtomicBool::new(false);
    static TRIED_MS: Mutex<Option<u64>> = Mutex::new(None);
    if parts.config.idmapped_mounts && !PASSED.load(Relaxed) {
        let (mut tried_ms, now_ms) = (lock(&TRIED_MS), parts.clock.boot_ms());
        // A full disk fails the trial too.
        if !PASSED.load(Relaxed) && tried_ms.is_none_or(|then_ms| now_ms > then_ms + RETRY_IDMAP_MS) {
            let outcome = trial(parts, Trial::IdmappedImage);
            let copies = |error: &io::Error| tracing::info!(%error, "no idmapped mounts; each sandboxed tenant gets copies of its images");
            PASSED.store(outcome.inspect_err(copies).is_ok(), Relaxed);
            *tried_ms = Some(now_ms);
        }
    }
    PASSED.load(Relaxed)
}

/// Returns why this node cannot join or filter a gang's network.
fn check_network(parts: &Parts, passed: &mut Passed) -> Option<String> {
    let tools = ["ip", "bridge", "nft"]
        .into_iter()
        .try_for_each(|name| tool::find(name).map(drop));
    let checked = tools.and_then(|()| {
        if passed.network || !passed.sandbox {
            Ok(())
        } else {
            network::trial(parts)
        }
    });
    passed.network |= checked.is_ok() && passed.sandbox;
    checked.err().map(|error| printable(&error.to_string()))
}

fn check(parts: &Parts, gpus: &[GpuDetails], passed: &mut Passed) -> Containers {
    let basics = || {
        if !rustix::process::geteuid().is_root() {
            return Err(io::Error::other("its daemon does not run as root"));
        }
        let specs = Specs::load(if gpus.is_empty() {
            &[]
        } else {
            &parts.config.cdi_directories
        });
        match gpus.iter().find(|gpu| !specs.add(&gpu.uuid(), &mut Edits::default())) {
            Some(gpu) => Err(io::Error::other(format!(
                "no CDI spec names {}; run `nvidia-ctk cdi generate`",
                gpu.uuid()
            ))),
            None => tool::find("runc").map(drop),
        }
    };
    let sandbox = basics().and_then(|()| {
        if passed.sandbox {
            Ok(())
        } else {
            trial(parts, Trial::Sandbox)
        }
    });
    passed.sandbox |= sandbox.is_ok();
    let images = basics()
        .and_then(|()| tool::find("skopeo"))
        .and_then(|_| tool::find("umoci"));
    let images = images.and_then(|_| {
        if passed.container || (passed.sandbox && has_idmapped_mounts(parts)) {
            Ok(())
        } else {
            trial(parts, Trial::Image)
        }
    });
    passed.container |= images.is_ok();
    let images = images.and_then(|()| match passed.confinement {
        true => Ok(()),
        false => {
            confine::trial(parts, Role::Download, "skopeo").and_then(|()| confine::trial(parts, Role::Unpack, "umoci"))
        }
    });
    passed.confinement |= images.is_ok();
    let problem = |result: io::Result<()>| result.err().map(|error| printable(&error.to_string()));
    let present = parts
        .config
        .volumes
        .iter()
        .filter(|shared| std::path::Path::new(&shared.path).exists());
    Containers {
        architecture: oci::config::architecture().to_owned(),
        sandbox_problem: problem(sandbox),
        image_problem: problem(images),
        volumes: present.cloned().collect(),
    }
}

/// Runs `true` in a container, as a lease would.
fn trial(parts: &Parts, kind: Trial) -> io::Result<()> {
    let launcher = Launcher::new(parts.program.clone(), &parts.runs.join("trials"))?;
    let name = format!("{:016x}", parts.entropy.random_u64());
    let directory = launcher.folder_of(&name);
    let outcome = launch(parts, &launcher, &name, kind);
    scratch::delete(&[directory]);
    outcome
}

fn launch(parts: &Parts, launcher: &Launcher, name: &str, kind: Trial) -> io::Result<()> {
    let directory = launcher.folder_of(name);
    for inner in [record::WORK_DIR, CHECKPOINTS_DIR] {
        fs::create_dir_all(directory.join(inner))?;
    }
    let mut plan = Plan {
        directory: directory.clone(),
        ids: (kind != Trial::Image).then_some(NOBODY),
        idmapped: kind == Trial::IdmappedImage,
        name: "trial".to_owned(),
        cwd: Some("/".to_owned()),
        ..Plan::default()
    };
    if kind == Trial::Sandbox {
        let (rank, hosts) = (0, Vec::new());
        plan.network = Network::Private { rank, hosts };
    } else {
        // An empty image, with the host's programs in it.
        fs::create_dir(plan.image.insert(directory.join("empty")))?;
        plan.binds = oci::host::view(parts)?.0;
        plan.binds.retain(|bind| {
            ["/bin", "/lib", "/usr"]
                .iter()
                .any(|top| bind.target.to_string_lossy().starts_with(top))
        });
    }
    record::write_atomic(
        &directory,
        SETUP_FILE,
        &Setup {
            container: Some(plan.build(parts)?),
            ..Setup::default()
        },
    )?;
    let (root, deadline_ms) = (Outfit::trial_root_of(parts.node), parts.clock.boot_ms() + TRIAL_MS);
    // A trial that was killed leaves its empty cgroup behind.
    cgroup::remove_all(GroupChoice::Auto, &root);
    let mut spec = Spec::new(name, root, vec!["/bin/true".to_owned()], deadline_ms);
    spec.policy = DeadlinePolicy::Stop;
    launcher
        .launch(&spec)
        .map_err(|error| crate::failed("the trial container did not start", &error))?;
    while parts.clock.boot_ms() < deadline_ms {
        match record::read::<ExitRecord>(&directory, record::EXIT_FILE)? {
            Some(exit) if exit.code == Some(0) => return Ok(()),
            Some(_) => break,
            None => std::thread::sleep(Duration::from_millis(10)),
        }
    }
    let output = read_output(&directory, 0, 1_000)?.bytes;
    Err(io::Error::other(format!(
        "the trial container failed: {}",
        String::from_utf8_lossy(&output)
    )))
}
