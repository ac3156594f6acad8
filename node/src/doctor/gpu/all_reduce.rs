//! An NCCL all-reduce through PyTorch, on this node and over RDMA with a second one.

use std::collections::BTreeSet;
use std::path::Path;

use holdfast_client::wire::lease::LeaseOrder;
use holdfast_client::wire::node::{GpuView, NodeView};
use holdfast_proto::node::NodeStatus;

use super::lease::{self, Failure, Runner};
use crate::doctor::Check;

/// Importing PyTorch, connecting the ranks and reducing may each take the timeout.
const TIMEOUTS: u64 = 3;
/// The exit code of a lease whose program does not exist.
const NOT_FOUND: i32 = 127;
const FIX: &str = "read NCCL's messages with `holdfast logs LEASE`";
const RDMA_FIX: &str =
    "install libibverbs and its providers beside PyTorch on both nodes; `holdfast logs LEASE` has NCCL's messages";

struct AllReduce<'a> {
    runner: &'a Runner<'a>,
    node: &'a NodeView,
    gpus: &'a [&'a GpuView],
    python: String,
    image: Option<&'a str>,
}

/// Uses the host's PyTorch, or else the image's.
pub(super) async fn checks(
    runner: &Runner<'_>,
    node: &NodeView,
    gpus: &[&GpuView],
    python: &Path,
    image: Option<&str>,
) -> [Check; 2] {
    let mut test = AllReduce {
        runner,
        node,
        gpus,
        python: locate(python),
        image: None,
    };
    let mut local = test.on_one_node().await;
    if image.is_some() && matches!(local, Err(Failure::Skipped(_))) {
        (test.python, test.image) = ("python3".to_owned(), image);
        local = test.on_one_node().await;
    }
    let remote = match local {
        Ok(_) => test.on_two_nodes().await,
        Err(_) => Err(Failure::skipped("needs the all-reduce on one node")),
    };
    [
        local.unwrap_or_else(|failure| failure.check("all-reduce", FIX)),
        remote.unwrap_or_else(|failure| failure.check("rdma-reduce", RDMA_FIX)),
    ]
}

/// Resolves the interpreter to an absolute path, because a lease has a different PATH and working directory. Symlinks
/// are not resolved, since a virtual environment's interpreter is one.
fn locate(python: &Path) -> String {
    let search = std::env::var_os("PATH")
        .filter(|_| python.components().count() == 1)
        .unwrap_or_default();
    let mut candidates = std::env::split_paths(&search).map(|directory| directory.join(python));
    let found = candidates
        .find(|path| path.is_file())
        .and_then(|path| std::path::absolute(path).ok());
    found.as_deref().unwrap_or(python).display().to_string()
}

fn fabric(node: &NodeView) -> Option<&str> {
    Some(&node.host.as_ref()?.fabric.as_ref()?.name)
}

/// The rest of each line that contains `marker`.
fn after<'a>(log: &'a str, marker: &'a str) -> impl Iterator<Item = &'a str> {
    log.lines()
        .filter_map(move |line| Some(line.split_once(marker)?.1.trim()))
}

