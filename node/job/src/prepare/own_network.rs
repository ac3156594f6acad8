//! Gives an instance with a fixed port a network namespace, or else checks that the port is free on the host.
//!
//! `request.work` is the rank's spec, and `request.folder` is the run's directory.

use std::net::{Ipv4Addr, TcpListener};
use std::sync::Mutex;
use std::{fs, io};

use holdfast_executor::supervisor::record::EXIT_FILE;
use holdfast_executor::supervisor::setup::{PROCESS_NETWORK_FILE, Setup};
use holdfast_proto::service::PORT_VARIABLE;

use super::RunRequirements;
use crate::cdi::Edits;
use crate::context::JobContext;
use crate::lock;
use crate::network::Network;
use crate::oci::Plan;
use crate::tool::NODE_FAULT;
use crate::trial::{self, Trial};

impl RunRequirements {
    /// Chooses the run's network. Blocks.
    pub(super) fn network(&self, context: &JobContext) -> io::Result<Network> {
        let default = self.default_network(&(context.state)())?;
        if self.fields.own_network != Some(true) || default.is_private() {
            return Ok(default);
        }
        let port = self.variable(PORT_VARIABLE).and_then(|port| port.parse::<u16>().ok());
        self.trusted_network(context, port).or_else(|reason| {
            if reason.kind() == NODE_FAULT {
                return Err(reason);
            }
            let shares = format!("the instance shares the node's network because {reason}");
            // Only rank 0 serves.
            if let Some(port) = port.filter(|_| self.request.work.allocation.rank == 0) {
                self.claim_host_port(context, port).map_err(|error| {
                    self.reschedule_once(
                        context,
                        io::Error::other(format!("cannot use port {port}: {error}; {shares}")),
                    )
                })?;
            }
            context.report(self.request.run, &format!("Warning: {shares}"));
            Ok(default)
        })
    }

    fn trusted_network(&self, context: &JobContext, port: Option<u16>) -> io::Result<Network> {
        if self.fields.rdma == Some(true) {
            return Err(io::Error::other("it uses RDMA"));
        }
        if self.request.work.members.len() > 1 {
            return Err(io::Error::other("it spans several nodes"));
        }
        if !rustix::process::geteuid().is_root() {
            return Err(io::Error::other("the daemon does not run as root"));
        }
        let state = (context.state)();
        let api_port = state.nodes.get(&context.node).map(|node| node.spec.address.main_port);
        let attempt = |api_port: Option<u16>| {
            trial::run(&context.host(), Trial::Network { api_port }, &Edits::default())
                .map(|()| Network::Trusted { api_port })
        };
        // Without nftables, the API is still reachable at the node's other addresses.
        let tried = attempt(api_port.filter(|_| api_port != port)).or_else(|_| attempt(None));
        // On a node that can run sandboxes the failure is temporary, and no reason to expose the port.
        let containers = || self.devices.containers(context);
        tried.map_err(
            |error| match containers().is_some_and(|found| found.sandbox_problem.is_some()) {
                true => io::Error::other(error),
                false => io::Error::new(NODE_FAULT, error),
            },
        )
    }

    /// Reserves a host port with a marker file. A test bind alone would miss an instance that is still loading, and
    /// with `SO_REUSEPORT` the two would get each other's requests.
    fn claim_host_port(&self, context: &JobContext, port: u16) -> io::Result<()> {
        static CLAIMING: Mutex<()> = Mutex::new(());
        let _claiming = lock(&CLAIMING);
        let (state, marker) = ((context.state)(), format!("host-port-{port}"));
        let assigned = state.assignments(context.node);
        let is_claimed = context.runs_on_disk().into_iter().any(|run| {
            let directory = context.directory(run);
            run.lease != self.request.run.lease
                && assigned
                    .iter()
                    .any(|one| (one.lease.id(), one.placement.epoch) == (run.lease, run.epoch))
                && directory.join(&marker).exists()
                && !directory.join(EXIT_FILE).exists()
        });
        if is_claimed {
            return Err(io::Error::other("another instance has it"));
        }
        TcpListener::bind((Ipv4Addr::LOCALHOST, port))?;
        fs::write(self.request.folder.join(marker), "")
    }

    /// Applies the network to a workload without a container.
    pub(super) fn set_process_network(&self, network: &Network, setup: &mut Setup) -> io::Result<()> {
        let (&Network::Trusted { api_port }, false) = (network, self.is_containerized) else {
            // An earlier try may have written it.
            let _ = fs::remove_file(self.request.folder.join(PROCESS_NETWORK_FILE));
            return Ok(());
        };
        let plan = Plan {
            directory: self.request.folder.clone(),
            name: self.request.run.lease.to_string(),
            network: Network::Trusted { api_port },
            ..Plan::default()
        };
        setup.overrides.extend(self.leader_variables(network));
        plan.write_process_network()
    }
}
