//! Decides how this node's devices are exposed to containers, and keeps the node's own CDI spec current.
//!
//! The operator's specs are preferred while they match the host, since they may be customized. The probe and each
//! launch run the same checks.

pub(crate) mod imex;
mod rdma;

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::Mutex;

use holdfast_base::tool::Tool;
use holdfast_proto::host::{Containers, GpuDetails, HostReport};
use holdfast_proto::id::DeviceId;
use tokio::sync::watch;

use crate::cdi::generate::generate;
use crate::cdi::{Edits, Specs};
use crate::context::JobContext;
use crate::{lock, tool};

/// The node's own spec, in the data directory.
pub(crate) const CDI_DIR: &str = "cdi";
/// In a run: the edits that its container was given.
pub(crate) const EDITS_FILE: &str = "devices.json";
/// Without persistence mode, the driver initializes each GPU first.
const GENERATE_TIMEOUT_MS: u64 = 60_000;
/// Time until the toolkit is run again for a problem that it did not repair.
const REGENERATE_MS: u64 = 15_000;

type GpuEdits = BTreeMap<DeviceId, Edits>;

/// The GPUs that the driver lists now, apart from those without a usable device node, which are not offered.
///
/// A drained node has none, so the toolkit never holds a driver that is being replaced.
pub(crate) fn listed(host: &HostReport) -> impl Iterator<Item = &GpuDetails> {
    host.gpus
        .iter()
        .filter(|gpu| gpu.minor.is_some() || host.driver_problem.is_none())
}

pub(crate) fn verify(specs: &Specs, host: &HostReport) -> io::Result<GpuEdits> {
    listed(host)
        .map(|gpu| Ok((gpu.id, specs.gpu(gpu, host.driver_version.as_deref())?)))
        .collect()
}

/// Describes why neither the operator's spec nor the node's own can be used, with the toolkit's failure if it failed.
pub(crate) fn explain(operator_error: io::Error, generated_error: io::Error, failure: Option<&str>) -> io::Error {
    let problem = if generated_error.kind() == io::ErrorKind::NotFound {
        operator_error
    } else {
        generated_error
    };
    match failure {
        Some(failure) => io::Error::other(format!("{problem}; {failure}")),
        None => problem,
    }
}

/// The inputs of a generated spec.
#[derive(Default, PartialEq)]
struct Layout {
    driver: Option<String>,
    gpus: Vec<DeviceId>,
    /// File stamps of the toolkit and of the linker cache, which changes when a driver package adds a library.
    stamps: [Option<tool::Stamp>; 2],
}

/// The toolkit's last run.
#[derive(Default)]
struct Generation {
    layout: Layout,
    ended_ms: u64,
    failure: Option<String>,
    /// Any problem that remained in the spec afterwards.
    problem: Option<String>,
}

/// Resolves devices to container edits. All methods block.
pub(crate) struct Devices {
    host: watch::Receiver<HostReport>,
    generation: Mutex<Generation>,
    /// Why an operator's spec is ignored, as last logged.
    ignored: Mutex<Option<String>>,
}

impl Devices {
    pub(crate) fn new(host: watch::Receiver<HostReport>) -> Self {
        Self {
            host,
            generation: Mutex::default(),
            ignored: Mutex::default(),
        }
    }

    /// The node's container support. Waits for the daemon's first probe; `None` if the daemon stops before that.
    pub(crate) fn containers(&self, context: &JobContext) -> Option<Containers> {
        let mut host = self.host.clone();
        let probed = host.wait_for(|report| report.containers.is_some());
        let report = context.runtime.block_on(probed).ok()?;
        report.containers.clone()
    }

