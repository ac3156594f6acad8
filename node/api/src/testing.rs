//! A test fixture that serves the API over an in-memory state machine, without Raft.

#![allow(clippy::unwrap_used)]

use std::collections::BTreeMap;
use std::net::TcpListener;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use holdfast_base::bearer::BearerToken;
use holdfast_base::env::{Clock, Entropy, OsClock, OsEntropy};
use holdfast_base::identity::Identity;
use holdfast_base::identity::ca::fingerprint;
use holdfast_base::identity::data_dir::DataDir;
use holdfast_base::identity::secret::Secret;
use holdfast_base::join::{JoinRequest, JoinResponse};
use holdfast_client::Client;
use holdfast_client::wire::cluster::Disk;
use holdfast_consensus::{Linearize, Outcome, Propose, ReadError};
use holdfast_net::tls::{https_client, https_server};
use holdfast_proto::command::{Command, Envelope, InitCluster};
use holdfast_proto::device::{Device, DeviceKind};
use holdfast_proto::event::EventRecord;
use holdfast_proto::id::{
    Attempt, BootId, ClusterId, Cursor, DeviceId, Digest, Epoch, Era, Incarnation, LeaseId, Name, NodeId,
};
use holdfast_proto::lease::Plan;
use holdfast_proto::node::{BootProof, Inventory, IsolationLevel, NodeAddress, NodeRole, NodeSpec};
use holdfast_proto::placement::{Allocation, Exit};
use holdfast_proto::rejection::Rejection;
use holdfast_proto::tariff::{Price, Tariff};
use holdfast_proto::tenant::{AccessToken, Principal, Role};
use holdfast_proto::time::Timestamp;
use holdfast_storage::machine::{Machine, State};
use rustls::pki_types::CertificateDer;
use tokio::sync::{Notify, watch};

use crate::backend::{
    Admit, AdmitError, CommittedState, ConsensusStatus, Footprint, HistoryError, Leadership, LogChunk, LogError,
    LogRequest, Logs, Signing,
};
use crate::delivery::SigningSecret;
use crate::delivery::egress::EgressPolicy;
use crate::delivery::sender::HttpSender;
use crate::{Api, Limits, Parts, dispatcher, forward, server};

/// Number of GPUs on the node.
pub const DEVICES: u8 = 8;

/// A workload's output, and whether it has ended.
type WorkloadLog = (Vec<u8>, bool);

/// A single-node cluster and its API server.
pub struct World {
    machine: Mutex<Machine>,
    records: Mutex<Vec<Arc<EventRecord>>>,
    compacted: Mutex<Option<Cursor>>,
    telemetry_floor: OnceLock<Cursor>,
    /// Events were dropped by a snapshot install rather than by retention.
    snapshot_installed: AtomicBool,
    applied: watch::Sender<u64>,
    /// Simulates having no leader: writes have an unknown outcome, and linearizable reads fail.
    pub leaderless: AtomicBool,
    /// Simulates replication lag: these commands are applied by the next linearizable read.
    pub lacks: Mutex<Vec<Command>>,
    /// Simulates a lost response: the next command is applied, but its outcome is reported as unknown.
    pub mute: AtomicBool,
    /// How far tests have advanced the wall clock.
    ahead_ms: AtomicU64,
    frozen_at: OnceLock<Timestamp>,
    logs: Mutex<BTreeMap<(LeaseId, Epoch), WorkloadLog>>,
    log_writes: watch::Sender<u64>,
    pub node: NodeId,
    pub operator: BearerToken,
    pub cluster: ClusterId,
    /// The cluster's CA certificate.
    pub authority: CertificateDer<'static>,
    pub address: String,
    pub limits: Limits,
    /// Notified when a drill would kill the process.
    pub killed: Notify,
    api: OnceLock<Api>,
    _directory: tempfile::TempDir,
}

impl Clock for World {
    fn boot_ms(&self) -> u64 {
        OsClock.boot_ms()
    }
    fn wall_ms(&self) -> u64 {
        self.frozen_at.get().map_or_else(|| OsClock.wall_ms(), |at| at.0) + self.ahead_ms.load(Ordering::SeqCst)
    }
}

