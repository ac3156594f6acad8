//! Connects the HTTP API to the replica, workload logs, the CA and metrics.

use std::collections::BTreeSet;
use std::io;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use holdfast_api::backend::{Admit, AdmitError, LogChunk, LogError, LogRequest, Logs, MetricSource, Signing};
use holdfast_api::delivery::SigningSecret;
use holdfast_api::delivery::sender::HttpSender;
use holdfast_api::lane::LaneService;
use holdfast_api::source::IndexedSource;
use holdfast_api::{Api, Kill, Limits, Parts, dispatcher, forward};
use holdfast_base::env::Clock;
use holdfast_base::exposition::{Exposition, Kind};
use holdfast_base::identity::Identity;
use holdfast_base::identity::ca::ClusterCa;
use holdfast_base::identity::data_dir::DataDir;
use holdfast_base::join::{JoinRequest, JoinResponse, Peer};
use holdfast_client::wire::log::Stream;
use holdfast_consensus::{Outcome, Propose};
use holdfast_control::context::Shared;
use holdfast_executor::log_store;
use holdfast_executor::supervisor::output::{output_end, output_since, read_output};
use holdfast_executor::supervisor::setup::{STDERR_DIR, STDOUT_DIR};
use holdfast_net::egress::EgressPolicy;
use holdfast_net::tls::https_client;
use holdfast_proto::command::by_node;
use holdfast_proto::id::{Digest, Epoch, LeaseId, NodeId};
use holdfast_proto::node::NodeStatus;
use holdfast_storage::index::Index;
use holdfast_storage::machine::State;
use holdfast_storage::raft_log::RaftLog;
use holdfast_storage::source::ReadState;
use openraft_rt_tokio::TokioRuntime;
use rustix::process::{Resource, getrlimit};
use tokio::sync::watch;

use super::bootstrap::NodeSetup;
use super::checkpoints::CheckpointBackend;
use super::device::Devices;
use super::disk::LocalDisk;
use super::gateway::NodeGateway;
use super::metrics::{CertificateMetrics, DiskMetrics};
use super::network::Network;
use super::storage::Storage;
use crate::cli::daemon::DaemonError;
use crate::config::Config;

/// How often a running workload's log is polled for new output.
const LOG_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Limits a long poll to 5 s.
const LOG_POLLS_MAX: u32 = 100;

/// Serves the API over HTTPS and to QUIC clients. Sending `true` on the returned channel, or dropping it, stops
/// the HTTPS server.
pub(super) fn start(
    config: &Config,
    setup: &NodeSetup,
    shared: &Shared,
    storage: &Storage,
    devices: &Devices,
    network: &Network,
    (checkpoints, jobs): (CheckpointBackend, Arc<holdfast_job::Jobs>),
) -> Result<(watch::Sender<bool>, Arc<NodeGateway>), DaemonError> {
    let failed = |error: &dyn std::error::Error| DaemonError::failed(error);
    let sockets = &setup.sockets;
    let tls = super::https::start(&setup.identity, sockets.certificate.as_ref(), &sockets.address.host)?;
    let gateway = super::gateway::start(setup, shared, network, tls.clone());
    let api = build(config, setup, shared, storage, devices, gateway.clone())?
        .with_checkpoints(Arc::new(checkpoints))
        .with_jobs(jobs)
        .with_links(&config.gateway)
        .with_oidc(&config.oidc)
        .with_payments(&config.payments)
        .with_client_download(&config.client)
        .with_scratch_limit(config.workloads.scratch_mib)
        .with_tenant_limits(config.tenant_limits)
        .with_check_logs(devices.checks.logs.clone())
        .with_support(super::support::sources(config))
        .with_backups(storage.backups.clone());
    network
        .responder
        .connect(&api, shared.transport.clone(), devices.telemetry());
    network.router.register_client_service(Arc::new(LaneService::new(&api)));
    super::ssh::start(setup, shared, network, &api);
    dispatcher::start(&api);
    holdfast_api::mail::start(&api, config.email.as_ref());
    holdfast_api::payment::start(&api);
    holdfast_api::metrics::start(&api);
    let listener = setup.sockets.https.try_clone().map_err(|error| failed(&error))?;
    let pages = holdfast_console::pages::router();
    let (stop, mut stopping) = watch::channel(false);
    let stopper = shared.stopper.clone();
    tokio::spawn(async move {
        let stopped = async move {
            // A dropped sender stops it too.
            let _ = stopping.wait_for(|stop| *stop).await;
        };
        if let Err(error) = holdfast_api::server::serve_with(&api, pages, listener, tls, stopped).await {
            stopper.stop(format!("HTTPS server stopped: {error}"));
        }
    });
    Ok((stop, gateway))
}