    /// Verifies the node's own spec, after generating it if the layout has changed or it does not match.
    pub(crate) fn refresh(&self, context: &JobContext, host: &HostReport) -> io::Result<GpuEdits> {
        let toolkit = Tool::NvidiaCtk.find().unwrap_or_default();
        let layout = Layout {
            driver: host.driver_version.clone(),
            gpus: listed(host).map(|gpu| gpu.id).collect(),
            stamps: [&toolkit, Path::new("/etc/ld.so.cache")].map(tool::stamp),
        };
        if layout.gpus.is_empty() {
            return Ok(GpuEdits::new());
        }
        let (mut last, directory) = (lock(&self.generation), context.data.join(CDI_DIR));
        let read = || verify(&Specs::load(std::slice::from_ref(&directory)), host);
        let problem = |found: &io::Result<_>| found.as_ref().err().map(ToString::to_string);
        let (found, is_recent) = (read(), context.clock.boot_ms() < last.ended_ms + REGENERATE_MS);
        if last.layout == layout && (found.is_ok() || (is_recent && last.problem == problem(&found))) {
            return found;
        }
        let failure = generate(&directory, &*context.clock, GENERATE_TIMEOUT_MS)
            .err()
            .map(|error| error.to_string());
        let (found, ended_ms) = (read(), context.clock.boot_ms());
        *last = Generation {
            layout,
            ended_ms,
            failure,
            problem: problem(&found),
        };
        found
    }

    fn log_ignored(&self, reason: Option<String>) {
        let before = std::mem::replace(&mut *lock(&self.ignored), reason.clone());
        if reason.is_some() && reason != before {
            tracing::warn!(reason, "an installed CDI spec is ignored, with any custom edits in it");
        }
    }

    /// Returns the verified edits of some of this node's devices.
    fn edits(&self, context: &JobContext, host: &HostReport, specs: &Specs, devices: &[DeviceId]) -> io::Result<Edits> {
        let installed = verify(specs, host);
        self.log_ignored(specs.ignored(installed.as_ref().err()));
        let gpus = installed.or_else(|operator_error| {
            let own = self.refresh(context, host);
            own.map_err(|own| explain(operator_error, own, lock(&self.generation).failure.as_deref()))
        })?;
        let (state, mut edits) = ((context.state)(), Edits::default());
        let inventory = state.nodes.get(&context.node).and_then(|node| node.inventory.as_ref());
        for id in devices {
            if let Some(more) = gpus.get(id) {
                edits.add(more);
                continue;
            }
            if state.gpu_details(*id).is_some() {
                return Err(io::Error::other(format!(
                    "{id} is gone, or its device node is unusable"
                )));
            }
            // A simulated or declared device has a node only if the operator wrote a spec for it.
            let index = inventory
                .filter(|known| known.simulated)
                .and_then(|known| known.devices.iter().position(|device| device.id == *id));
            let described = match (specs.device(&id.to_string(), &host.gpus)?, index) {
                (None, Some(index)) => specs.device(&format!("holdfast.local/simulated={index}"), &host.gpus)?,
                (described, _) => described,
            };
            edits.add(&described.unwrap_or_default());
        }
        Ok(edits)
    }

    /// Returns the edits of all devices, and those of the RDMA adapters.
    pub(crate) fn of_node(&self, context: &JobContext, host: &HostReport) -> (io::Result<Edits>, io::Result<Edits>) {
        let (state, specs) = ((context.state)(), Specs::load(&context.config.cdi_directories));
        let inventory = state.nodes.get(&context.node).and_then(|node| node.inventory.as_ref());
        let known = inventory
            .iter()
            .flat_map(|known| &known.devices)
            .map(|device| device.id);
        let others = known.filter(|id| state.gpu_details(*id).is_none());
        let all: Vec<_> = listed(host).map(|gpu| gpu.id).chain(others).collect();
        (self.edits(context, host, &specs, &all), rdma::edits(host, &specs))
    }

    /// Returns the container edits for a launch. An error counts against the node.
    pub(crate) fn of_run(
        &self,
        context: &JobContext,
        devices: &[DeviceId],
        has_rdma: bool,
        imex_channel: Option<u32>,
    ) -> io::Result<Edits> {
        if devices.is_empty() {
            return Ok(Edits::default());
        }
        let host = self.host.borrow().clone();
        let specs = Specs::load(&context.config.cdi_directories);
        let misconfigured = |error| io::Error::new(tool::NODE_FAULT, error);
        let mut edits = self.edits(context, &host, &specs, devices).map_err(misconfigured)?;
        if has_rdma {
            edits.add(&rdma::edits(&host, &specs).map_err(misconfigured)?);
        }
        imex::grant(&mut edits, imex_channel).map_err(misconfigured)?;
        Ok(edits)
    }
}