impl Propose for World {
    fn propose(&self, envelope: Envelope) -> BoxFuture<'_, Outcome> {
        Box::pin(async move {
            if self.leaderless.load(Ordering::SeqCst) {
                return Outcome::Unknown {
                    reason: "no leader".to_owned(),
                };
            }
            let outcome = self.apply(envelope);
            match self.mute.swap(false, Ordering::SeqCst) {
                true => Outcome::Unknown {
                    reason: "the leader is unreachable".to_owned(),
                },
                false => outcome,
            }
        })
    }
}

impl Linearize for World {
    fn linearize(&self) -> BoxFuture<'_, Result<u64, ReadError>> {
        Box::pin(async move {
            match self.leaderless.load(Ordering::SeqCst) {
                true => Err(ReadError {
                    reason: "no leader".to_owned(),
                }),
                false => {
                    for command in std::mem::take(&mut *self.lacks.lock().unwrap()) {
                        self.operate(command);
                    }
                    Ok(*self.applied.borrow())
                }
            }
        })
    }
}

impl Footprint for World {
    fn measure(&self) -> Disk {
        Disk {
            raft_log_bytes: 1 << 26,
            ..Disk::default()
        }
    }
}

impl ConsensusStatus for World {
    fn leadership(&self) -> Leadership {
        let leads = !self.leaderless.load(Ordering::SeqCst);
        Leadership {
            // Raft remembers the last leader until the next election.
            leader: Some(self.node),
            term: 1,
            heard_ms_ago: Some(if leads { 0 } else { 7_000 }),
        }
    }

    fn time(&self) -> Timestamp {
        Timestamp(self.wall_ms())
    }
}

impl CommittedState for World {
    fn state(&self) -> Arc<State> {
        Arc::new(self.machine.lock().unwrap().state().clone())
    }

    fn advanced(&self, index: u64) -> BoxFuture<'_, ()> {
        let mut applied = self.applied.subscribe();
        Box::pin(async move {
            let _ = applied.wait_for(|now| *now > index).await;
        })
    }

    fn events(&self, after: Cursor, limit: usize) -> BoxFuture<'_, Result<Vec<Arc<EventRecord>>, HistoryError>> {
        Box::pin(async move {
            if let Some(through) = *self.compacted.lock().unwrap()
                && after < through
            {
                return Err(match self.snapshot_installed.load(Ordering::SeqCst) {
                    true => HistoryError::Reset { through },
                    false => HistoryError::Compacted { through },
                });
            }
            let records = self.records.lock().unwrap();
            Ok(records
                .iter()
                .filter(|record| record.cursor > after)
                .take(limit)
                .cloned()
                .collect())
        })
    }

    fn floor(&self) -> Cursor {
        self.compacted.lock().unwrap().unwrap_or_default()
    }

    fn telemetry_floor(&self) -> Cursor {
        self.telemetry_floor.get().copied().unwrap_or_default()
    }

    fn grown(&self, after: Cursor) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let mut applied = self.applied.subscribe();
            while self.state_cursor() <= after {
                let _ = applied.changed().await;
            }
        })
    }
}

impl Logs for World {
    fn read(&self, request: LogRequest) -> BoxFuture<'_, Result<LogChunk, LogError>> {
        Box::pin(async move {
            let mut wrote = self.log_writes.subscribe();
            loop {
                wrote.mark_unchanged();
                let chunk = {
                    let written = self.logs.lock().unwrap();
                    let absent = LogError::Absent { lease: request.lease };
                    let (bytes, ended) = written.get(&(request.lease, request.epoch)).ok_or(absent)?;
                    let from = usize::try_from(request.after).unwrap().min(bytes.len());
                    let until = bytes.len().min(from + request.bytes_max);
                    LogChunk {
                        from: request.after,
                        bytes: Bytes::copy_from_slice(&bytes[from..until]),
                        ended: *ended,
                    }
                };
                if !chunk.bytes.is_empty() || chunk.ended || !request.wait {
                    return Ok(chunk);
                }
                let _ = wrote.changed().await;
            }
        })
    }
}

impl Admit for World {
    fn admit(&self, request: JoinRequest) -> BoxFuture<'_, Result<JoinResponse, AdmitError>> {
        Box::pin(async move {
            Err(AdmitError::Refused {
                rejection: Rejection::TokenUnknown { token: request.token },
                index: 0,
            })
        })
    }
}

