//! Copies between each GPU and the host, and between each pair of GPUs.

use holdfast_client::wire::node::GpuView;
use holdfast_device::cuda::{GpuReport, PeerCopy};

use super::kernel;
use super::lease::{Failure, Runner, name};
use crate::doctor::Check;

/// A link is slow below this share of the fastest comparable one. A remote NUMA node costs less than that.
const SLOW_SHARE: f64 = 0.5;
/// Added to the timeout for each pair.
const PAIR_MS: u64 = 1000;
const HOST_FIX: &str = "check the GPU's PCIe link with `nvidia-smi -q`, and reseat it";
const PEER_FIX: &str =
    "check `nvidia-smi topo -m` and `nvidia-smi nvlink --status`; over PCIe, check ACS and the IOMMU";

type Measured<'a> = (&'a GpuView, GpuReport);

pub(super) async fn checks(runner: &Runner<'_>, gpus: &[&GpuView]) -> Vec<Check> {
    match measure(runner, gpus).await {
        Ok(all) => {
            let with_host = all.iter().filter_map(|measured| host(measured, &all));
            with_host
                .chain(all.iter().map(|measured| peers(measured, &all)))
                .collect()
        }
        Err(failure) => vec![
            failure.check("host-copy", HOST_FIX),
            failure.check("peer-copy", PEER_FIX),
        ],
    }
}

async fn measure<'a>(runner: &Runner<'_>, gpus: &[&'a GpuView]) -> Result<Vec<Measured<'a>>, Failure> {
    let gpus = runner.idle(gpus).await?;
    let mut request = runner.gpu_check(runner.request(&gpus), Some("--copies"));
    request.duration_ms += PAIR_MS * u64::from(request.devices).pow(2);
    let report = kernel::test(runner, request, &gpus).await?;
    let report_of = |gpu: &GpuView| report.gpus.iter().find(|tested| tested.uuid == gpu.id).cloned();
    Ok(gpus
        .into_iter()
        .filter_map(|gpu| Some((gpu, report_of(gpu)?)))
        .collect())
}

fn host((gpu, report): &Measured<'_>, all: &[Measured<'_>]) -> Option<Check> {
    let copy = match report.host.as_ref()? {
        Ok(copy) => copy,
        Err(problem) => return Some(Check::error("host-copy", format!("{}: {problem}", name(gpu)), HOST_FIX)),
    };
    let detail = format!(
        "{}: {:.1} GB/s from the host, {:.1} GB/s to it",
        name(gpu),
        copy.to_gpu,
        copy.to_host
    );
    let same_model = all.iter().filter(|(other, _)| other.model == gpu.model);
    let is_slow = same_model
        .flat_map(|(_, other)| other.host.iter().flatten())
        .any(|other| copy.to_gpu < other.to_gpu * SLOW_SHARE || copy.to_host < other.to_host * SLOW_SHARE);
    Some(match is_slow {
        true => Check::warning("host-copy", detail + "; under half of the fastest GPU", HOST_FIX),
        false => Check::ok("host-copy", detail),
    })
}

/// A GPU's copies, with their destinations.
fn copies<'a>(
    report: &'a GpuReport,
    all: &'a [Measured<'_>],
) -> impl Iterator<Item = (&'a GpuView, &'a Result<PeerCopy, String>)> {
    report
        .peers
        .iter()
        .filter_map(|(id, copy)| Some((all.iter().find(|(peer, _)| peer.id == *id)?.0, copy)))
}

fn peers((gpu, report): &Measured<'_>, all: &[Measured<'_>]) -> Check {
    if let Some((peer, Err(problem))) = copies(report, all).find(|(_, copy)| copy.is_err()) {
        return Check::error(
            "peer-copy",
            format!("{} to {}: {problem}", name(gpu), name(peer)),
            PEER_FIX,
        );
    }
    // Compare only within an NVLink domain (`island`), where every pair has the same bandwidth.
    let linked = |report| {
        let within = copies(report, all).filter(|(peer, _)| peer.island == gpu.island);
        within.filter_map(|(peer, copy)| Some((peer, copy.as_ref().ok()?)))
    };
    let island = all.iter().filter(|(other, _)| other.island == gpu.island);
    let fastest = island
        .flat_map(|(_, report)| linked(report))
        .map(|(_, copy)| copy.throughput)
        .fold(0.0, f64::max);
    let slow = linked(report).find(|(_, copy)| !copy.direct || copy.throughput < fastest * SLOW_SHARE);

    let mut own: Vec<_> = report.peers.iter().flat_map(|(_, copy)| copy).collect();
    own.sort_by(|a, b| a.throughput.total_cmp(&b.throughput));
    let (Some(min), Some(max)) = (own.first(), own.last()) else {
        return Check::skipped("peer-copy", "needs two idle GPUs without MIG");
    };
    let (min, max, direct) = (
        min.throughput,
        max.throughput,
        own.iter().filter(|copy| copy.direct).count(),
    );
    let detail = format!(
        "{}: {min:.1} to {max:.1} GB/s, peer access to {direct} of {}",
        name(gpu),
        own.len()
    );
    match slow {
        Some((peer, _)) => Check::warning(
            "peer-copy",
            format!("{detail}; NVLink to {} is slow or unused", name(peer)),
            PEER_FIX,
        ),
        None => Check::ok("peer-copy", detail),
    }
}
