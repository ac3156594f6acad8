//! Sets up the peer network: the address book, QUIC endpoints, peer admission, and Raft on top of them.

use std::sync::Arc;
use std::time::Duration;

use holdfast_api::peer;
use holdfast_base::env::Clock;
use holdfast_base::join::Peer;
use holdfast_checkpoint::pacing;
use holdfast_consensus::acknowledged::LOST_WRITES;
use holdfast_consensus::agreement::AppliedHashes;
use holdfast_consensus::compaction::RaftStorage;
use holdfast_consensus::network::files::StoredSnapshots;
use holdfast_consensus::network::serve::MayVote;
use holdfast_consensus::nodelease::thread::LeaseRuntime;
use holdfast_consensus::start::{Parts, RunningReplica};
use holdfast_consensus::{config as consensus_config, start, wire};
use holdfast_control::certificate::Signer;
use holdfast_control::context::{Fatal, Shared, Stopper};
use holdfast_control::discovery::DiscoveryService;
use holdfast_control::{certificate, departure, discovery, duplicate, members, view};
use holdfast_job::voter;
use holdfast_net::Class;
use holdfast_net::address_book::{AddressBook, Admission};
use holdfast_net::quic::{Quic, QuicSetup};
use holdfast_net::router::{KindRouter, Router};
use holdfast_proto::node::NodeRole;
use holdfast_storage::adapter::Adapter;
use holdfast_storage::promise::PromiseFile;
use holdfast_storage::source::ReadState;
use openraft_rt_tokio::TokioRuntime;
use tokio::runtime::Handle;

use super::bootstrap::NodeSetup;
use super::storage::{DIVERGED_FILE, Storage, record_divergence};
use crate::cli::daemon::DaemonError;
use crate::config::{Config, MAIN_PORT};

/// A running Raft replica with the production runtime and storage.
pub(super) type NodeConsensus = RunningReplica<TokioRuntime, Adapter<TokioRuntime>>;

/// The node's QUIC endpoints, request router and peer addresses.
pub(super) struct Network {
    pub(super) quic: Arc<Quic>,
    pub(super) router: Arc<Router>,
    book: Arc<AddressBook>,
    admission: Arc<Admission>,
    /// Serves requests that need the encryption key for secrets.
    pub(super) voter: Arc<voter::Server>,
    /// Responds to requests for GPU samples and Raft progress.
    pub(super) responder: Arc<peer::Responder>,
    /// Where the gateway's connections run, so that tenants' traffic cannot delay the API or the scheduler.
    pub(super) gateway_runtime: Handle,
}

/// Interval between attempts to contact a configured peer.
const PEER_RETRY_INTERVAL: Duration = Duration::from_secs(1);

impl Network {
    /// Binds the sockets. Requests are rejected until their services are registered.
    pub(super) fn bind(
        setup: &NodeSetup,
        lease_runtime: &LeaseRuntime,
        bulk_runtime: &Handle,
        gateway_runtime: &Handle,
        learners_runtime: &Handle,
    ) -> Result<Self, DaemonError> {
        let (book, admission) = (Arc::new(AddressBook::default()), Arc::new(Admission::default()));
        book.learners().run_on(learners_runtime);
        // Block peer traffic until `connect` has ruled out another process with this identity. Only a data directory
        // that has had Raft state (`established`) can be a copy.
        admission.set_quarantined(setup.file.established);
        for Peer { node, address } in &setup.peers {
            book.commit(*node, address);
        }
        let router = Arc::new(Router::new());
        let quic = Quic::bind(&QuicSetup {
            identity: &setup.identity,
            listen: setup.sockets.listen,
            book: book.clone(),
            admission: admission.clone(),
            router: router.clone(),
            runtime: Handle::current(),
            lease_runtime: lease_runtime.handle().clone(),
            bulk_runtime: bulk_runtime.clone(),
        });
        let quic = Arc::new(quic.map_err(|error| DaemonError::failed(&error))?);
        Ok(Self {
            quic,
            router,
            book,
            admission,
            voter: Arc::default(),
            responder: Arc::default(),
            gateway_runtime: gateway_runtime.clone(),
        })
    }