impl Signing for World {
    fn secret(&self, salt: &Digest) -> Option<SigningSecret> {
        let secret = blake3::keyed_hash(&salt.0, &self.cluster.0);
        Some(SigningSecret::new(Secret::new(*secret.as_bytes())))
    }
}

impl World {
    /// Starts the cluster and serves its API on a free port.
    pub async fn start() -> Arc<Self> {
        Self::start_with(Limits::default()).await
    }

    pub async fn start_with(limits: Limits) -> Arc<Self> {
        let directory = tempfile::tempdir().unwrap();
        let data = DataDir::create(&directory.path().join("data"), None).unwrap();
        let hosts = ["127.0.0.1".to_owned()];
        let (identity, _) = Identity::bootstrap(&data, "n1", &hosts, OsClock.wall_ms(), &OsEntropy).unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let world = Arc::new(Self {
            machine: Mutex::default(),
            records: Mutex::default(),
            compacted: Mutex::default(),
            telemetry_floor: OnceLock::new(),
            snapshot_installed: AtomicBool::new(false),
            applied: watch::Sender::new(0),
            leaderless: AtomicBool::new(false),
            lacks: Mutex::default(),
            mute: AtomicBool::new(false),
            ahead_ms: AtomicU64::new(0),
            frozen_at: OnceLock::new(),
            logs: Mutex::default(),
            log_writes: watch::Sender::new(0),
            node: identity.node,
            operator: BearerToken::generate(&OsEntropy),
            cluster: identity.cluster,
            authority: identity.ca_certificate().clone(),
            address: address.to_string(),
            limits,
            killed: Notify::new(),
            api: OnceLock::new(),
            _directory: directory,
        });
        world.bootstrap(address.port());
        let api = world.build_api();
        assert!(world.api.set(api.clone()).is_ok());
        dispatcher::start(&api);
        let tls = https_server(&identity).unwrap();
        tokio::spawn(async move { server::serve(&api, listener, tls, std::future::pending()).await });
        world
    }

    /// Returns the API, for tests that serve it over another transport.
    pub fn api(&self) -> Api {
        self.api.get().unwrap().clone()
    }

    fn build_api(self: &Arc<Self>) -> Api {
        let tls = https_client(&self.authority, self.cluster).unwrap();
        let killed = Arc::downgrade(self);
        Api::new(Parts {
            node: self.node,
            authority: fingerprint(&self.authority).unwrap(),
            propose: self.clone(),
            linearize: self.clone(),
            committed: self.clone(),
            // Raft leadership and cluster time.
            standing: self.clone(),
            footprint: self.clone(),
            logs: self.clone(),
            admit: self.clone(),
            signing: self.clone(),
            // Test receivers listen on loopback, which the egress policy blocks by default.
            outlet: Arc::new(HttpSender::new(EgressPolicy {
                networks: vec!["127.0.0.1/32".parse().unwrap()],
            })),
            metrics: Vec::new(),
            kill: Some(Arc::new(move || {
                killed.upgrade().inspect(|world| world.killed.notify_one());
            })),
            peers: forward::peers(tls).unwrap(),
            clock: self.clone(),
            entropy: Arc::new(OsEntropy),
            limits: self.limits,
        })
    }

    /// Applies a command as the next log entry, stamped with the current time.
    pub fn apply(&self, mut envelope: Envelope) -> Outcome {
        envelope.stamp = Timestamp(self.wall_ms());
        let mut machine = self.machine.lock().unwrap();
        let index = machine.state().applied.index + 1;
        let applied = machine.apply(index, &envelope);
        self.records.lock().unwrap().extend(applied.records);
        drop(machine);
        self.applied.send_replace(index);
        match applied.outcome {
            Ok(events) => Outcome::Applied {
                index: applied.index,
                events,
            },
            Err(rejection) => Outcome::Refused {
                rejection,
                index: applied.index,
            },
        }
    }

    /// Applies a command as the node, and returns its index. Panics if it is rejected.
    pub fn apply_as_node(&self, command: Command) -> u64 {
        let envelope = Envelope {
            stamp: Timestamp(0),
            principal: Principal::Node(self.node),
            project: None,
            origin: self.node,
            request: None,
            command,
        };
        match self.apply(envelope) {
            Outcome::Applied { index, .. } => index,
            other => panic!("node command was not applied: {other:?}"),
        }
    }

