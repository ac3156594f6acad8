//! The JSON API under `/v1`, event streams and webhooks, served by every node.
//!
//! The daemon builds an [`Api`] from the [`backend`] traits and passes it to [`server::serve`]. A request passes [`middleware`] and
//! [`auth`] on the way to its endpoint. Writes go through [`holdfast_consensus::Propose`] and reads through
//! [`holdfast_consensus::Linearize`]. Every endpoint is a row of [`route::table`], which also sets its permission and generates the
//! OpenAPI document.

#[macro_use]
#[doc(hidden)]
pub mod compat;

mod account;
mod admission;
pub mod archive;
#[doc(hidden)]
pub mod array;
mod audit;
pub mod auth;
pub mod backend;
pub mod backup;
pub mod bill;
pub mod body;
mod checkpoint;
mod clock;
pub mod cluster;
pub mod command;
mod connect;
pub mod delivery;
pub mod dispatcher;
pub mod drain;
pub mod drill;
pub mod event;
mod files;
mod fleet;
pub mod forward;
mod gate;
mod goodput;
pub mod gpu;
mod gpu_hours;
pub mod gzip;
pub mod health;
mod image;
mod invitation;
pub mod join;
pub mod lane;
pub mod lease;
mod lease_token;
mod link;
mod list;
pub mod log;
#[doc(hidden)]
pub mod mail;
#[doc(hidden)]
pub mod member;
#[doc(hidden)]
pub mod merge;
pub mod metrics;
pub mod middleware;
pub mod node;
mod offer;
pub mod order;
mod parameter;
#[doc(hidden)]
pub mod payment;
#[doc(hidden)]
pub mod peer;
pub mod preview;
mod pricing;
pub mod problem;
mod profile;
mod public_address;
pub mod queue;
pub mod quote;
pub mod read;
#[doc(hidden)]
pub mod recipe;
mod removal;
mod replica;
#[doc(hidden)]
pub mod report;
mod rerun;
pub mod reservation;
mod revocation;
pub mod route;
pub mod schema;
mod secret;
pub mod server;
mod service;
mod session;
mod shared_root;
#[doc(hidden)]
pub mod sign_in;
mod slurm;
pub mod source;
mod ssh;
pub mod state;
mod stop_reason;
mod storage;
#[doc(hidden)]
pub mod storefront;
pub mod subscription;
#[doc(hidden)]
pub mod support;
mod telemetry;
mod template;
pub mod tenant;
pub mod token;
mod topology;
mod unauthenticated;
mod upload;
mod volume;
mod volume_files;
mod voter;
pub mod webhook;
mod worker;
mod workspace;
mod zeros;

#[cfg(any(test, feature = "testing"))]
#[doc(hidden)]
pub mod testing;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use holdfast_base::env::{Clock, Entropy};
use holdfast_client::wire::log::Stream;
use holdfast_consensus::{Linearize, Propose};
use holdfast_net::connection_limit::ConnectionLimit;
use holdfast_proto::id::NodeId;
use tokio::sync::Semaphore;

use self::admission::Admission;
pub use self::admission::TenantLimits;
use self::backend::{
    Admit, Checkpoints, CommittedState, ConsensusStatus, Footprint, JobError, Jobs, Logs, MetricSource, Signing,
};
use self::event::pacer::Pacer;
use self::event::ring::Ring;
use self::gzip::Compressors;
use self::metrics::Requests;
use self::read::past::ReplayCache;
use crate::delivery::WebhookSender;

/// The API's concurrency limits, size limits and timeouts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limits {
    /// Maximum concurrent requests. Further ones are rejected as `busy`.
    pub in_flight_max: usize,
    /// Maximum open event and log streams.
    pub streams_max: usize,
    /// Maximum open unauthenticated connections.
    pub strangers_max: usize,
    /// Maximum request body size.
    pub body_bytes_max: usize,
    /// Timeout for receiving request headers.
    pub header_timeout: Duration,
    /// Timeout for handling a request, excluding streams.
    pub request_timeout: Duration,
    /// Timeout for applying a command, after which its outcome is reported as unknown.
    pub propose_timeout: Duration,
    /// Timeout for confirming a linearizable read: long enough for an election, short enough for interactive use.
    pub read_timeout: Duration,
    /// Idle time after which a stream sends a bookmark with its position.
    pub bookmark_every: Duration,
    /// How long a subscriber's queue may stay full before its stream ends with `too-slow`.
    pub slow_after: Duration,
    /// Event batches queued per subscriber, of some tens of kilobytes each.
    pub queue_batches: usize,
    /// Batching interval for event streams under load. All subscribers wake on the same tick.
    pub gather: Duration,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            in_flight_max: 1_024,
            streams_max: 4_096,
            strangers_max: 4_096,
            body_bytes_max: 512 * 1_024,
            header_timeout: Duration::from_secs(10),
            request_timeout: Duration::from_secs(30),
            propose_timeout: Duration::from_secs(10),
            read_timeout: Duration::from_secs(3),
            bookmark_every: Duration::from_secs(5),
            slow_after: Duration::from_secs(30),
            queue_batches: 2,
            gather: Duration::from_millis(50),
        }
    }
}

