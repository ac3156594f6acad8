//! Finds out whether this node can sandbox workloads and run images, by starting a container.

use std::fs;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use holdfast_executor::cgroup;
use holdfast_executor::cgroup::spec::GroupChoice;
use holdfast_executor::launch::Launcher;
use holdfast_executor::launch_config::{CHECKPOINTS_DIR, Outfit};
use holdfast_executor::supervisor::output::read_output;
use holdfast_executor::supervisor::record::{self, ExitRecord};
use holdfast_executor::supervisor::setup::{SETUP_FILE, Setup};
use holdfast_executor::supervisor::spec::{DeadlinePolicy, Spec};
use holdfast_proto::host::{Containers, GpuDetails, HostReport};
use tokio::sync::watch;

use crate::cdi::{Edits, Specs};
use crate::confine::{self, Role};
use crate::context::{Parts, printable};
use crate::oci::Plan;
use crate::{image, scratch, tool};

/// How soon a program that was installed, or a CDI spec that was generated, is noticed.
const CHECK_EVERY: Duration = Duration::from_secs(15);
const TRIAL_MS: u64 = 30_000;
const NOBODY: u32 = 65_534;

/// Keeps the host report current.
pub(crate) async fn run(parts: Arc<Parts>, host: watch::Sender<HostReport>) {
    let (mut changes, mut passed) = (host.subscribe(), Passed::default());
    loop {
        let gpus = changes.borrow_and_update().gpus.clone();
        let found;
        (found, passed) = parts
            .blocking(move |parts| (check(parts, &gpus, &mut passed), passed))
            .await;
        host.send_if_modified(|host| {
            let changed = host.containers.replace(found.clone()).as_ref() != Some(&found);
            if let (true, Some(reason)) = (changed, found.sandbox_problem.as_ref().or(found.image_problem.as_ref())) {
                tracing::info!(
                    reason,
                    "this node takes no leases that need a sandbox or an image that it cannot provide"
                );
            }
            changed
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
    let sandbox = basics().and_then(|()| if passed.sandbox { Ok(()) } else { trial(parts, true) });
    passed.sandbox |= sandbox.is_ok();
    let images = basics()
        .and_then(|()| tool::find("skopeo"))
        .and_then(|_| tool::find("umoci"));
    let images = images.and_then(|_| {
        if passed.sandbox || passed.container {
            Ok(())
        } else {
            trial(parts, false)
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
        architecture: image::architecture().to_owned(),
        sandbox_problem: problem(sandbox),
        image_problem: problem(images),
        volumes: present.cloned().collect(),
    }
}

/// Runs `true` in a container, as a lease would.
fn trial(parts: &Parts, sandboxed: bool) -> io::Result<()> {
    let launcher = Launcher::new(parts.program.clone(), &parts.runs.join("trials"))?;
    let name = format!("{:016x}", parts.entropy.random_u64());
    let directory = launcher.folder_of(&name);
    let outcome = launch(parts, &launcher, &name, sandboxed);
    scratch::delete(&[directory]);
    outcome
}

fn launch(parts: &Parts, launcher: &Launcher, name: &str, sandboxed: bool) -> io::Result<()> {
    let directory = launcher.folder_of(name);
    for inner in [record::WORK_DIR, CHECKPOINTS_DIR] {
        fs::create_dir_all(directory.join(inner))?;
    }
    let (uid, hostname) = (sandboxed.then_some(NOBODY), sandboxed.then(|| "trial".to_owned()));
    let plan = Plan {
        directory: directory.clone(),
        uid,
        user: "trial".to_owned(),
        hostname,
        cwd: Some("/".to_owned()),
        ..Plan::default()
    };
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