    /// Initializes the cluster and registers its node.
    fn bootstrap(&self, port: u16) {
        let address = NodeAddress {
            host: "127.0.0.1".to_owned(),
            main_port: port,
            lease_port: 1,
            bulk_port: 2,
        };
        let init = InitCluster {
            cluster: self.cluster,
            era: Era(0),
            node: self.spec(address.clone()),
            operator: self.operator_token(),
            tariff: tariff(),
        };
        self.apply_as_node(Command::InitCluster(Box::new(init)));

        let (node, incarnation) = (self.node, Incarnation(1));
        self.apply_as_node(Command::RegisterNode {
            node,
            incarnation,
            replaces: None,
            boot: BootProof {
                boot: BootId([1; 16]),
                boot_ms: 5,
            },
            address,
        });
        self.apply_as_node(Command::ReportInventory {
            node,
            incarnation,
            inventory: inventory(),
        });
    }

    fn spec(&self, address: NodeAddress) -> NodeSpec {
        let mut key = [0; 32];
        key[..8].copy_from_slice(&self.node.0.to_be_bytes());
        NodeSpec {
            node: self.node,
            label: name("n1"),
            zone: name("a"),
            role: NodeRole::Replica,
            address,
            key: Digest(key),
        }
    }

    fn operator_token(&self) -> AccessToken {
        AccessToken {
            token: self.operator.id,
            secret: self.operator.digest(),
            role: Role::Operator,
            tenant: Some(name("default")),
            project: None,
            note: "the first".to_owned(),
            expires: None,
        }
    }

    /// Places a lease on the node and reports it as started.
    pub fn run(&self, lease: LeaseId) -> Epoch {
        let state = self.state();
        let requested = state.leases.get(&lease).unwrap().requested.clone();
        let free = state
            .devices
            .values()
            .filter(|slot| state.milli_free(slot, lease) >= state.milli_of(lease))
            .map(|slot| slot.device.id);
        let count = requested.request.devices_min;
        let allocation = Allocation {
            node: self.node,
            rank: 0,
            devices: free.take(count as usize).collect(),
            cpu_milli: requested.request.cpu_milli_per_device * count,
            memory_mib: requested.request.memory_mib_per_device * count,
        };
        let (node, incarnation, epoch, attempt) = (self.node, Incarnation(1), Epoch(1), Attempt(1));
        self.apply_as_node(Command::CommitPlacement {
            lease,
            epoch,
            allocations: vec![allocation],
        });
        self.apply_as_node(Command::ReportPrepared {
            lease,
            epoch,
            follows: Attempt(0),
            node,
            incarnation,
        });
        self.apply_as_node(Command::ReportStarted {
            lease,
            epoch,
            attempt,
            node,
        });
        self.write(lease, epoch, "", false);
        epoch
    }

    /// Reports that a lease's workload exited with `code`.
    pub fn finish(&self, lease: LeaseId, code: i32) {
        let (node, epoch, attempt) = (self.node, Epoch(1), Attempt(1));
        self.write(lease, epoch, "", true);
        self.apply_as_node(Command::ReportExited {
            lease,
            epoch,
            attempt,
            node,
            exit: Exit::Code(code),
        });
    }

    /// Appends to a workload's log.
    pub fn write(&self, lease: LeaseId, epoch: Epoch, text: &str, ended: bool) {
        let mut written = self.logs.lock().unwrap();
        let entry = written.entry((lease, epoch)).or_default();
        entry.0.extend_from_slice(text.as_bytes());
        entry.1 = ended;
        drop(written);
        self.log_writes.send_modify(|count| *count += 1);
    }

    /// Creates an access token.
    pub fn token(&self, role: Role, tenant: Option<&str>, expires: Option<Timestamp>) -> BearerToken {
        let bearer = BearerToken::generate(&OsEntropy);
        let token = AccessToken {
            token: bearer.id,
            secret: bearer.digest(),
            role,
            tenant: tenant.map(name),
            project: None,
            note: String::new(),
            expires,
        };
        self.operate(Command::CreateAccessToken(token));
        bearer
    }

    /// Applies a command as the operator. Panics if it is rejected.
    pub fn operate(&self, command: Command) {
        let principal = Principal::Bearer {
            token: self.operator.id,
            role: Role::Operator,
            tenant: Some(name("default")),
        };
        let envelope = Envelope {
            stamp: Timestamp(0),
            principal,
            project: None,
            origin: self.node,
            request: None,
            command,
        };
        assert!(matches!(self.apply(envelope), Outcome::Applied { .. }));
    }

