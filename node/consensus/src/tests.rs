//! Clusters of real replicas: openraft, the real Raft log and snapshots, in one process, over a network that can be partitioned.

#![allow(clippy::unwrap_used)]

mod handover;
mod machine;
mod timers;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use holdfast_base::env::{Clock, OsClock};
use holdfast_base::identity::secret::Secret;
use holdfast_net::memory::Network;
use holdfast_net::router::{KindRouter, Router};
use holdfast_net::{Class, Refusal};
use holdfast_proto::command::{Command, Envelope};
use holdfast_proto::frame;
use holdfast_proto::id::{ClusterId, Cursor, Digest, NodeId};
use holdfast_proto::node::NodeRole;
use holdfast_proto::rejection::Rejection;
use holdfast_proto::tenant::Principal;
use holdfast_proto::time::Timestamp;
use holdfast_storage::adapter::StateClaim;
use holdfast_storage::disk::memory::MemoryDisk;
use holdfast_storage::event_log::{self, EventLog};
use holdfast_storage::promise::PromiseFile;
use holdfast_storage::raft_log::{LogThread, OpenedLog, Options, RaftLog};
use holdfast_storage::snapshot::SnapshotStore;
use holdfast_storage::types::{Payload, Peer};
use openraft::storage::RaftLogReader as _;
use openraft::{Config, SnapshotPolicy};
use openraft_rt::Instant as _;
use openraft_rt::watch::WatchReceiver;

use self::machine::Recorder;
use super::agreement::Hashes;
use super::config::{Profile, config};
use super::leadership::Lead;
use super::membership::{MemberInfo, MembershipView};
use super::network::files::StoredSnapshots;
use super::proposer::Trims;
use super::start::{Parts, RunningReplica, start};
use super::wire::{ControlRequest, ControlResponse, kind};
use super::{Linearize, Outcome, Propose, compaction};

type Rt = openraft_rt_tokio::TokioRuntime;

/// Generous, for heavily loaded machines.
const TIMEOUT: Duration = Duration::from_secs(120);

fn name(text: &str) -> holdfast_proto::id::Name {
    text.parse().unwrap()
}

/// The OS clock, with an adjustable wall clock offset.
#[derive(Default)]
struct SteppedClock(AtomicI64);

impl Clock for SteppedClock {
    fn boot_ms(&self) -> u64 {
        OsClock.boot_ms()
    }
    fn wall_ms(&self) -> u64 {
        OsClock.wall_ms().saturating_add_signed(self.0.load(Ordering::SeqCst))
    }
}

struct Node {
    started: RunningReplica<Rt, Recorder>,
    clock: Arc<SteppedClock>,
    recorder: Recorder,
    log: RaftLog<Rt>,
    _thread: LogThread,
}

/// The only node that holds the CA key.
const CA_KEY_HOLDER: u64 = 3;

/// The state hash of every healthy replica.
const HEALTHY_HASH: Digest = Digest([7; 32]);

/// State hashes of diverged nodes.
type DivergedHashes = Arc<Mutex<BTreeMap<u64, Digest>>>;

/// Reports the same hash at every log position.
struct FixedHash {
    node: u64,
    diverged: DivergedHashes,
    claim: Arc<Mutex<Option<StateClaim>>>,
}

impl Hashes for FixedHash {
    fn claimed(&self) -> Option<StateClaim> {
        *self.claim.lock().unwrap()
    }

    fn hash_at(&self, _: Cursor) -> Option<Digest> {
        let diverged = self.diverged.lock().unwrap().get(&self.node).copied();
        Some(diverged.unwrap_or(HEALTHY_HASH))
    }
}

/// A test cluster. Shared fields stand in for applied state.
struct Cluster {
    network: Network,
    view: Arc<Mutex<MembershipView>>,
    disks: BTreeMap<u64, Arc<MemoryDisk>>,
    nodes: BTreeMap<u64, Node>,
    config: Config,
    /// Whether proposals are logged with their trailing zeros trimmed.
    trims: Arc<AtomicBool>,
    hashes: DivergedHashes,
    /// The last state hash published in the log.
    claim: Arc<Mutex<Option<StateClaim>>>,
    /// Nodes notified that they have diverged, with the reason.
    diverged: Arc<Mutex<Vec<(u64, String)>>>,
}