/// Kills this process like `kill -9`, without flushing or closing anything.
pub type Kill = Arc<dyn Fn() + Send + Sync>;

/// The API's dependencies.
pub struct Parts {
    /// This node.
    pub node: NodeId,
    /// The cluster CA's fingerprint, which join tokens carry.
    pub authority: [u8; 32],
    /// Proposes commands to Raft.
    pub propose: Arc<dyn Propose>,
    /// Confirms linearizable reads.
    pub linearize: Arc<dyn Linearize>,
    /// State and events of this replica.
    pub committed: Arc<dyn CommittedState>,
    /// Raft leadership and cluster time.
    pub standing: Arc<dyn ConsensusStatus>,
    /// Disk usage of this node's cluster data.
    pub footprint: Arc<dyn Footprint>,
    /// Workload logs on this node.
    pub logs: Arc<dyn Logs>,
    /// Admits joining nodes.
    pub admit: Arc<dyn Admit>,
    /// Derives webhook signing secrets.
    pub signing: Arc<dyn Signing>,
    /// Sends webhook requests.
    pub outlet: Arc<dyn WebhookSender>,
    /// Additional sources for `/metrics`.
    pub metrics: Vec<Arc<dyn MetricSource>>,
    /// Kills this process for a drill. `None` if drills are disabled.
    pub kill: Option<Kill>,
    /// The HTTP client for forwarding requests to other nodes.
    pub peers: reqwest::Client,
    /// The local clock.
    pub clock: Arc<dyn Clock>,
    /// Randomness for tokens and request IDs.
    pub entropy: Arc<dyn Entropy>,
    /// Limits and timeouts.
    pub limits: Limits,
}

/// One node's HTTP API. Cheap to clone.
#[derive(Clone)]
pub struct Api {
    parts: Arc<Parts>,
    unauthenticated: Arc<ConnectionLimit>,
    admission: Arc<Admission>,
    /// Limits the large chunks queued for event readers that are catching up.
    catch_up_permits: Arc<Semaphore>,
    ring: Arc<Ring>,
    pacer: Arc<Pacer>,
    /// Caches replayed state for historical reads.
    past: Arc<ReplayCache>,
    peers: Arc<peer::Peers>,
    grants: Arc<auth::grant::Grants>,
    rollups: Arc<telemetry::rollups::Rollups>,
    utilization: Arc<gpu_hours::Cache>,
    catalog: Arc<storefront::catalog::Cache>,
    goodput: Arc<goodput::Cache>,
    mail: Arc<mail::Mailer>,
    requests: Arc<Requests>,
    histograms: Arc<metrics::histograms::Histograms>,
    compressors: Arc<Compressors>,
    /// Held from planning a reservation until it is decided, so that two requests do not plan the same GPUs.
    booking: Arc<tokio::sync::Mutex<()>>,
    checkpoints: Option<Arc<dyn Checkpoints>>,
    jobs: Option<Arc<dyn Jobs>>,
    backups: Arc<backup::Backups>,
    link_domain: Option<Arc<holdfast_gateway::link::Domain>>,
    oidc: Option<Arc<sign_in::Provider>>,
    payments: Arc<payment::Payments>,
    client: Arc<storefront::download::Config>,
    /// Set on the clone that serves a request for one output stream.
    log_stream: Option<(Stream, Arc<dyn Logs>)>,
    /// Set while a request reads the copy of another node's logs.
    log_copy: Option<Arc<dyn Logs>>,
}