    /// Appends events to the event log, bypassing the state machine.
    pub fn append_events(&self, records: impl IntoIterator<Item = EventRecord>) {
        self.records.lock().unwrap().extend(records.into_iter().map(Arc::new));
    }

    /// Serves another cluster's state and history, read-only, with the clock stopped at its last entry.
    pub fn load(&self, state: State, records: Vec<Arc<EventRecord>>) {
        self.leaderless.store(true, Ordering::SeqCst);
        self.frozen_at.set(state.applied.stamp).unwrap();
        *self.machine.lock().unwrap() = Machine::new(state);
        *self.records.lock().unwrap() = records;
    }

    /// Drops events up to a position.
    pub fn compact(&self, through: Cursor) {
        *self.compacted.lock().unwrap() = Some(through);
        self.records.lock().unwrap().retain(|record| record.cursor > through);
    }

    /// Moves the telemetry floor past the last event.
    pub fn expire_telemetry(&self) -> Cursor {
        let Cursor { index, sub } = self.state_cursor();
        *self.telemetry_floor.get_or_init(|| Cursor { index, sub: sub + 1 })
    }

    /// Drops events up to a position, as installing a snapshot would.
    pub fn install_snapshot(&self, through: Cursor) {
        self.snapshot_installed.store(true, Ordering::SeqCst);
        self.compact(through);
    }

    /// Position of the last event.
    pub fn state_cursor(&self) -> Cursor {
        self.state().cluster.cursor
    }

    /// Returns the number of open streams.
    pub fn open_streams(&self) -> usize {
        let api = self.api.get().unwrap();
        api.admission.streams.taken() as usize
    }

    /// Advances the wall clock.
    pub fn jump(&self, span: Duration) {
        self.ahead_ms
            .fetch_add(u64::try_from(span.as_millis()).unwrap(), Ordering::SeqCst);
    }

    /// Advances the clock and the last entry's timestamp, as if a leader had written entries throughout.
    pub fn keep_time(&self, span: Duration) {
        self.jump(span);
        let mut state = State::clone(&self.state());
        state.applied.stamp.0 += u64::try_from(span.as_millis()).unwrap();
        *self.machine.lock().unwrap() = Machine::new(state);
    }

    /// A client with a token.
    pub fn client(&self, bearer: Option<&BearerToken>) -> Client {
        let tls = https_client(&self.authority, self.cluster).unwrap();
        Client::new(
            vec![self.address.clone()],
            tls,
            bearer,
            Arc::new(OsClock),
            Arc::new(OsEntropy) as Arc<dyn Entropy>,
        )
        .unwrap()
    }

    /// A bare HTTPS client.
    pub fn http(&self) -> reqwest::Client {
        forward::peers(https_client(&self.authority, self.cluster).unwrap()).unwrap()
    }

    /// Returns the URL of a path.
    pub fn url(&self, path: &str) -> String {
        format!("https://{}{path}", self.address)
    }
}

/// Parses a name, and panics if it is invalid.
pub fn name(text: &str) -> Name {
    text.parse().unwrap()
}

/// Returns the `Authorization` header value for a token.
pub fn auth_header(bearer: &BearerToken) -> String {
    format!("Bearer {}", bearer.reveal().expose())
}

fn tariff() -> Tariff {
    let price = |model: &str, micros_per_device_hour| Price {
        model: name(model),
        plan: Plan::OnDemand,
        micros_per_device_hour,
    };
    Tariff {
        version: 1,
        currency: "USD".to_owned(),
        prices: vec![price("a100", 1_500_000), price("h100", 2_500_000)],
    }
}

pub fn inventory() -> Inventory {
    let device = |at: u8| Device {
        id: DeviceId([at; 16]),
        kind: DeviceKind::Gpu,
        model: name("h100"),
        memory_mib: 81_559,
        compute_capability: 90,
        island: 0,
        numa: None,
    };
    Inventory {
        devices: (1..=DEVICES).map(device).collect(),
        cpu_milli: 64_000,
        memory_mib: 512_000,
        isolation: IsolationLevel::Descendants,
        version: "test".to_owned(),
        simulated: true,
    }
}