    /// Starts Raft and registers the control RPC handlers.
    pub(super) async fn start_consensus(
        &self,
        config: &Config,
        setup: &NodeSetup,
        storage: &mut Storage,
        clock: &Arc<dyn Clock>,
        stopper: &Stopper,
        signer: &Arc<Signer>,
    ) -> Result<NodeConsensus, DaemonError> {
        let raft_config = consensus_config::config(setup.identity.cluster, config.timing.profile())
            .map_err(|error| DaemonError::failed(&error))?;
        let key_file = setup.data_dir.part("identity").join("ca.key");
        let (applied, for_version, members) = (storage.state.clone(), storage.state.clone(), storage.state.clone());
        let stopper = stopper.clone();
        let started = start::start(Parts {
            me: setup.identity.node,
            config: raft_config,
            log: storage.log.clone(),
            // Log and snapshot sizes, for compaction.
            kept: Arc::new(RaftStorage {
                snapshots: storage.snapshots.clone(),
                log: storage.log.clone(),
            }),
            // The log index that each replica has acknowledged.
            promises: PromiseFile::in_data(storage.disk.clone(), setup.data_dir.root()),
            machine: storage.take_machine()?,
            events: storage.events.clone(),
            files: Arc::new(StoredSnapshots::new(storage.snapshots.clone())),
            transport: self.quic.clone(),
            router: self.router.clone(),
            clock: clock.clone(),
            applied_stamp: Arc::new(move || applied().applied.stamp),
            // Whether the cluster version allows frames without their trailing zeros.
            trims: Arc::new(move || for_version().trims_frames()),
            // The cluster's members according to the applied state.
            picture: Arc::new(move || view::membership(&members())),
            may_vote: may_vote(storage.state.clone()),
            // The cluster CA's private key.
            authority_key: Arc::new(move || holdfast_control::certificate::read_key(&key_file)),
            hashes: Arc::new(AppliedHashes(storage.source.clone())),
            on_diverged: {
                let (stopper, file) = (stopper.clone(), setup.data_dir.part(DIVERGED_FILE));
                Arc::new(move |reason: String| {
                    record_divergence(&file, &reason);
                    stopper.stop(reason);
                })
            },
            // Called if this node's disk has lost acknowledged entries.
            on_forgot: Arc::new(move |leader| {
                stopper.stop(format!(
                    "node {leader} reports: {LOST_WRITES}; move the data directory aside and rejoin as a new node"
                ));
            }),
        });
        let started = started.await.map_err(|error| super::damage::of_start(&error))?;
        let (replica, state) = (&started.replica, storage.state.clone());
        replica.follow_departures(move || departure::departures(&state()));
        let previous = setup.data_dir.part("identity").join("previous-ca.key");
        replica.share_previous_key(move || holdfast_control::certificate::read_key(&previous));
        // `questions` is the service for Raft's control requests.
        let handlers = KindRouter::default()
            .with(wire::kind::CONTROL_REQUEST, started.questions.clone())
            .with(pacing::PING, Arc::new(pacing::Echo))
            .with(peer::KIND, self.responder.clone())
            .with(holdfast_api::auth::grant::KIND, self.responder.clone())
            .with(voter::KIND, self.voter.clone())
            .with(certificate::kind::SIGN_REQUEST, signer.clone())
            .with(
                discovery::kind::PEERS_REQUEST,
                Arc::new(DiscoveryService(self.book.clone())),
            );
        self.router.register(Class::Control, Arc::new(handlers));
        Ok(started)
    }

    /// Starts tracking and contacting peers. Fails if another running node has this node's identity.
    pub(super) async fn connect(&self, setup: &NodeSetup, shared: &Shared) -> Result<(), DaemonError> {
        members::follow(shared, self.book.clone(), self.admission.clone());
        if setup.file.established {
            let checked = duplicate::check(shared, self.quic.clone(), self.book.clone(), self.admission.clone());
            checked
                .await
                .map_err(|Fatal(reason)| DaemonError { reason, exit_code: 70 })?;
        }
        self.contact_peers(&setup.config.node.peers);
        discovery::discover_peers(shared, self.book.clone());
        departure::stop_when_revoked(shared, self.quic.clone());
        Ok(())
    }

    /// Contacts the configured peers in the background. If all nodes restart at new addresses, those in the Raft log
    /// are useless. Each peer learns this node's address from its packets.
    fn contact_peers(&self, addresses: &[String]) {
        for address in addresses {
            let (quic, address) = (self.quic.clone(), address.clone());
            tokio::spawn(async move {
                let (host, port) = address.rsplit_once(':').unwrap_or((&address, ""));
                let (host, port) = (host.trim_matches(['[', ']']), port.parse().unwrap_or(MAIN_PORT));
                while let Err(why) = quic.discover(host, port).await {
                    tracing::info!(%address, why, "no cluster member responds at this address yet");
                    tokio::time::sleep(PEER_RETRY_INTERVAL).await;
                }
                tracing::info!(%address, "discovered a cluster member");
            });
        }
    }
}

/// Only workers are barred from voting. An unknown node may vote, because this replica may not have applied its
/// admission yet.
fn may_vote(state: ReadState) -> MayVote {
    Arc::new(move |node| {
        state()
            .nodes
            .get(&node)
            .is_none_or(|node| node.spec.role != NodeRole::Worker)
    })
}