impl Cluster {
    /// Starts `nodes` nodes. The first bootstraps the cluster.
    async fn of(nodes: u64, adjust: impl FnOnce(&mut Config)) -> Self {
        // `Metro` has the election timeouts for voters in one metro area.
        let mut options = (*config(ClusterId([1; 16]), Profile::Metro).unwrap()).clone();
        adjust(&mut options);
        let mut cluster = Self {
            network: Network::default(),
            view: Arc::default(),
            disks: BTreeMap::new(),
            nodes: BTreeMap::new(),
            config: options,
            trims: Arc::default(),
            hashes: Arc::default(),
            claim: Arc::default(),
            diverged: Arc::default(),
        };
        cluster.join(1);
        cluster.start(1).await;
        let initial_members = BTreeMap::from([(1, Peer { address: "h1:1".into() })]);
        cluster.nodes[&1]
            .started
            .replica
            .raft()
            .initialize(initial_members)
            .await
            .unwrap();
        for node in 2..=nodes {
            cluster.join(node);
            cluster.start(node).await;
        }
        cluster
    }

    fn join(&self, node: u64) {
        let member = MemberInfo {
            node: NodeId(node),
            zone: name(&format!("z{node}")),
            role: NodeRole::Replica,
            removed: false,
            lost: false,
            address: format!("h{node}:1"),
        };
        self.view.lock().unwrap().nodes.push(member);
    }

    /// Returns the check for whether frames may have their trailing zeros trimmed.
    fn trims(&self) -> Trims {
        let trims = self.trims.clone();
        Arc::new(move || trims.load(Ordering::SeqCst))
    }

    async fn start(&mut self, node: u64) {
        let disk = self
            .disks
            .entry(node)
            .or_insert_with(|| Arc::new(MemoryDisk::new(node)))
            .clone();
        let options = Options {
            segment_bytes: 1 << 20,
            ..Options::default()
        };
        let (log, thread) = OpenedLog::open(disk.clone(), Path::new("/raft"), options)
            .unwrap()
            .start_thread::<Rt>(None)
            .unwrap();
        let store = SnapshotStore::open(disk.clone(), Path::new("/snapshots")).unwrap();
        // The test state machine emits no events.
        let small = event_log::Options {
            segment_bytes: 1 << 16,
            ..event_log::Options::default()
        };
        let events = EventLog::open(disk.clone(), Path::new("/events"), small);
        let (events, _) = events.unwrap();
        let recorder = Recorder::open(store.clone());
        let (router, stamps, view) = (Arc::new(Router::new()), recorder.clone(), self.view.clone());
        let clock = Arc::<SteppedClock>::default();
        let parts = Parts {
            me: NodeId(node),
            config: Arc::new(self.config.clone()),
            machine: recorder.clone(),
            events,
            // Log size and snapshot coverage, for compaction.
            kept: Arc::new(compaction::RaftStorage {
                snapshots: store.clone(),
                log: log.clone(),
            }),
            // Persists the log index that each replica has acknowledged.
            promises: PromiseFile::in_data(disk, Path::new("/")),
            log: log.clone(),
            files: Arc::new(StoredSnapshots::new(store)),
            transport: self.network.transport(NodeId(node)),
            router: router.clone(),
            clock: clock.clone(),
            applied_stamp: Arc::new(move || stamps.stamp()),
            trims: self.trims(),
            // The cluster's membership view.
            picture: Arc::new(move || view.lock().unwrap().clone()),
            // Node 99 stands for a worker.
            may_vote: Arc::new(|node| node != NodeId(99)),
            authority_key: Arc::new(move || (node == CA_KEY_HOLDER).then(|| Secret::new("the key".to_owned()))),
            on_forgot: Arc::new(|_| {}),
            hashes: Arc::new(FixedHash {
                node,
                diverged: self.hashes.clone(),
                claim: self.claim.clone(),
            }),
            on_diverged: {
                let diverged = self.diverged.clone();
                Arc::new(move |why| diverged.lock().unwrap().push((node, why)))
            },
        };
        let started = start(parts).await.unwrap();
        // `questions` serves control requests.
        let control = KindRouter::default().with(kind::CONTROL_REQUEST, started.questions.clone());
        assert!(router.register(Class::Control, Arc::new(control)));
        self.network.add(NodeId(node), router);
        self.nodes.insert(
            node,
            Node {
                started,
                clock,
                recorder,
                log,
                _thread: thread,
            },
        );
    }

