//! Probes whether this node can sandbox workloads and run images, using self-tests (trials) such as starting a
//! container. Failures go into the [`HostReport`], so that the scheduler places affected leases elsewhere.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use holdfast_base::tool::Tool;
use holdfast_proto::host::{Containers, HostReport};
use tokio::sync::{Notify, watch};

use crate::admission::Work;
use crate::cdi::Edits;
use crate::confine;
use crate::context::{JobContext, printable};
use crate::devices::{Devices, imex};
use crate::paths::Paths;
use crate::trial::{self, Trial};
use crate::{diagnosis, mount_check, network, oci, tool};

/// How soon a change to a program, a CDI spec or a device node is noticed.
const CHECK_EVERY: Duration = Duration::from_secs(5);
/// Retry interval for a failed self-test whose inputs have not changed.
const RETRY_MS: u64 = 15_000;

/// Keeps the host report current.
pub(crate) async fn run(
    context: Arc<JobContext>,
    devices: Arc<Devices>,
    paths: Arc<Paths>,
    host: watch::Sender<HostReport>,
    launch_failed: Arc<Notify>,
) {
    // The first report must list the host paths, or requests for them would be rejected.
    let report = host.clone();
    context
        .blocking(Work::Own, move |context| mount_check::update(context, &report))
        .await;
    let (weak_context, report) = (Arc::downgrade(&context), host.clone());
    std::thread::spawn(move || mount_check::watch(&weak_context, &report));
    let (mut changes, mut trials) = (host.subscribe(), Trials::default());
    loop {
        changes.mark_unchanged();
        let (devices, paths, host) = (devices.clone(), paths.clone(), host.clone());
        let probe = move |context: &JobContext| {
            update(context, &devices, &paths, &host, &mut trials);
            trials
        };
        trials = context.blocking(Work::Own, probe).await;
        tokio::select! {
            () = launch_failed.notified() => trials.0.retain(|_, outcome| outcome.problem.is_some()),
            _ = tokio::time::timeout(CHECK_EVERY, changes.changed()) => {}
        }
    }
}

fn describe(error: io::Error) -> String {
    printable(&error.to_string())
}

fn update(
    context: &JobContext,
    devices: &Devices,
    paths: &Paths,
    host: &watch::Sender<HostReport>,
    trials: &mut Trials,
) {
    let (report, is_root) = (host.borrow().clone(), rustix::process::geteuid().is_root());
    let (edits, adapters) = match is_root {
        true => devices.of_node(context, &report),
        false => (
            Err(io::Error::other("its daemon does not run as root")),
            Ok(Edits::default()),
        ),
    };
    let (sandbox_problem, image_problem) = match edits.map_err(describe) {
        Ok(edits) => trials.containers(context, &edits),
        Err(problem) => (Some(problem.clone()), Some(problem)),
    };
    let programs = [Tool::Ip, Tool::Bridge, Tool::Nft];
    let network_problem = match sandbox_problem {
        None => trials.check(context, "network", &programs, &Edits::default(), || {
            network::trial(context).and_then(|()| paths.endpoint(context).map(drop))
        }),
        Some(_) => programs.iter().find_map(|program| program.find().err().map(describe)),
    };
    let present = context
        .config
        .volumes
        .iter()
        .filter(|shared| report.mounts.contains_key(&shared.path));
    let found = Containers {
        architecture: oci::config::architecture().to_owned(),
        sandbox_problem,
        image_problem,
        volumes: present.cloned().collect(),
    };
    if let Some(reason) = found.sandbox_problem.as_ref().or(found.image_problem.as_ref())
        && report.containers.as_ref() != Some(&found)
    {
        tracing::info!(
            reason,
            "this node takes no leases that need a sandbox or an image that it cannot provide"
        );
    }
    diagnosis::record(context, &report, &found, network_problem.clone());
    let channels = report.imex_channels.map_or(0, |_| imex::count());
    host.send_if_modified(|host| {
        let before = host.clone();
        (host.containers, host.network_problem) = (Some(found), network_problem);
        host.rdma_problem = adapters.err().map(describe);
        host.imex_channels = host.imex_channels.map(|_| channels);
        *host != before
    });
    if is_root {
        // Keep a fallback ready in case the operator's CDI spec goes stale. Until then, a failure is harmless.
        let current = host.borrow().clone();
        let _ = devices.refresh(context, &current);
    }
}

struct Outcome {
    /// The cache key: the CDI container edits, and the inode and ctime of each hook and program.
    inputs: (Edits, Vec<Option<tool::Stamp>>),
    ended_ms: u64,
    problem: Option<String>,
}

/// The last outcome of each self-test. A passing test is rerun when its inputs change or a launch fails.
#[derive(Default)]
struct Trials(BTreeMap<&'static str, Outcome>);

impl Trials {
    /// Runs a self-test unless its cached outcome is still valid. Returns the failure message, if any.
    fn check(
        &mut self,
        context: &JobContext,
        name: &'static str,
        programs: &[Tool],
        edits: &Edits,
        trial: impl FnOnce() -> io::Result<()>,
    ) -> Option<String> {
        let mut stamps: Vec<_> = edits.hooks.iter().map(|hook| tool::stamp(hook.program())).collect();
        for program in programs {
            match program.find() {
                Ok(file) => stamps.push(tool::stamp(&file)),
                Err(error) => return Some(describe(error)),
            }
        }
        let inputs = (edits.clone(), stamps);
        let last = self.0.get(name).filter(|last| last.inputs == inputs);
        let known = last.and_then(|last| last.problem.clone());
        if last.is_some_and(|last| known.is_none() || context.clock.boot_ms() < last.ended_ms + RETRY_MS) {
            return known;
        }
        // Keep the first message: one that differs only by a timestamp would add a Raft log entry.
        let problem = trial().err().map(|error| known.unwrap_or_else(|| describe(error)));
        self.0.insert(
            name,
            Outcome {
                inputs,
                ended_ms: context.clock.boot_ms(),
                problem: problem.clone(),
            },
        );
        problem
    }

    /// Returns the reasons, if any, why this node cannot run sandboxes and images, in that order.
    fn containers(&mut self, context: &JobContext, edits: &Edits) -> (Option<String>, Option<String>) {
        let start = |kind| move || trial::run(&context.host(), kind, edits);
        let mut sandbox = self.check(
            context,
            "sandbox",
            &[Tool::Runc, Tool::Slirp4netns],
            edits,
            start(Trial::Sandbox),
        );
        let none = Edits::default();
        let mut images = self.check(context, "image", &[Tool::Runc, Tool::Skopeo], &none, || {
            if sandbox.is_some() || !trial::has_idmapped_mounts(context) {
                trial::run(&context.host(), Trial::Image, &none)?;
            }
            confine::trial(context)
        });
        if images.is_none() && !(edits.hooks.is_empty() && edits.mounts.is_empty()) {
            let mut hooks =
                |name, sandboxed| self.check(context, name, &[Tool::Runc], edits, start(Trial::Hooks { sandboxed }));
            images = hooks("hooks", false);
            // A hook that fails only in a user namespace must not stop trusted tenants' images.
            if images.is_none() && sandbox.is_none() {
                sandbox = hooks("sandboxed hooks", true);
            }
        }
        (sandbox, images)
    }
}
