//! Connects uploads, images, secrets and sandboxes with the rest of the node.

use std::io;
use std::path::Path;
use std::sync::Arc;

use holdfast_checkpoint::Engine;
use holdfast_control::context::{NodeLeaseDriver, Shared};
use holdfast_device::declared::device_id;
use holdfast_job::boards::Boards;
use holdfast_job::voter::Server;
use holdfast_job::{JobContext, Jobs};
use holdfast_net::egress::EgressPolicy;
use holdfast_proto::id::NodeId;

use super::bootstrap::NodeSetup;
use crate::config::DeviceConfig;

pub(super) fn start(
    shared: &Shared,
    setup: &NodeSetup,
    runs: &Path,
    lease_driver: &Arc<NodeLeaseDriver>,
    engine: Arc<Engine>,
    server: &Server,
) -> io::Result<Arc<Jobs>> {
    let (lease_driver, clock) = (Arc::downgrade(lease_driver), shared.clock.clone());
    let permitted = move || {
        let permit = lease_driver.upgrade().and_then(|lease_driver| lease_driver.permit());
        permit.is_some_and(|permit| clock.boot_ms() < permit.until_ms)
    };
    let context = JobContext {
        node: shared.me,
        incarnation: shared.incarnation,
        config: setup.config.workloads.clone(),
        boards: boards(&setup.config.devices, shared.me)?,
        state: shared.state.clone(),
        permitted: Box::new(permitted),
        propose: shared.propose.clone(),
        transport: shared.transport.clone(),
        engine,
        working_copies: std::sync::OnceLock::new(),
        egress: Arc::new(EgressPolicy {
            networks: setup.config.webhooks.networks.clone(),
        }),
        clock: shared.clock.clone(),
        entropy: shared.entropy.clone(),
        runtime: tokio::runtime::Handle::current(),
        program: std::env::current_exe()?,
        data: setup.data_dir.root().canonicalize()?,
        runs: runs.to_owned(),
    };
    Jobs::start(context, server, shared.host.clone())
}

/// Attaches the commands in `devices.commands` to each declared device of their model, such as an FPGA board.
fn boards(config: &DeviceConfig, node: NodeId) -> io::Result<Boards> {
    let mut boards = Boards::default();
    for commands in &config.commands {
        let model = &commands.model;
        let declared = config.declared.iter().find(|declared| declared.model == *model);
        let declared = declared.ok_or_else(|| {
            io::Error::other(format!(
                "devices.commands names {model}, which is not in devices.declared"
            ))
        })?;
        (0..declared.count).for_each(|index| boards.add(device_id(node, model, index), index, commands.clone()));
    }
    Ok(boards)
}
