//! State shared by a gateway's tasks.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, OnceLock, PoisonError, RwLock};
use std::time::Duration;

use holdfast_consensus::leadership::Lead;
use holdfast_consensus::{Linearize, Outcome, Propose};
use holdfast_net::Transport;
use holdfast_proto::command::by_node;
use holdfast_proto::id::{NodeId, TenantId};
use holdfast_proto::service::{ServiceAction, ServiceName};
use holdfast_storage::source::CommittedSource;
use rustls::pki_types::CertificateDer;
use tokio::sync::Semaphore;

use crate::anonymous::Quota;
use crate::autoscale::Report;
use crate::config::Config;
use crate::lifecycle::Lifecycle;
use crate::lock;
use crate::payload::Spool;
use crate::routes::Routes;
use crate::upstream::Connect;

/// Without a leader, a proposal would wait for ever.
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// A gateway's dependencies.
pub struct Parts {
    /// This node.
    pub node: NodeId,
    /// Its limits.
    pub config: Config,
    /// The replica's state.
    pub source: Arc<dyn CommittedSource>,
    /// Identifies the Raft leader.
    pub lead: Arc<dyn Lead>,
    /// Waits for this replica to catch up, when a key or service is too new to be known here.
    pub linearize: Arc<dyn Linearize>,
    /// Puts reports into the log.
    pub propose: Arc<dyn Propose>,
    /// Reaches other nodes.
    pub transport: Arc<dyn Transport>,
    /// Reaches workloads on this node.
    pub connect: Connect,
    /// The directory for large request bodies.
    pub spool: PathBuf,
}

/// One gateway's last report: when it arrived, and the load of each service that has any.
pub(crate) type LoadReport = (u64, Vec<(ServiceName, Report)>);

pub(crate) type TenantSlots = Mutex<BTreeMap<(TenantId, bool), Arc<Semaphore>>>;

pub(crate) struct Context {
    pub(crate) parts: Parts,
    pub(crate) spool: Arc<Spool>,
    pub(crate) anonymous: Arc<Quota>,
    pub(crate) lifecycle: Lifecycle,
    /// Filled on the leader only.
    pub(crate) loads: Mutex<BTreeMap<NodeId, LoadReport>>,
    /// The cluster CA, which signs link tickets.
    pub(crate) ca: OnceLock<CertificateDer<'static>>,
    /// Connection limits per tenant, separately for public and private links.
    pub(crate) link_slots: TenantSlots,
    /// Limits on concurrent connection attempts, keyed like `link_slots`.
    pub(crate) link_dials: TenantSlots,
    routes: RwLock<Arc<Routes>>,
    /// Keeps an older state from overwriting the routes of a newer one.
    refreshing: Mutex<()>,
}

impl Context {
    pub(crate) fn new(parts: Parts) -> Self {
        Self {
            spool: Arc::new(Spool::new(parts.spool.clone(), &parts.config)),
            parts,
            anonymous: Arc::default(),
            lifecycle: Lifecycle::default(),
            loads: Mutex::default(),
            ca: OnceLock::new(),
            link_slots: Mutex::default(),
            link_dials: Mutex::default(),
            routes: RwLock::default(),
            refreshing: Mutex::default(),
        }
    }

    pub(crate) fn routes(&self) -> Arc<Routes> {
        self.routes.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Brings the routes up to the applied state.
    pub(crate) fn refresh(&self) {
        let _refreshing = lock(&self.refreshing);
        let (state, before) = (self.parts.source.state(), self.routes());
        if state.applied.index > before.index {
            let routes = before.follow(&state, self.parts.node, &self.parts.connect);
            *self.routes.write().unwrap_or_else(PoisonError::into_inner) = Arc::new(routes);
        }
    }

    /// Proposes an action. Returns whether its outcome is known: applied or rejected.
    pub(crate) async fn propose(&self, service: &ServiceName, action: ServiceAction) -> bool {
        let proposing = self
            .parts
            .propose
            .propose(by_node(self.parts.node, action.on(service.clone())));
        let outcome = tokio::time::timeout(PROPOSE_TIMEOUT, proposing).await;
        matches!(outcome, Ok(Outcome::Applied { .. } | Outcome::Refused { .. }))
    }
}