fn build(
    config: &Config,
    setup: &NodeSetup,
    shared: &Shared,
    storage: &Storage,
    devices: &Devices,
    gateway: Arc<NodeGateway>,
) -> Result<Api, DaemonError> {
    let identity = &setup.identity;
    let failed = |error: &dyn std::error::Error| DaemonError::failed(error);
    let tls = https_client(identity.ca_certificate(), identity.cluster).map_err(|error| failed(&error))?;
    let peers = forward::peers(tls);
    let index = Index::new(&setup.data_dir.part("index"), storage.events.clone());
    let metrics: Vec<Arc<dyn MetricSource>> = vec![
        Arc::new(DeviceMetrics {
            telemetry: devices.telemetry(),
            host: setup.label.to_string(),
            state: shared.state.clone(),
        }),
        Arc::new(JournalMetrics {
            log: storage.log.clone(),
        }),
        Arc::new(storage.timings.clone()),
        Arc::new(DiskMetrics([
            ("data", setup.data_dir.root().to_owned()),
            ("raft", setup.data_dir.part("raft")),
        ])),
        Arc::new(CertificateMetrics {
            identity: identity.clone(),
            custom: setup.sockets.certificate.clone(),
        }),
        storage.backups.clone(),
        gateway,
    ];
    // `authority` is the CA, `standing` the Raft status, `footprint` the disk usage and `outlet` the webhook sender.
    Ok(Api::new(Parts {
        node: shared.me,
        authority: identity.ca_fingerprint().map_err(|error| failed(&error))?,
        propose: shared.replica.clone(),
        linearize: shared.replica.clone(),
        committed: IndexedSource::start(shared.source.clone(), index),
        standing: shared.replica.clone(),
        footprint: Arc::new(LocalDisk {
            data: setup.data_dir.root().to_owned(),
            log: storage.log.clone(),
            events: storage.events.clone(),
            snapshots: storage.snapshots.clone(),
        }),
        logs: Arc::new(LocalLogs::new(&setup.data_dir, shared.me, shared.state.clone())),
        admit: Arc::new(LocalAdmission::new(setup, shared)),
        signing: Arc::new(LocalCa::new(&setup.data_dir, identity.clone())),
        outlet: Arc::new(HttpSender::new(EgressPolicy {
            networks: config.webhooks.networks.clone(),
        })),
        metrics,
        kill: config.node.drills.unwrap_or_default().then_some(Arc::new(kill) as Kill),
        peers: peers.map_err(|error| failed(&error))?,
        clock: shared.clock.clone(),
        entropy: shared.entropy.clone(),
        limits: clamp_to_file_limit(config.limits()),
    }))
}

/// Caps unauthenticated connections at a quarter of `RLIMIT_NOFILE`, which leaves file descriptors for the Raft log,
/// devices and authenticated clients.
fn clamp_to_file_limit(mut limits: Limits) -> Limits {
    let files = getrlimit(Resource::Nofile).current;
    let files = files
        .and_then(|files| usize::try_from(files).ok())
        .unwrap_or(usize::MAX);
    limits.strangers_max = limits.strangers_max.min(files / 4);
    limits
}

/// Kills this daemon for a failover drill.
fn kill() {
    // SIGKILL ends the process before this returns.
    let _ = rustix::process::kill_process(rustix::process::getpid(), rustix::process::Signal::KILL);
}

/// Reads the workload logs stored on this node.
#[derive(Clone)]
pub(super) struct LocalLogs {
    directory: PathBuf,
    me: NodeId,
    state: ReadState,
    /// `None` selects stdout and stderr merged.
    stream: Option<Stream>,
    /// The node whose copied logs are read instead of this node's own.
    origin: Option<NodeId>,
}

impl LocalLogs {
    pub(super) fn new(data: &DataDir, me: NodeId, state: ReadState) -> Self {
        Self {
            directory: data.part("executor"),
            me,
            state,
            stream: None,
            origin: None,
        }
    }

    /// Calls `read` with the directories of a placement's attempts, oldest first. Retries if one moved during the read.
    fn with_directories<T>(&self, lease: LeaseId, epoch: Epoch, read: impl Fn(Vec<PathBuf>) -> T) -> T {
        let era = (self.state)().cluster.era;
        let list = || match self.origin {
            Some(origin) => log_store::copies::attempts(&self.directory, era, origin, lease, epoch),
            None => log_store::attempts(&self.directory, era, lease, epoch),
        };
        loop {
            let found = list();
            let result = read(self.streams(&found));
            if found.iter().all(|path| path.exists()) || list() == found {
                return result;
            }
        }
    }

