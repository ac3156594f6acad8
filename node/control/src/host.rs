//! Keeps the node's labels and host report in the log equal to its configuration and probes.

use std::time::Duration;

use holdfast_proto::command::{Command, by_node};
use holdfast_proto::fields::Fields;
use holdfast_proto::host::HostReport;
use holdfast_proto::id::Name;
use holdfast_proto::label::Label;
use holdfast_proto::version;

use crate::context::Shared;

/// Delay before a report that the state does not show is proposed again.
const RETRY: Duration = Duration::from_millis(500);

/// Leaves out what the cluster version does not allow yet.
fn supported(mut report: HostReport, supports: impl Fn(u32) -> bool) -> HostReport {
    report.fabric.take_if(|_| !supports(version::SHARDS));
    report.containers.take_if(|_| !supports(version::JOBS));
    report.ssh.take_if(|_| !supports(version::WORKSPACES));
    report.gateway.take_if(|_| !supports(version::SERVICES));
    report.network_problem.take_if(|_| !supports(version::TENANCY));
    report.rdma_problem.take_if(|_| !supports(version::ACCOUNTING));
    report.disk_full &= supports(version::RESILIENCE);
    report.takes_backups &= supports(version::RESILIENCE);
    report.died_handling.retain(|_| supports(version::RELEASE_0_4));
    report.blocked_paths.retain(|_| supports(version::RELEASE_0_4));
    report.imex_channels.take_if(|_| !supports(version::RELEASE_0_4));
    report.nvlink_domain.take_if(|_| !supports(version::RELEASE_0_4));
    if !supports(version::RELEASE_0_4) {
        let mounts = std::mem::take(&mut report.mounts);
        for containers in report.containers.iter_mut() {
            containers
                .volumes
                .retain(|shared| mounts.get(&shared.path) == Some(&None));
        }
    }
    for gpu in &mut report.gpus {
        (gpu.minor, gpu.mig_instance) = (None, None);
    }
    if !supports(version::FLEETS) {
        report.containers.take_if(|containers| {
            let mut tenants = containers.volumes.iter().flat_map(|volume| &volume.tenants);
            !tenants.all(Name::is_dns_label)
        });
    }
    report
}

/// Reports the labels and every change of [`Shared::host`], once the cluster version allows each.
pub fn report(labels: Vec<Label>, shared: &Shared) {
    let (node, incarnation, state) = (shared.me, shared.incarnation, shared.state.clone());
    let (propose, mut applied) = (shared.propose.clone(), shared.source.applied());
    let mut host = shared.host.subscribe();
    tokio::spawn(async move {
        loop {
            let applied_state = state();
            let known = applied_state.nodes.get(&node);
            let registered = known.is_some_and(|node| node.incarnation == Some(incarnation));
            // `level` is the cluster version.
            let supports = |version| registered && applied_state.cluster.level >= version;
            let report = supported(host.borrow_and_update().clone(), supports);
            // A label that the cluster version does not allow yet would have the whole report rejected.
            let allowed =
                |label: &&Label| supports(version::FLEETS) || (label.key.is_dns_label() && label.value.is_dns_label());
            let labels: Vec<Label> = labels.iter().filter(allowed).cloned().collect();
            let stale = applied_state.host_of(node).cloned().unwrap_or_default() != report;
            let mut fields = Fields::default();
            fields.host = (supports(version::FIELDS) && stale).then(|| Box::new(report));
            let due = fields.host.is_some() || (supports(version::LABELS) && applied_state.labels_of(node) != labels);
            let supports_all_fields = supports(version::RELEASE_0_4);
            // Holding a state across the wait would pin its copy of every map.
            drop(applied_state);
            if due {
                let command = Command::ReportLabels {
                    node,
                    incarnation,
                    labels,
                };
                let outcome = propose.propose(by_node(node, command.with_fields(fields))).await;
                tracing::debug!(?outcome, "host report");
                tokio::time::sleep(RETRY).await;
                continue;
            }
            let running = match supports_all_fields {
                true => host.changed().await.is_ok(),
                false => tokio::select! {
                    changed = host.changed() => changed.is_ok(),
                    index = applied.changed() => index.is_some(),
                },
            };
            if !running {
                return;
            }
        }
    });
}