impl AllReduce<'_> {
    async fn on_one_node(&self) -> Result<Check, Failure> {
        let (result, _) = self.run(self.request(&self.runner.idle(self.gpus).await?)?).await?;
        Ok(Check::ok("all-reduce", result))
    }

    async fn on_two_nodes(&self) -> Result<Check, Failure> {
        let own_fabric = fabric(self.node).ok_or_else(|| Failure::skipped("this node is on no RDMA fabric"))?;
        let (local_gpus, all, nodes) = (
            self.runner.idle(self.gpus).await?,
            self.runner.gpus().await?,
            self.runner.nodes().await?,
        );
        let is_usable = |gpu: &&GpuView| gpu.details.is_some() && lease::is_idle(gpu) && !lease::is_mig(gpu);
        let (peer, peer_gpus) = nodes
            .iter()
            .filter(|node| node.id != self.node.id && fabric(node) == Some(own_fabric))
            .filter(|node| node.status == NodeStatus::Ready && node.cordoned.is_none())
            .map(|node| {
                (
                    node,
                    Vec::from_iter(all.iter().filter(|gpu| gpu.node == node.id).filter(is_usable)),
                )
            })
            .max_by_key(|(_, gpus)| gpus.len())
            .filter(|(_, gpus)| !gpus.is_empty() && !lease::is_mig(local_gpus[0]))
            .ok_or_else(|| Failure::skipped("needs idle GPUs without MIG on two nodes of this RDMA fabric"))?;
        let per_node = local_gpus.len().min(peer_gpus.len());
        let mut request = self.request(&[&local_gpus[..per_node], &peer_gpus[..per_node]].concat())?;
        if self.runner.is_sandboxed(&request) && [self.node, peer].iter().any(|node| node.devices as usize != per_node)
        {
            return Err(Failure::skipped(
                "RDMA in a sandbox needs two idle nodes of the same size",
            ));
        }
        (request.single_node, request.nodes, request.rdma) = (false, Some(2), true);
        // NVLink between nodes would bypass the adapters.
        request
            .environment
            .insert("NCCL_MNNVL_ENABLE".to_owned(), "0".to_owned());
        let (result, log) = self.run(request).await?;
        Ok(transport(&format!("with {}: {result}", peer.label), &log))
    }

    fn request(&self, gpus: &[&GpuView]) -> Result<LeaseOrder, Failure> {
        let mut request = self.runner.request(gpus);
        request.duration_ms *= TIMEOUTS;
        // Pass the script in a variable, so that lease listings show a short command.
        request.command = [&self.python, "-c", "import os; exec(os.environ['ALL_REDUCE'])"]
            .map(str::to_owned)
            .into();
        let variables = [
            ("ALL_REDUCE", include_str!("all_reduce.py")),
            ("NCCL_DEBUG", "INFO"),
            ("NCCL_DEBUG_SUBSYS", "INIT,NET"),
        ];
        request.environment = variables
            .map(|(name, value)| (name.to_owned(), value.to_owned()))
            .into();
        if self.image.is_some() {
            lease::sandbox(&mut request, self.node, self.image)?;
        }
        Ok(request)
    }

    /// Returns the script's result and the whole log.
    async fn run(&self, request: LeaseOrder) -> Result<(String, String), Failure> {
        let output = self.runner.run(request).await?;
        let (lease, environment) = (output.lease.id, self.image.unwrap_or(&self.python));
        let [result, skipped, failed] =
            ["holdfast-ok ", "holdfast-skipped ", "holdfast-error "].map(|marker| after(&output.text, marker).next());
        match (output.lease.exit_code, result, skipped, failed) {
            (Some(0), Some(result), ..) => Ok((format!("{result} ({lease})"), output.text)),
            (Some(NOT_FOUND), ..) => Err(Failure::Skipped(format!("{environment}: Python is not installed"))),
            (_, _, Some(reason), _) => Err(Failure::Skipped(format!("{environment}: {reason}"))),
            (.., Some(reason)) => Err(Failure::Failed(format!("{lease}: {reason:.400}"))),
            _ => Err(output.failure()),
        }
    }
}

/// NCCL has no API that names its transport, so this reads its log.
fn transport(result: &str, log: &str) -> Check {
    let networks: BTreeSet<_> = after(log, "NCCL INFO Using network ").collect();
    // Plugins have their own names, such as IBext and gIB. Libfabric can also run over TCP, but not with GPUDirect.
    let is_direct = after(log, " via NET/").any(|path| path.contains("/GDRDMA"));
    let is_rdma = |network: &str| network.contains("IB") || (is_direct && network.contains("Libfabric"));
    if let Some(other) = networks.iter().find(|network| !is_rdma(network)) {
        Check::error(
            "rdma-reduce",
            format!("{result}, but over {other} instead of RDMA"),
            RDMA_FIX,
        )
    } else if networks.is_empty() {
        Check::error(
            "rdma-reduce",
            format!("{result}, but NCCL did not log its transport"),
            "unset NCCL_DEBUG_FILE in /etc/nccl.conf",
        )
    } else if is_direct {
        Check::ok("rdma-reduce", format!("{result}, over GPUDirect RDMA"))
    } else {
        let fix = "see the gpudirect check on both nodes, and `nvidia-smi topo -m`";
        Check::warning("rdma-reduce", format!("{result}, over RDMA without GPUDirect"), fix)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::doctor::Status;
    use crate::doctor::tests::assert_check;

    #[test]
    fn every_rank_must_use_rdma() {
        for (networks, path, status, detail) in [
            (&["IB", "IBext_v8"][..], "IB/0/GDRDMA", Status::Ok, "over GPUDirect"),
            (&["IB", "IB"], "IB/0", Status::Warning, "without GPUDirect"),
            (&["IB", "Socket"], "IB/0/GDRDMA", Status::Error, "over Socket"),
            (&["gIB"], "gIB/0/GDRDMA", Status::Ok, "over GPUDirect"),
            (
                &["AWS Libfabric"],
                "AWS Libfabric/0/GDRDMA",
                Status::Ok,
                "over GPUDirect",
            ),
            (&["Libfabric"], "Libfabric/0", Status::Error, "over Libfabric"),
            (&[], "IB/0", Status::Error, "did not log"),
        ] {
            let mut log = format!("a:7:9 [0] NCCL INFO Channel 00/0 : 0[0] -> 1[0] [send] via NET/{path}\n");
            log.extend(
                networks
                    .iter()
                    .map(|name| format!("a:7:9 [0] NCCL INFO Using network {name}\n")),
            );
            assert_check(&transport("correct", &log), status, detail);
        }
    }
}
