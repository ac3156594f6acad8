//! Tests a gang's network before its start, which is before billing, and reports blocked paths until they work again.
//!
//! Every daemon answers probes through its [`Endpoint`], so ranks need not wait for each other. The scheduler keeps
//! gangs off the pairs of nodes in the host reports. A blocked path does not say which end is at fault, so it costs
//! neither node any other lease.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::future::join_all;
use holdfast_base::tool::Tool;
use holdfast_executor::core::PrepareRequest;
use holdfast_net::reach;
use holdfast_proto::host::HostReport;
use holdfast_proto::id::{LeaseId, NodeId};
use holdfast_proto::lease::LeaseStatus;
use holdfast_proto::node::{NodeAddress, NodeStatus};
use holdfast_proto::placement::master_port;
use holdfast_proto::port::{BLOCKED_PATHS_MAX, Blockage, BlockedPath, Port, TUNNEL_PORT};
use holdfast_proto::version::RELEASE_0_4;
use holdfast_storage::machine::State;
use tokio::sync::watch;

use crate::admission::Work;
use crate::context::JobContext;
use crate::network::endpoint::{Endpoint, Target};
use crate::{diagnosis, failed, lock, network};

/// How long a tunnel may stay silent in one test. A path is blocked once it has failed two.
const PATIENCE: Duration = Duration::from_secs(2);
/// How soon a repair is noticed.
const RETEST_EVERY: Duration = Duration::from_secs(5);
/// Other nodes that a failing rank probes too. A node that reaches none of them is the scheduler's first suspect.
const BYSTANDERS: usize = 3;
/// How long a rank that reaches other nodes leaves the failure to its peer, which is more likely to be at fault.
const DEFER_MS: u64 = 5_000;

/// A port of another node.
#[derive(Clone)]
struct Path {
    node: NodeId,
    address: NodeAddress,
    port: Port,
    /// The MTU of the gang's tunnel.
    mtu: u32,
}

impl Path {
    /// The same path according to `state`, unless the node is down or gone.
    fn current(&self, state: &State) -> Option<Self> {
        let node = state
            .nodes
            .get(&self.node)
            .filter(|node| node.status == NodeStatus::Ready)?;
        let port = match self.port {
            Port::Tunnel(_) => Port::Tunnel(Port::probe_vni(self.node, node.incarnation?)),
            port => port,
        };
        Some(Self {
            address: node.spec.address.clone(),
            port,
            ..*self
        })
    }

    fn to(state: &State, node: NodeId, port: Port, mtu: u32) -> Option<Self> {
        let address = state.nodes.get(&node)?.spec.address.clone();
        Self {
            node,
            address,
            port,
            mtu,
        }
        .current(state)
    }
}

/// This node's paths to the others.
#[derive(Default)]
pub(crate) struct Paths {
    endpoint: Mutex<Option<Arc<Endpoint>>>,
    /// By node, and by whether the path is a tunnel.
    blocked: watch::Sender<BTreeMap<(NodeId, bool), (Path, Blockage)>>,
}

impl Paths {
    /// Returns the endpoint, which it opens if need be. Blocks.
    pub(crate) fn endpoint(&self, context: &JobContext) -> io::Result<Arc<Endpoint>> {
        let mut endpoint = lock(&self.endpoint);
        if let Some(open) = &*endpoint {
            return Ok(open.clone());
        }
        let state = context.state.clone();
        let locate = move |node| {
            let address = state().nodes.get(&node).map(|node| node.spec.address.clone());
            address
                .and_then(|address| network::resolve(&address).ok())
                .unwrap_or_default()
        };
        let vni = Port::probe_vni(context.node, context.incarnation);
        let opened = Endpoint::open(context.node, vni, context.clock.clone(), locate);
        let opened = opened.map_err(|error| failed(format!("cannot open a tunnel on UDP {TUNNEL_PORT}"), &error))?;
        Ok(endpoint.insert(Arc::new(opened)).clone())
    }