impl Api {
    /// Creates the API.
    pub fn new(parts: Parts) -> Self {
        Self {
            unauthenticated: ConnectionLimit::new(parts.limits.strangers_max),
            catch_up_permits: Arc::new(Semaphore::new(event::stream::CATCH_UP_CHUNKS_MAX)),
            ring: Arc::default(),
            pacer: Arc::default(),
            past: Arc::default(),
            peers: Arc::default(),
            booking: Arc::default(),
            grants: Arc::default(),
            rollups: Arc::default(),
            utilization: Arc::default(),
            catalog: Arc::default(),
            goodput: Arc::default(),
            mail: Arc::default(),
            requests: Arc::default(),
            histograms: Arc::default(),
            admission: Arc::new(Admission::new(&parts.limits, TenantLimits::default())),
            compressors: Arc::default(),
            checkpoints: None,
            jobs: None,
            backups: Arc::default(),
            link_domain: None,
            oidc: None,
            payments: Arc::default(),
            client: Arc::default(),
            log_stream: None,
            log_copy: None,
            parts: Arc::new(parts),
        }
    }

    /// Replaces the default limits of tenants.
    #[must_use]
    pub fn with_tenant_limits(self, limits: TenantLimits) -> Self {
        Self {
            admission: Arc::new(Admission::new(&self.parts.limits, limits)),
            ..self
        }
    }

    /// Serves downloads and transfers too.
    #[doc(hidden)]
    #[must_use]
    pub fn with_checkpoints(self, checkpoints: Arc<dyn Checkpoints>) -> Self {
        Self {
            checkpoints: Some(checkpoints),
            ..self
        }
    }

    /// Serves uploads, secrets, images, files and connections too.
    #[doc(hidden)]
    pub fn with_jobs(self, jobs: Arc<dyn Jobs>) -> Self {
        Self {
            jobs: Some(jobs),
            ..self
        }
    }

    /// Reports scheduled backups in the cluster status too.
    #[doc(hidden)]
    #[must_use]
    pub fn with_backups(self, backups: Arc<backup::Backups>) -> Self {
        Self { backups, ..self }
    }

    /// Serves the output of this node's active checks from a directory.
    #[doc(hidden)]
    #[must_use]
    pub fn with_check_logs(self, directory: std::path::PathBuf) -> Self {
        self.peers.check_logs.get_or_init(|| directory);
        self
    }

    /// Advertises no more disk than a workload may use on this node.
    #[doc(hidden)]
    #[must_use]
    pub fn with_scratch_limit(self, mib: Option<u64>) -> Self {
        self.peers.scratch_mib.get_or_init(|| mib);
        self
    }

    /// Enables link URLs, if the gateway has a domain for them.
    #[doc(hidden)]
    #[must_use]
    pub fn with_links(self, config: &holdfast_gateway::Config) -> Self {
        let link_domain = holdfast_gateway::link::Domain::of(config).map(Arc::new);
        Self { link_domain, ..self }
    }

    /// Offers single sign-on, if it is configured.
    #[doc(hidden)]
    #[must_use]
    pub fn with_oidc(self, config: &sign_in::Config) -> Self {
        let oidc = sign_in::Provider::new(config, self.parts.clock.clone()).map(Arc::new);
        Self { oidc, ..self }
    }

    /// Takes online payments, if they are configured.
    #[doc(hidden)]
    #[must_use]
    pub fn with_payments(self, config: &payment::Config) -> Self {
        let payments = Arc::new(payment::Payments::new(config));
        Self { payments, ..self }
    }

    /// Publishes where renters get the client, if that is configured.
    #[doc(hidden)]
    #[must_use]
    pub fn with_client_download(self, config: &storefront::download::Config) -> Self {
        let client = Arc::new(config.clone());
        Self { client, ..self }
    }

    fn jobs(&self) -> Result<&Arc<dyn Jobs>, JobError> {
        self.jobs
            .as_ref()
            .ok_or_else(|| JobError::Invalid("this server runs no workloads".to_owned()))
    }

    fn logs(&self) -> &dyn Logs {
        let merged = self.log_copy.as_ref().unwrap_or(&self.parts.logs);
        &**self.log_stream.as_ref().map_or(merged, |(_, logs)| logs)
    }

    /// The router with every endpoint.
    pub fn router(&self) -> Router {
        route::router(self)
    }

    pub(crate) fn parts(&self) -> &Parts {
        &self.parts
    }

    fn limits(&self) -> &Limits {
        &self.parts.limits
    }
}