    /// Simulates a crash: disconnects the node before stopping it.
    async fn stop(&mut self, node: u64) {
        self.network.remove(NodeId(node));
        let stopped = self.nodes.remove(&node).unwrap();
        stopped.started.replica.raft().shutdown().await.unwrap();
    }

    async fn propose(&self, through: u64, text: &str) -> Outcome {
        self.propose_as(through, through, text).await
    }

    async fn propose_as(&self, through: u64, origin: u64, text: &str) -> Outcome {
        let envelope = Envelope {
            stamp: Timestamp(0),
            principal: Principal::Node(NodeId(origin)),
            project: None,
            origin: NodeId(origin),
            request: None,
            command: Command::Annotate {
                subject: name("test"),
                text: text.into(),
            },
        };
        self.nodes[&through].started.replica.propose(envelope).await
    }

    /// Retries a proposal until it is applied, and returns its index.
    async fn commit(&self, through: u64, text: &str) -> u64 {
        let applied = async {
            loop {
                if let Outcome::Applied { index, .. } = self.propose(through, text).await {
                    return index;
                }
            }
        };
        tokio::time::timeout(TIMEOUT, applied).await.unwrap()
    }

    fn applied_texts(&self, node: u64) -> Vec<String> {
        self.nodes[&node].recorder.texts()
    }