    /// Fails if a rank cannot reach the others. Blocks.
    pub(crate) fn check(&self, context: &JobContext, request: &PrepareRequest) -> io::Result<()> {
        let (state, members) = ((context.state)(), &request.work.members);
        let mut paths = of_rank(&state, request);
        let mut failing = self.failing(context, &paths)?;
        let Some((first, _)) = failing.first().cloned() else {
            return Ok(());
        };
        let mut reaches_others = failing.len() < paths.len();
        paths = failing.into_iter().map(|(path, _)| path).collect();
        if matches!(first.port, Port::Tunnel(_)) {
            let others = state.present_nodes().map(|node| node.spec.node);
            let others = others.filter(|node| !members.contains(node) && state.answers_tunnel_probes(*node));
            paths.extend(
                others
                    .filter_map(|node| Path::to(&state, node, first.port, first.mtu))
                    .take(BYSTANDERS),
            );
        }
        failing = self.failing(context, &paths)?;
        reaches_others |= failing.len() < paths.len();
        let Some((path, blockage)) = failing.iter().find(|(path, _)| members.contains(&path.node)) else {
            return Ok(());
        };
        let problem = state.describe_path(context.node, BlockedPath::new(path.node, *blockage));
        tracing::warn!(problem, "a gang cannot start");
        self.blocked.send_modify(|blocked| {
            for (path, blockage) in failing {
                blocked.insert((path.node, blockage != Blockage::Rendezvous), (path, blockage));
            }
        });
        let until_ms = context.clock.boot_ms() + DEFER_MS;
        while reaches_others && context.clock.boot_ms() < until_ms && is_placed(&(context.state)(), request) {
            std::thread::sleep(Duration::from_millis(50));
        }
        Err(io::Error::other(problem))
    }

    /// Tests the paths, and returns those that are blocked although the other daemon runs. One that is down or has
    /// restarted holds the gang up anyway, and tests its own paths when it prepares again. Blocks.
    fn failing(&self, context: &JobContext, paths: &[Path]) -> io::Result<Vec<(Path, Blockage)>> {
        let any_open = async |path: &Path, ports: &[Port]| {
            reach::unreachable(&path.address.host, ports, None).await.len() < ports.len()
        };
        let confirm = async |(path, blockage): (&Path, Blockage)| {
            // A listener with a full backlog is as silent as a firewall, so a random port of the range must fail too.
            let other = master_port(LeaseId::from_index(context.entropy.random_u64()), path.node, 0);
            let rendezvous = [path.port, Port::Rendezvous(other)];
            let is_blocked = (blockage != Blockage::Rendezvous || !any_open(path, &rendezvous).await)
                && any_open(path, &[Port::Api(path.address.main_port)]).await
                && path
                    .current(&(context.state)())
                    .is_some_and(|current| current.port == path.port);
            is_blocked.then(|| (path.clone(), blockage))
        };
        let rendezvous = paths.iter().filter(|path| matches!(path.port, Port::Rendezvous(_)));
        let mut suspects = Vec::from_iter(rendezvous.map(|path| (path, Blockage::Rendezvous)));
        let own = (context.state)()
            .nodes
            .get(&context.node)
            .map(|node| node.spec.address.clone());
        let own = own
            .filter(|_| suspects.len() < paths.len())
            .and_then(|own| network::resolve(&own).ok());
        let target = |path: &Path| match path.port {
            Port::Tunnel(vni) => {
                network::target(own.as_deref()?, network::resolve(&path.address).ok()?, vni).map(|target| Target {
                    mtu: target.mtu.min(path.mtu),
                    ..target
                })
            }
            _ => None,
        };
        let (tunnels, targets): (Vec<_>, Vec<_>) = paths.iter().filter_map(|path| Some((path, target(path)?))).unzip();
        if !targets.is_empty() {
            let found = self.endpoint(context)?.test(&targets, PATIENCE, &*context.entropy);
            suspects.extend(
                tunnels
                    .into_iter()
                    .zip(found)
                    .filter_map(|(path, blockage)| Some((path, blockage?))),
            );
        }
        let confirmed = context.runtime.block_on(join_all(suspects.into_iter().map(confirm)));
        Ok(confirmed.into_iter().flatten().collect())
    }

