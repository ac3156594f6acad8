//! `holdfast doctor --gpu`: tests this machine's idle GPUs through real, unbilled leases.

mod all_reduce;
mod copies;
mod freeze;
mod kernel;
mod lease;
mod platform;

use std::cell::Cell;
use std::path::{Path, PathBuf};
use std::time::Duration;

use futures_util::future::join_all;
use holdfast_base::env::Clock;
use holdfast_client::Client;
use holdfast_client::wire::node::{GpuView, NodeView};
use holdfast_device::nvml::view::View;

use self::lease::{Failure, Runner, name};
use super::{Check, node};

/// The checks that need a GPU that has passed the kernel test.
const DEPENDENT_CHECKS: [&str; 9] = [
    "gpudirect",
    "host-copy",
    "peer-copy",
    "sandbox",
    "sandbox-image",
    "all-reduce",
    "rdma-reduce",
    "freeze",
    "health",
];
const DIAGNOSE: &str =
    "check `holdfast gpu list`, `nvidia-smi` and `dmesg`; after a repair, run `holdfast gpu clear UUID`";

pub(crate) struct Test<'a> {
    pub(crate) driver: &'a View,
    pub(crate) data: &'a Path,
    pub(crate) sysfs: &'a Path,
    pub(crate) python: &'a Path,
    pub(crate) image: Option<&'a str>,
    pub(crate) timeout: Duration,
    pub(crate) clock: &'a dyn Clock,
    /// Once it is set, the leases are released and the remaining tests are skipped.
    pub(crate) interrupted: &'a Cell<bool>,
}

impl Test<'_> {
    /// Runs all GPU tests. `client` is the cluster client, or the reason why none is available.
    pub(crate) async fn run(&self, client: Result<Client, String>, progress: &mut dyn FnMut(&str)) -> Vec<Check> {
        let mut checks = platform::checks(self.driver);
        match self.connect(client).await {
            Ok((runner, node, gpus)) => {
                checks.extend(self.test_node(&runner, &node, &gpus, progress).await);
                checks.extend(runner.finish().await);
            }
            Err(failure) => {
                let fix = "run this on a GPU node after `holdfast init` or `join`, with an operator's credentials";
                checks.push(failure.check("kernel", fix));
                checks.extend(skip_dependent_checks().chain([coverage(0, 0)]));
            }
        }
        checks
    }

    /// Finds the node that offers this machine's GPUs, and lists them in index order.
    async fn connect(&self, client: Result<Client, String>) -> Result<(Runner<'_>, NodeView, Vec<GpuView>), Failure> {
        if node::simulates(self.data) {
            return Err(Failure::skipped("this node's GPUs are simulated"));
        }
        if self.driver.devices.is_empty() {
            return Err(Failure::failed("the driver reports no GPU"));
        }
        let client = client.map_err(Failure::Failed)?;
        let mut runner = Runner::new(client, self.program(), self.timeout, self.clock, self.interrupted).await?;
        let mut gpus = runner.gpus().await?;
        let node_id = gpus
            .iter()
            .find(|gpu| self.driver.devices.contains_key(&gpu.id))
            .map(|gpu| gpu.node);
        let node = runner.nodes().await?.into_iter().find(|node| Some(node.id) == node_id);
        let node = node.ok_or_else(|| Failure::failed("no node of the cluster offers this machine's GPUs"))?;
        // By default a lease reserves a core for each GPU, which a small host lacks.
        runner.cpu_milli = node.cpu_milli.checked_div(node.devices).filter(|milli| *milli < 1000);
        // Skip GPUs without driver details: they were declared in the configuration, or removed on purpose.
        gpus.retain(|gpu| gpu.node == node.id && (gpu.details.is_some() || self.driver.devices.contains_key(&gpu.id)));
        gpus.sort_by_key(|gpu| (lease::index(gpu), gpu.id));
        Ok((runner, node, gpus))
    }

    /// The daemon's own executable if possible, which its workloads can certainly run.
    fn program(&self) -> PathBuf {
        let daemon = node::running(self.data).and_then(|pid| std::fs::read_link(format!("/proc/{pid}/exe")).ok());
        let found = daemon
            .filter(|path| path.is_file())
            .or_else(|| std::env::current_exe().ok());
        found.unwrap_or_else(|| "holdfast".into())
    }

    async fn test_node(
        &self,
        runner: &Runner<'_>,
        node: &NodeView,
        gpus: &[GpuView],
        progress: &mut dyn FnMut(&str),
    ) -> Vec<Check> {
        progress("Running a kernel on each idle GPU");
        // Use one lease per GPU, so that a hang identifies its GPU and two swapped indexes cannot hide each other.
        let results = join_all(gpus.iter().map(|gpu| kernel::on_gpu(runner, node, gpu))).await;
        let (mut checks, mut passed, mut dma_buf) = (Vec::new(), Vec::new(), true);
        for (gpu, result) in gpus.iter().zip(results) {
            let mut check = match result {
                Ok(report) => {
                    passed.push(gpu);
                    dma_buf &= report.gpus.iter().all(|tested| tested.dma_buf);
                    Check::ok("kernel", "correct result and UUID")
                }
                Err(failure) => failure.check("kernel", DIAGNOSE),
            };
            let uuid = gpu.uuid.clone().unwrap_or_else(|| gpu.id.to_string());
            check.detail = format!("{} ({uuid}): {}", name(gpu), check.detail);
            checks.push(check);
        }
        if passed.is_empty() {
            checks.extend(skip_dependent_checks());
        } else {
            checks.push(platform::gpudirect(self.sysfs, dma_buf));
            progress("Measuring copies");
            checks.extend(copies::checks(runner, &passed).await);
            progress("Testing sandboxes");
            checks.extend(kernel::in_sandboxes(runner, node, &passed, self.image).await);
            progress("Testing all-reduce");
            checks.extend(all_reduce::checks(runner, node, &passed, self.python, self.image).await);
            progress("Freezing, thawing and killing a workload");
            let frozen = freeze::check(runner, self.data, &passed).await;
            checks.push(frozen.unwrap_or_else(|failure| failure.check("freeze", DIAGNOSE)));
            let tested: Vec<_> = passed.iter().map(|gpu| gpu.id).collect();
            checks.push(match runner.check_health(&tested).await {
                Ok(()) => Check::ok("health", "the GPUs that passed are still healthy"),
                Err(failure) => failure.check("health", DIAGNOSE),
            });
        }
        checks.push(coverage(passed.len(), gpus.len()));
        checks
    }
}

fn skip_dependent_checks() -> impl Iterator<Item = Check> {
    DEPENDENT_CHECKS
        .into_iter()
        .map(|name| Check::skipped(name, "needs a GPU that has passed the kernel test"))
}

/// Keeps a report with untested GPUs from being `ok` as a whole.
fn coverage(passed: usize, all: usize) -> Check {
    let fix = "repeat the test when the node has real GPUs that are all healthy and idle";
    match passed {
        0 => Check::warning("coverage", "no GPU passed the kernel test", fix),
        _ if passed < all => Check::warning(
            "coverage",
            format!("{passed} of {all} GPUs passed the kernel test"),
            fix,
        ),
        _ => Check::ok("coverage", "every GPU passed the kernel test"),
    }
}