    fn streams(&self, found: &[PathBuf]) -> Vec<PathBuf> {
        let name = match self.stream {
            Some(Stream::Stdout) => STDOUT_DIR,
            Some(Stream::Stderr) => STDERR_DIR,
            None => "",
        };
        found
            .iter()
            .map(|path| path.join(name))
            .filter(|path| path.exists())
            .collect()
    }

    /// Whether the workload may still write output on this node. Also true if this replica has not applied the
    /// placement yet, because the caller's replica may be ahead.
    fn runs_here(&self, lease: LeaseId, epoch: Epoch) -> bool {
        let state = (self.state)();
        let placed = match state.leases.get(&lease) {
            Some(lease) => lease.epoch >= epoch,
            None => lease.index <= state.applied.index,
        };
        if !placed {
            return true;
        }
        let assignments = state.assignments(self.me);
        assignments
            .iter()
            .any(|assignment| assignment.lease.id() == lease && assignment.placement.epoch == epoch)
    }

    fn read_available(&self, request: &LogRequest) -> Result<LogChunk, LogError> {
        // Check before reading the files, so that the last output of an ended workload is not missed.
        let ended = self.origin.is_some() || !self.runs_here(request.lease, request.epoch);
        self.with_directories(request.lease, request.epoch, |directories| {
            Self::chunk(directories, request, ended)
        })
    }

    fn chunk(directories: Vec<PathBuf>, request: &LogRequest, ended: bool) -> Result<LogChunk, LogError> {
        let LogRequest {
            lease,
            after,
            bytes_max,
            ..
        } = *request;
        if directories.is_empty() && ended {
            return Err(LogError::Absent { lease });
        }
        let read = |error: io::Error| LogError::Read { lease, source: error };
        let (mut from, mut bytes, mut before) = (after, Vec::new(), 0_u64);
        for directory in directories {
            let end = before + output_end(&directory).map_err(read)?;
            if end > after && bytes.is_empty() {
                let chunk = read_output(&directory, after.saturating_sub(before), bytes_max).map_err(read)?;
                (from, bytes) = (before + chunk.offset, chunk.bytes);
            }
            before = end;
        }
        // An evicted log has a length but no bytes. A follower of a running workload sees the gap with its next output.
        if bytes.is_empty() && (ended || !request.wait) {
            from = from.max(before);
        }
        let at_end = from + bytes.len() as u64 >= before;
        Ok(LogChunk {
            from,
            bytes: bytes.into(),
            ended: ended && at_end,
        })
    }
}

impl Logs for LocalLogs {
    fn copied_from(&self, origin: NodeId) -> Option<Arc<dyn Logs>> {
        Some(Arc::new(Self {
            origin: Some(origin),
            ..self.clone()
        }))
    }

    fn of_stream(&self, stream: Stream) -> Option<Arc<dyn Logs>> {
        Some(Arc::new(Self {
            stream: Some(stream),
            ..self.clone()
        }))
    }

    fn extent(&self, lease: LeaseId, epoch: Epoch, since_ms: Option<u64>) -> Result<Range<u64>, LogError> {
        let read = |source| LogError::Read { lease, source };
        self.with_directories(lease, epoch, |directories| {
            let (mut start, mut end) = (since_ms.is_none().then_some(0), 0);
            for directory in directories {
                let length = output_end(&directory).map_err(read)?;
                if let (None, Some(since_ms)) = (start, since_ms) {
                    // Before the end, so that the reader of an evicted log runs into its gap.
                    start = output_since(&directory, since_ms)
                        .map_err(read)?
                        .map(|offset| end + offset.min(length.saturating_sub(1)));
                }
                end += length;
            }
            Ok(start.unwrap_or(end)..end)
        })
    }

    fn read(&self, request: LogRequest) -> BoxFuture<'_, Result<LogChunk, LogError>> {
        Box::pin(async move {
            for _ in 0..LOG_POLLS_MAX {
                let chunk = self.read_available(&request)?;
                if !chunk.bytes.is_empty() || chunk.ended || !request.wait {
                    return Ok(chunk);
                }
                tokio::time::sleep(LOG_POLL_INTERVAL).await;
            }
            self.read_available(&request)
        })
    }
}

/// The cluster CA, on nodes that hold its key. The key is loaded on each use, because a voter may receive it after
/// startup.
pub(super) struct LocalCa {
    identity_dir: PathBuf,
    identity: Arc<Identity>,
}

impl LocalCa {
    pub(super) fn new(data: &DataDir, identity: Arc<Identity>) -> Self {
        Self {
            identity_dir: data.part("identity"),
            identity,
        }
    }