    async fn until(&self, what: &str, mut holds: impl FnMut(&Self) -> bool) {
        let wait = async {
            while !holds(self) {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        tokio::time::timeout(TIMEOUT, wait)
            .await
            .unwrap_or_else(|_| panic!("timed out waiting for: {what}"));
    }

    fn voters(&self, seen_by: u64) -> BTreeSet<u64> {
        self.nodes[&seen_by].started.replica.raft().voter_ids().collect()
    }

    /// Waits until every node has committed exactly these voters. During joint consensus, the old voters still count.
    async fn until_voters(&self, voters: &[u64]) {
        let wanted: BTreeSet<u64> = voters.iter().copied().collect();
        let settled = |node: &Node| {
            let metrics = node.started.replica.raft().metrics();
            let members = metrics
                .borrow_watched()
                .committed_membership_config
                .membership()
                .clone();
            members.get_joint_config().len() == 1 && members.voter_ids().collect::<BTreeSet<_>>() == wanted
        };
        self.until("the expected voters", |cluster| cluster.nodes.values().all(settled))
            .await;
    }

    fn leader(&self) -> Option<u64> {
        self.nodes
            .iter()
            .find(|(_, node)| node.started.replica.leadership().own_term_applied)
            .map(|(id, _)| *id)
    }

    async fn until_leader(&self) -> u64 {
        self.until("a leader", |cluster| cluster.leader().is_some()).await;
        self.leader().unwrap()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn joined_nodes_become_voters_and_serve_writes_and_linearizable_reads() {
    let cluster = Cluster::of(3, |_| {}).await;
    cluster.until_voters(&[1, 2, 3]).await;
    for node in 1..=3 {
        let index = cluster.commit(node, &format!("through {node}")).await;
        for reader in 1..=3 {
            let read = cluster.nodes[&reader].started.replica.linearize().await.unwrap();
            assert!(read >= index);
            assert!(
                cluster.applied_texts(reader).contains(&format!("through {node}")),
                "node {reader}"
            );
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn leader_fetches_the_ca_key_from_another_voter() {
    let cluster = Cluster::of(3, |_| {}).await;
    cluster.until_voters(&[1, 2, 3]).await;
    let leader = cluster.until_leader().await;
    assert_ne!(leader, CA_KEY_HOLDER);
    let others = (1..=3).filter(|node| *node != leader).map(NodeId);
    let key = cluster.nodes[&leader].started.replica.fetch_ca_key(others).await;
    assert_eq!(key.unwrap().expose(), "the key");
}

#[tokio::test(flavor = "multi_thread")]
async fn command_with_a_forged_origin_is_rejected() {
    let cluster = Cluster::of(3, |_| {}).await;
    cluster.until_voters(&[1, 2, 3]).await;
    let leader = cluster.until_leader().await;
    let follower = (1..=3).find(|node| *node != leader).unwrap();
    let outcome = cluster.propose_as(follower, leader, "forged").await;
    assert!(matches!(outcome, Outcome::Refused { .. }), "{outcome:?}");
    assert!(!cluster.applied_texts(leader).contains(&"forged".to_owned()));
}

#[tokio::test(flavor = "multi_thread")]
async fn leader_failover_keeps_acknowledged_commands() {
    let mut cluster = Cluster::of(3, |_| {}).await;
    cluster.until_voters(&[1, 2, 3]).await;
    let leader = cluster.until_leader().await;
    cluster.commit(leader, "before").await;
    cluster.stop(leader).await;
    let survivors: Vec<u64> = cluster.nodes.keys().copied().collect();
    cluster.commit(survivors[0], "after").await;
    cluster.nodes[&survivors[1]].started.replica.linearize().await.unwrap();
    let texts = cluster.applied_texts(survivors[1]);
    let position_of = |text: &str| texts.iter().position(|other| other == text).unwrap();
    assert!(position_of("before") < position_of("after"));

    cluster.start(leader).await;
    cluster
        .until("the old leader has caught up", |cluster| {
            cluster.applied_texts(leader).contains(&"after".to_owned())
        })
        .await;
}

/// A known bug in other systems: a partitioned leader serves stale reads after it has been replaced.
#[tokio::test(flavor = "multi_thread")]
async fn partitioned_leader_serves_no_linearizable_reads_or_writes() {
    let cluster = Cluster::of(3, |_| {}).await;
    cluster.until_voters(&[1, 2, 3]).await;
    let old = cluster.until_leader().await;
    cluster.network.partition(NodeId(old));
    let others: Vec<u64> = (1..=3).filter(|node| *node != old).collect();
    cluster.commit(others[0], "on the other side").await;

    // Having applied all known entries does not make a read linearizable.
    assert!(cluster.nodes[&old].started.replica.confirm().await.is_err());
    assert!(cluster.nodes[&old].started.replica.linearize().await.is_err());
    assert!(matches!(
        cluster.propose(old, "on the lost side").await,
        Outcome::Unknown { .. }
    ));
    assert!(
        !cluster
            .applied_texts(others[0])
            .contains(&"on the lost side".to_owned())
    );

    cluster.network.heal(NodeId(old));
    cluster
        .until("the old leader has caught up", |cluster| {
            cluster.applied_texts(old).contains(&"on the other side".to_owned())
        })
        .await;
    cluster.nodes[&old].started.replica.linearize().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_command_for_an_unreachable_leader_is_retried_with_backoff() {
    // The second of two nodes is a learner, which never forgets its leader.
    let cluster = Cluster::of(2, |_| {}).await;
    cluster.commit(2, "before").await;
    cluster.network.partition(NodeId(1));
    let calls = || cluster.network.calls(NodeId(2), Class::Control);
    let before = calls();
    assert!(matches!(cluster.propose(2, "lost").await, Outcome::Unknown { .. }));
    // Ten seconds allow 29 attempts with backoff, and 400 without.
    assert!((2..=40).contains(&(calls() - before)), "{}", calls() - before);
}

/// A leader that rejects every proposal, after redirecting the first if the flag is set.
struct Rejecter(AtomicBool);

impl holdfast_net::Service for Rejecter {
    fn call(self: Arc<Self>, _: NodeId, request: Bytes) -> BoxFuture<'static, Result<Bytes, Refusal>> {
        let response = match frame::decode(kind::CONTROL_REQUEST, &request) {
            Ok(ControlRequest::Propose(_)) if self.0.swap(false, Ordering::SeqCst) => {
                Ok(ControlResponse::NotLeader { leader: Some(1) })
            }
            Ok(ControlRequest::Propose(_)) => Ok(ControlResponse::Refused {
                rejection: Rejection::ClusterState { initialized: true },
                index: 9,
            }),
            _ => Err(Refusal("not a proposal".into())),
        };
        Box::pin(std::future::ready(
            response.map(|response| frame::encode(kind::CONTROL_RESPONSE, &response)),
        ))
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rejection_after_a_redirect_leaves_the_outcome_unknown() {
    let cluster = Cluster::of(2, |_| {}).await;
    cluster.commit(2, "before").await;
    for redirects in [false, true] {
        let leader = Arc::new(Rejecter(redirects.into()));
        cluster.network.add_service(NodeId(1), Class::Control, leader);
        let outcome = cluster.propose(2, "text").await;
        assert_eq!(matches!(outcome, Outcome::Unknown { .. }), redirects, "{outcome:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_follower_that_flaps_does_not_unseat_the_leader() {
    let cluster = Cluster::of(3, |_| {}).await;
    cluster.until_voters(&[1, 2, 3]).await;
    let leader = cluster.until_leader().await;
    let follower = (1..=3).find(|node| *node != leader).unwrap();
    let term = |cluster: &Cluster| cluster.nodes[&leader].started.replica.leadership().term;
    let before = term(&cluster);
    for round in 0..3 {
        cluster.network.partition(NodeId(follower));
        // Without pre-vote, the follower would start several elections in this time.
        tokio::time::sleep(Duration::from_millis(2_500)).await;
        cluster.network.heal(NodeId(follower));
        cluster.commit(leader, &format!("round {round}")).await;
        cluster
            .until("the follower is back", |cluster| {
                cluster.applied_texts(follower).contains(&format!("round {round}"))
            })
            .await;
    }
    // On a busy machine the leader itself may have missed its heartbeats; the flapping alone raises no term.
    assert!(term(&cluster) <= before + 3, "{} to {}", before, term(&cluster));
    assert!(
        cluster.network.calls_of_kind(super::wire::kind::PRE_VOTE) > 0,
        "the partitioned follower must use pre-vote"
    );
}

/// Returns a three-node cluster and its leader. The log is purged past entry 100, so a new node needs a snapshot.
async fn purged() -> (Cluster, u64) {
    let cluster = Cluster::of(3, |config| {
        config.snapshot_policy = SnapshotPolicy::LogsSinceLast(50);
        config.max_in_snapshot_log_to_keep = 0;
        config.replication_lag_threshold = 60;
        config.purge_batch_size = 1;
    })
    .await;
    cluster.until_voters(&[1, 2, 3]).await;
    let leader = cluster.until_leader().await;
    for number in 0..200 {
        cluster.commit(leader, &number.to_string()).await;
    }
    cluster
        .until("the log is purged", |cluster| {
            let metrics = cluster.nodes[&leader].started.replica.raft().metrics();
            metrics.borrow_watched().purged.is_some_and(|purged| purged.index > 100)
        })
        .await;
    (cluster, leader)
}

#[tokio::test(flavor = "multi_thread")]
async fn new_node_catches_up_from_a_snapshot() {
    let (mut cluster, leader) = purged().await;
    cluster.join(4);
    cluster.start(4).await;
    cluster
        .until("the new node has caught up", |cluster| {
            cluster.applied_texts(4).contains(&"199".to_owned())
        })
        .await;
    assert_eq!(cluster.applied_texts(4), cluster.applied_texts(leader));
    assert!(cluster.network.opened(Class::Snapshot) > 0);
}

/// A known bug in other systems: a follower gets no heartbeats while it receives a snapshot.
#[tokio::test(flavor = "multi_thread")]
async fn stalled_snapshot_does_not_block_heartbeats() {
    let (mut cluster, leader) = purged().await;
    cluster.network.pause(Class::Snapshot);
    cluster.join(4);
    cluster.start(4).await;
    cluster
        .until("a snapshot transfer has started", |cluster| {
            cluster.network.opened(Class::Snapshot) > 0
        })
        .await;
    let begun_ms = OsClock.boot_ms();
    for number in 200..300 {
        cluster.commit(leader, &number.to_string()).await;
    }
    // Expect an acknowledgement over 5 s into the stall, beyond any election timeout. The leader may have changed.
    cluster
        .until("the new node still acknowledges heartbeats", |cluster| {
            let Some(leader) = cluster.leader() else { return false };
            let metrics = cluster.nodes[&leader].started.replica.raft().metrics();
            let acked = metrics.borrow_watched().heartbeat.clone();
            let acked = acked.and_then(|all| all.get(&4).copied().flatten());
            let since = Duration::from_millis(OsClock.boot_ms() - begun_ms);
            acked.is_some_and(|acked| acked.elapsed() + Duration::from_secs(5) < since)
        })
        .await;
    assert!(!cluster.applied_texts(4).contains(&"0".to_owned()));
    cluster.network.resume(Class::Snapshot);
    cluster
        .until("the new node has caught up", |cluster| {
            cluster.applied_texts(4).contains(&"299".to_owned())
        })
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn repeated_disk_wipes_do_not_grow_the_quorum() {
    let mut cluster = Cluster::of(3, |_| {}).await;
    cluster.until_voters(&[1, 2, 3]).await;
    for next in 4..9 {
        let leader = cluster.until_leader().await;
        let wiped = *cluster.voters(leader).iter().find(|node| **node != leader).unwrap();
        cluster.stop(wiped).await;
        // With an empty data directory, the machine rejoins as a new node.
        for member in &mut cluster.view.lock().unwrap().nodes {
            member.removed |= member.node == NodeId(wiped);
        }
        cluster.join(next);
        cluster.start(next).await;
        cluster
            .until("the new node has replaced the wiped voter", |cluster| {
                let Some(leader) = cluster.leader() else { return false };
                let voters = cluster.voters(leader);
                assert!(voters.len() <= 3 || voters.contains(&wiped), "{voters:?}");
                voters.len() == 3 && voters.contains(&next) && !voters.contains(&wiped)
            })
            .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn stamps_never_decrease_across_leaders() {
    let mut cluster = Cluster::of(3, |_| {}).await;
    cluster.until_voters(&[1, 2, 3]).await;
    for round in 0..2 {
        let leader = cluster.until_leader().await;
        for number in 0..20 {
            cluster.commit(leader, &format!("{round} {number}")).await;
        }
        cluster.stop(leader).await;
        let survivor = *cluster.nodes.keys().next().unwrap();
        cluster.commit(survivor, "next").await;
        cluster.start(leader).await;
    }
    let node = *cluster.nodes.keys().next().unwrap();
    let stamps = cluster.nodes[&node].recorder.stamps();
    assert!(stamps.windows(2).all(|pair| pair[0] <= pair[1]), "{stamps:?}");
    // Later than 2020-01-01, so the time came from a wall clock.
    assert!(stamps[0].0 > 1_577_836_800_000);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_never_comes_up_does_not_become_a_voter() {
    let mut cluster = Cluster::of(3, |_| {}).await;
    cluster.until_voters(&[1, 2, 3]).await;
    for dead in [7, 8] {
        cluster.join(dead);
    }
    let leader = cluster.until_leader().await;
    cluster
        .until("the dead nodes are learners", |cluster| {
            cluster.nodes[&leader]
                .started
                .replica
                .raft()
                .learner_ids()
                .collect::<Vec<_>>()
                == [7, 8]
        })
        .await;
    for number in 0..20 {
        cluster.commit(leader, &number.to_string()).await;
    }
    assert_eq!(cluster.voters(leader), BTreeSet::from([1, 2, 3]));
    // The dead learners do not count towards the quorum, so two of the three voters still suffice.
    let stopped = (1..=3).find(|node| *node != leader).unwrap();
    cluster.stop(stopped).await;
    let index = cluster.commit(leader, "with two of three").await;
    assert!(cluster.nodes[&leader].started.replica.linearize().await.unwrap() >= index);
    assert!(cluster.voters(leader).is_disjoint(&BTreeSet::from([7, 8])));
}

#[tokio::test(flavor = "multi_thread")]
async fn removed_voter_is_replaced_and_leaves_the_membership() {
    let cluster = Cluster::of(4, |_| {}).await;
    cluster
        .until("three voters of four", |cluster| cluster.voters(1).len() == 3)
        .await;
    let leader = cluster.until_leader().await;
    let voters = cluster.voters(leader);
    let removed_node = *voters.iter().find(|node| **node != leader).unwrap();
    for member in &mut cluster.view.lock().unwrap().nodes {
        member.removed |= member.node == NodeId(removed_node);
    }
    let remaining: BTreeSet<u64> = (1..=4).filter(|node| *node != removed_node).collect();
    cluster
        .until("the fourth votes instead", |cluster| {
            let raft = cluster.nodes[&leader].started.replica.raft();
            raft.voter_ids().collect::<BTreeSet<_>>() == remaining && raft.learner_ids().count() == 0
        })
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_join_and_removal_converge() {
    let mut cluster = Cluster::of(4, |_| {}).await;
    cluster
        .until("three voters of four", |cluster| cluster.voters(1).len() == 3)
        .await;
    let leader = cluster.until_leader().await;
    let removed_node = *cluster.voters(leader).iter().find(|node| **node != leader).unwrap();
    // Make both changes under one lock, so that the leader sees them together.
    let added = MemberInfo {
        node: NodeId(5),
        zone: name("z5"),
        role: NodeRole::Replica,
        removed: false,
        lost: false,
        address: "h5:1".into(),
    };
    {
        let mut view = cluster.view.lock().unwrap();
        for member in &mut view.nodes {
            member.removed |= member.node == NodeId(removed_node);
        }
        view.nodes.push(added);
    }
    cluster.start(5).await;
    cluster.stop(removed_node).await;
    let remaining: BTreeSet<u64> = (1..=5).filter(|node| *node != removed_node).collect();
    let settled = |cluster: &Cluster| {
        cluster.nodes.values().all(|node| {
            let metrics = node.started.replica.raft().metrics();
            let members = metrics
                .borrow_watched()
                .committed_membership_config
                .membership()
                .clone();
            let all: BTreeSet<u64> = members.nodes().map(|(node, _)| *node).collect();
            members.get_joint_config().len() == 1 && members.voter_ids().count() == 3 && all == remaining
        })
    };
    cluster
        .until("one configuration without the removed node", settled)
        .await;
    let index = cluster.commit(5, "through the one that joined").await;
    assert!(cluster.nodes[&5].started.replica.linearize().await.unwrap() >= index);
    assert!(settled(&cluster), "membership must stay converged");
}

#[tokio::test(flavor = "multi_thread")]
async fn wall_clock_steps_do_not_affect_reads_or_stamps() {
    const HOUR: i64 = 3_600_000;
    let cluster = Cluster::of(3, |_| {}).await;
    cluster.until_voters(&[1, 2, 3]).await;
    let leader = cluster.until_leader().await;
    let follower = (1..=3).find(|node| *node != leader).unwrap();
    cluster.commit(leader, "before").await;
    for (stepped, step_ms) in [(leader, HOUR), (leader, -HOUR), (follower, HOUR), (follower, -HOUR)] {
        let begun = OsClock.boot_ms();
        let before = *cluster.nodes[&leader].recorder.stamps().last().unwrap();
        cluster.nodes[&stepped].clock.0.store(step_ms, Ordering::SeqCst);
        let text = format!("{stepped} by {step_ms}");
        for (writer, reader) in [(leader, follower), (follower, leader), (stepped, stepped)] {
            let index = cluster.commit(writer, &text).await;
            let read = cluster.nodes[&reader].started.replica.linearize().await.unwrap();
            assert!(read >= index && cluster.applied_texts(reader).contains(&text), "{text}");
        }
        let after = *cluster.nodes[&leader].recorder.stamps().last().unwrap();
        // Timestamps advance by the elapsed time. The margin for slewing is far smaller than the step.
        let passed = OsClock.boot_ms() - begun;
        assert!(
            before <= after && after.0 - before.0 <= passed + 2_000,
            "{text}: {before:?} to {after:?} in {passed} ms"
        );
        cluster.nodes[&stepped].clock.0.store(0, Ordering::SeqCst);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn vote_request_from_a_forged_or_ineligible_node_is_rejected() {
    let cluster = Cluster::of(3, |_| {}).await;
    cluster.until_voters(&[1, 2, 3]).await;
    let leader = cluster.until_leader().await;
    let term = cluster.nodes[&leader].started.replica.leadership().term;
    for (from, claimed) in [(2, 3), (99, 99), (99, 2)] {
        for kind in [super::wire::kind::VOTE, super::wire::kind::PRE_VOTE] {
            let vote_request = super::wire::WireVoteRequest {
                vote: super::wire::WireVote {
                    term: 1_000_000,
                    node: claimed,
                    committed: false,
                },
                last: None,
                transfer: true,
            };
            let forged = holdfast_proto::frame::encode(kind, &vote_request);
            let transport = cluster.network.transport(NodeId(from));
            assert!(
                transport.call(NodeId(leader), Class::Raft, forged).await.is_err(),
                "{claimed} by {from}"
            );
        }
    }
    assert!(
        cluster.nodes[&leader].started.replica.leadership().term < 1_000_000,
        "term was {term}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn delayed_vote_request_is_not_mistaken_for_data_loss() {
    let cluster = Cluster::of(3, |_| {}).await;
    cluster.until_voters(&[1, 2, 3]).await;
    let leader = cluster.until_leader().await;
    let late = leader % 3 + 1;
    let acknowledged = &cluster.nodes[&leader].started.promises;
    cluster
        .until("the follower has acknowledged entries", |_| {
            acknowledged.of(NodeId(late)) > Some(1)
        })
        .await;
    // A delayed request, sent while the follower's log was still empty.
    let vote_request = super::wire::WireVoteRequest {
        vote: super::wire::WireVote {
            term: 0,
            node: late,
            committed: false,
        },
        last: None,
        transfer: false,
    };
    let transport = cluster.network.transport(NodeId(late));
    for kind in [super::wire::kind::VOTE, super::wire::kind::PRE_VOTE] {
        let request = holdfast_proto::frame::encode(kind, &vote_request);
        assert!(transport.call(NodeId(leader), Class::Raft, request).await.is_err());
    }
    assert!(acknowledged.excluded().is_empty());
    assert_eq!(cluster.until_leader().await, leader);
}

#[tokio::test(flavor = "multi_thread")]
async fn diverged_follower_or_leader_is_notified() {
    for leader_diverges in [false, true] {
        let cluster = Cluster::of(3, |_| {}).await;
        cluster.until_voters(&[1, 2, 3]).await;
        let leader = cluster.until_leader().await;
        let wrong = if leader_diverges { leader } else { leader % 3 + 1 };
        let other = Digest([9; 32]);
        cluster.hashes.lock().unwrap().insert(wrong, other);
        let claim = StateClaim {
            at: Cursor { index: 5, sub: 0 },
            // The leader proposes its own state hash.
            hash: if leader_diverges { other } else { HEALTHY_HASH },
        };
        *cluster.claim.lock().unwrap() = Some(claim);
        let notified = |cluster: &Cluster| {
            cluster
                .diverged
                .lock()
                .unwrap()
                .iter()
                .map(|(node, _)| *node)
                .collect::<Vec<_>>()
        };
        cluster
            .until("the diverged node is notified", |cluster| !notified(cluster).is_empty())
            .await;
        assert_eq!(notified(&cluster), [wrong]);
        assert!(
            cluster.diverged.lock().unwrap()[0]
                .1
                .contains("rejoin this machine as a new node")
        );
    }
}

/// An older release cannot read trimmed proposals, and can be a full member until the cluster version is raised.
#[tokio::test(flavor = "multi_thread")]
async fn proposals_are_trimmed_once_the_cluster_version_allows() {
    let cluster = Cluster::of(3, |_| {}).await;
    cluster.until_voters(&[1, 2, 3]).await;
    let whole = cluster.commit(1, "some words").await;
    cluster.trims.store(true, Ordering::SeqCst);
    let trimmed = cluster.commit(1, "some words").await;
    cluster
        .until("both applied everywhere", |cluster| {
            (2..=3).all(|node| cluster.applied_texts(node) == cluster.applied_texts(1))
        })
        .await;
    for node in cluster.nodes.values() {
        let mut sizes = Vec::new();
        for index in [whole, trimmed] {
            let entries = node.log.clone().try_get_log_entries(index..=index).await.unwrap();
            let Payload::Normal(proposal) = &entries[0].payload else {
                panic!("entry {index} is not a proposal")
            };
            assert_eq!(Envelope::decode(&proposal.0).is_ok(), index == whole);
            let Command::Annotate { text, .. } = proposal.envelope().unwrap().command else {
                panic!("entry {index} is not an annotation")
            };
            assert_eq!(text, "some words");
            sizes.push(proposal.0.len());
        }
        assert!(sizes[1] < sizes[0], "{sizes:?}");
    }
}