    /// Forgets the paths that work again, or whose other end is down. Blocks.
    fn retest(&self, context: &JobContext) {
        let (state, before) = ((context.state)(), self.blocked.borrow().clone());
        let paths = Vec::from_iter(before.values().filter_map(|(path, _)| path.current(&state)));
        let Ok(failing) = self.failing(context, &paths) else {
            return;
        };
        self.blocked.send_if_modified(|blocked| {
            blocked.retain(|key, _| !before.contains_key(key));
            for (path, blockage) in failing {
                blocked.insert((path.node, blockage != Blockage::Rendezvous), (path, blockage));
            }
            !before.is_empty()
        });
    }
}

/// Returns the paths that a rank needs: a tunnel to every other, or else the rendezvous port of rank 0.
fn of_rank(state: &State, request: &PrepareRequest) -> Vec<Path> {
    let (members, own) = (&request.work.members, request.work.allocation.node);
    // Nodes of earlier releases do not answer probes.
    let lease = state
        .leases
        .get(&request.run.lease)
        .filter(|_| members.len() > 1 && state.cluster.level >= RELEASE_0_4);
    let Some(lease) = lease else { return Vec::new() };
    let (peers, port, mtu) = if state.lease_fields(lease.id()).private_network == Some(true) {
        let nodes = members
            .iter()
            .filter_map(|member| network::resolve(&state.nodes.get(member)?.spec.address).ok());
        // The preparation reports a failure.
        let mtu = network::one_family(&Vec::from_iter(nodes)).and_then(|hosts| network::mtu_of(&hosts));
        (&members[..], Port::Tunnel(0), mtu.unwrap_or(0))
    } else if state.is_stopped_by(lease, Blockage::Rendezvous) {
        (
            &members[..1],
            Port::Rendezvous(state.master_port(lease.id(), members[0])),
            0,
        )
    } else {
        return Vec::new();
    };
    let peers = peers.iter().filter(|peer| **peer != own);
    peers.filter_map(|peer| Path::to(state, *peer, port, mtu)).collect()
}

fn is_placed(state: &State, request: &PrepareRequest) -> bool {
    let lease = state.leases.get(&request.run.lease);
    lease.is_some_and(|lease| lease.status == LeaseStatus::Placed && lease.epoch == request.run.epoch)
}

/// Keeps the blocked paths in the host report, and the other nodes' ports in a file for `holdfast doctor`.
pub(crate) async fn run(context: Arc<JobContext>, paths: Arc<Paths>, host: watch::Sender<HostReport>) {
    let mut changes = paths.blocked.subscribe();
    let report = async {
        while changes.changed().await.is_ok() {
            let blocked = changes.borrow_and_update();
            let found = blocked
                .values()
                .map(|(path, blockage)| BlockedPath::new(path.node, *blockage));
            let found = Vec::from_iter(found.take(BLOCKED_PATHS_MAX));
            drop(blocked);
            host.send_if_modified(|host| std::mem::replace(&mut host.blocked_paths, found.clone()) != found);
        }
    };
    let retest = async {
        loop {
            let paths = paths.clone();
            let step = move |context: &JobContext| {
                // Before the trial containers have run, because a gang may be waiting for this daemon's restart.
                // The probe reports a failure.
                if rustix::process::geteuid().is_root() && Tool::Runc.find().is_ok() {
                    let _ = paths.endpoint(context);
                }
                diagnosis::record_peers(context);
                paths.retest(context);
            };
            context.blocking(Work::Own, step).await;
            tokio::time::sleep(RETEST_EVERY).await;
        }
    };
    tokio::select! {
        () = report => {}
        () = retest => {}
    }
}