    fn load(&self) -> Result<ClusterCa, AdmitError> {
        let loaded = self.identity.load_ca(&self.identity_dir);
        let loaded = loaded.map_err(|error| AdmitError::Malformed {
            reason: error.to_string(),
        })?;
        loaded.ok_or(AdmitError::NotHere)
    }
}

impl Signing for LocalCa {
    fn sign(&self, statement: &str) -> Option<Vec<u8>> {
        self.load().ok()?.sign(statement).ok()
    }

    fn secret(&self, salt: &Digest) -> Option<SigningSecret> {
        let ca = self.load().ok()?;
        Some(SigningSecret::new(
            ca.derive("holdfast 2026 secrets that webhooks are signed with", &salt.0),
        ))
    }
}

/// Admits joining nodes. Only a voter that holds the CA key can do so.
struct LocalAdmission {
    me: NodeId,
    ca: LocalCa,
    identity: Arc<Identity>,
    state: ReadState,
    propose: Arc<dyn Propose>,
    clock: Arc<dyn Clock>,
}

impl LocalAdmission {
    fn new(setup: &NodeSetup, shared: &Shared) -> Self {
        Self {
            me: shared.me,
            ca: LocalCa::new(&setup.data_dir, setup.identity.clone()),
            identity: setup.identity.clone(),
            state: shared.state.clone(),
            propose: shared.propose.clone(),
            clock: shared.clock.clone(),
        }
    }
}

impl Admit for LocalAdmission {
    fn admit(&self, request: JoinRequest) -> BoxFuture<'_, Result<JoinResponse, AdmitError>> {
        Box::pin(async move {
            // A learner may hold the key, but only a voter's admission is accepted.
            if !(self.state)().cluster.voters.contains(&self.me) {
                return Err(AdmitError::NotHere);
            }
            let ca = self.ca.load()?;
            let command = request.command().map_err(|error| AdmitError::Malformed {
                reason: error.to_string(),
            })?;
            match self.propose.propose(by_node(self.me, command)).await {
                Outcome::Applied { .. } => {}
                Outcome::Refused { rejection, index } => return Err(AdmitError::Refused { rejection, index }),
                Outcome::Unknown { reason } => return Err(AdmitError::Unknown { reason }),
            }
            let state = (self.state)();
            let present = state.nodes.values().filter(|node| node.status != NodeStatus::Removed);
            let nodes = present
                .map(|node| Peer {
                    node: node.spec.node,
                    address: node.spec.address.clone(),
                })
                .collect();
            JoinResponse::sign(&request, &self.identity, &ca, nodes, self.clock.wall_ms()).map_err(|error| {
                AdmitError::Malformed {
                    reason: error.to_string(),
                }
            })
        })
    }
}

/// Exports GPU metrics.
struct DeviceMetrics {
    telemetry: holdfast_device::telemetry::task::SharedTelemetry,
    host: String,
    state: ReadState,
}

impl MetricSource for DeviceMetrics {
    fn write(&self, out: &mut String) {
        let mut text = Exposition::default();
        self.telemetry.write_metrics(&self.host, &mut text);
        let state = (self.state)();
        text.join_labels("DCGM_", "UUID", |uuid| holder_labels(&state, uuid));
        out.push_str(&text.into_text());
    }
}

/// The `tenant` and `lease` labels of a GPU in use. A shared GPU lists its holders with commas, so that sums count it once.
fn holder_labels(state: &State, uuid: &str) -> Vec<(String, String)> {
    let holders = uuid.parse().map(|device| state.holders(device)).unwrap_or_default();
    let leases = holders.iter().filter_map(|holder| state.leases.get(&holder.lease));
    let (tenants, ids): (BTreeSet<_>, BTreeSet<_>) = leases
        .map(|lease| (lease.requested.tenant.to_string(), lease.id().to_string()))
        .unzip();
    [("tenant", tenants), ("lease", ids)]
        .into_iter()
        .filter(|(_, values)| !values.is_empty())
        .map(|(name, values)| (name.to_owned(), Vec::from_iter(values).join(",")))
        .collect()
}

/// Exports the Raft log's fsync metrics.
struct JournalMetrics {
    log: RaftLog<TokioRuntime>,
}

impl MetricSource for JournalMetrics {
    fn write(&self, out: &mut String) {
        let stats = self.log.sync_stats();
        let mut text = Exposition::default();
        text.family(
            "holdfast_journal_syncs_total",
            Kind::Counter,
            "Syncs of the Raft log since the start.",
        );
        text.sample(&[], stats.syncs);
        text.family(
            "holdfast_journal_records_total",
            Kind::Counter,
            "Entries that those syncs made durable.",
        );
        text.sample(&[], stats.entries);
        out.push_str(&text.into_text());
    }
}
