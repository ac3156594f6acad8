//! A simulated network with latency, loss, duplication, reordering and asymmetric partitions.
//!
//! It implements [`Transport`], so production networking code runs on top of it. A lost request or response ends in an
//! idle timeout. Channel frames arrive in order, delayed by retransmissions, and a channel breaks if a partition
//! outlasts its idle timeout.
//!
//! Each direction of each link has its own random stream, so adding or removing a fault does not perturb unrelated
//! links.

mod channel;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use holdfast_net::{Channel, Class, NetError, Service, Transport};
use holdfast_proto::id::NodeId;
use tokio::sync::oneshot;

use crate::random::Stream;
use crate::runtime::{self, Host};
use crate::trace::{Kind, digest};

/// Range from which each connection's QUIC idle timeout is sampled.
const IDLE_TIMEOUT_MS: (u64, u64) = (1_000, 3_000);

/// Range of the retransmission delay of a lost frame, which also blocks the frames behind it.
const RETRANSMIT_MS: (u64, u64) = (20, 300);

/// Latency, loss and duplication of all links.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct LinkConditions {
    /// Minimum one-way latency.
    pub delay_min_us: u64,
    /// Maximum one-way latency, excluding the tail.
    pub delay_max_us: u64,
    /// Packets per 1,000 that get extra tail latency.
    pub tail_permille: u64,
    /// Maximum extra tail latency.
    pub tail_us: u64,
    /// Packets per 1,000 that are lost.
    pub loss_permille: u64,
    /// Requests per 1,000 that are delivered twice.
    pub duplicate_permille: u64,
}

impl LinkConditions {
    /// A healthy metro-area network.
    pub const FAIR: Self = Self {
        delay_min_us: 100,
        delay_max_us: 900,
        tail_permille: 5,
        tail_us: 8_000,
        loss_permille: 0,
        duplicate_permille: 0,
    };
}

/// Packet counters.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, serde::Serialize)]
pub struct Traffic {
    /// Requests, responses and frames sent.
    pub sent: u64,
    /// Packets delivered.
    pub delivered: u64,
    /// Packets dropped at random.
    pub lost: u64,
    /// Packets dropped by a partition.
    pub cut: u64,
    /// Requests that arrived a second time.
    pub duplicated: u64,
}

struct NetworkState {
    conditions: LinkConditions,
    /// Partitioned links, as `(from, to)`.
    cuts: BTreeSet<(Host, Host)>,
    /// The true time, in ns, until which each link holds back packets.
    clogs: BTreeMap<(Host, Host), u64>,
    links: BTreeMap<(Host, Host), Stream>,
    services: BTreeMap<(Host, Class), Arc<dyn Service>>,
    restarts: BTreeMap<Host, u64>,
    /// Injected bug: reachable replicas respond on behalf of partitioned ones.
    impersonates: bool,
    last_serial: u64,
    traffic: Traffic,
}

/// The network between all simulated hosts. Clones share it.
#[derive(Clone)]
pub struct Network {
    state: Arc<Mutex<NetworkState>>,
}

/// A packet in flight.
struct Packet {
    serial: u64,
    /// One delay per delivery: none if the packet is lost, two if it is duplicated.
    delays: Vec<Duration>,
}

impl Default for Network {
    fn default() -> Self {
        Self::new(LinkConditions::FAIR)
    }
}

impl Network {
    /// A network without hosts.
    pub fn new(conditions: LinkConditions) -> Self {
        let state = NetworkState {
            conditions,
            cuts: BTreeSet::new(),
            clogs: BTreeMap::new(),
            links: BTreeMap::new(),
            services: BTreeMap::new(),
            restarts: BTreeMap::new(),
            impersonates: false,
            last_serial: 0,
            traffic: Traffic::default(),
        };
        Self {
            state: Arc::new(Mutex::new(state)),
        }
    }

    fn state(&self) -> MutexGuard<'_, NetworkState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Registers a host's service for a traffic class.
    pub fn serve(&self, host: Host, class: Class, service: Arc<dyn Service>) {
        self.state().services.insert((host, class), service);
    }

    /// Drops a host's services and invalidates its connections after its process has exited.
    pub fn forget(&self, host: Host) {
        let dropped = {
            let mut state = self.state();
            *state.restarts.entry(host).or_default() += 1;
            let (gone, kept) = std::mem::take(&mut state.services)
                .into_iter()
                .partition(|((of, _), _)| *of == host);
            state.services = kept;
            let gone: BTreeMap<(Host, Class), Arc<dyn Service>> = gone;
            gone
        };
        drop(dropped);
    }

    /// The transport of one host.
    pub fn transport(&self, host: Host) -> SimulatedTransport {
        SimulatedTransport {
            network: self.clone(),
            from: host,
        }
    }

    /// Sets the conditions of all links.
    pub fn set_conditions(&self, conditions: LinkConditions) {
        self.state().conditions = conditions;
    }

    /// Injects a bug: Raft channels to a partitioned replica go to a reachable one, which then counts twice towards a
    /// quorum.
    pub fn enable_impersonation(&self) {
        self.state().impersonates = true;
    }

    /// Returns the host that serves a channel to `to`. It differs only under [`Self::enable_impersonation`].
    fn responder(&self, from: Host, to: Host, class: Class) -> Host {
        let state = self.state();
        if !state.impersonates || class != Class::Raft || !state.cuts.contains(&(from, to)) {
            return to;
        }
        let mut others = state
            .services
            .keys()
            .filter(|(_, of)| *of == class)
            .map(|(host, _)| *host);
        let reachable = others.find(|other| *other != from && !state.cuts.contains(&(from, *other)));
        reachable.unwrap_or(to)
    }

    /// Drops all packets from `from` to `to`. The reverse direction is unaffected.
    pub fn cut(&self, from: Host, to: Host) {
        self.state().cuts.insert((from, to));
    }

    /// Undoes [`Self::cut`].
    pub fn heal(&self, from: Host, to: Host) {
        self.state().cuts.remove(&(from, to));
    }

    /// Holds back packets from `from` to `to` until the true time `until_ns`.
    pub fn clog(&self, from: Host, to: Host, until_ns: u64) {
        let mut state = self.state();
        let until = state.clogs.entry((from, to)).or_default();
        *until = until_ns.max(*until);
    }

    /// Undoes every [`Self::cut`] and [`Self::clog`]. Packets already held back keep their delay.
    pub fn heal_all(&self) {
        let mut state = self.state();
        state.cuts.clear();
        state.clogs.clear();
    }

    /// Returns the packet counters.
    pub fn traffic(&self) -> Traffic {
        self.state().traffic
    }

    fn is_cut(&self, from: Host, to: Host) -> bool {
        self.state().cuts.contains(&(from, to))
    }

    fn restart_count(&self, host: Host) -> u64 {
        self.state().restarts.get(&host).copied().unwrap_or(0)
    }

    fn service(&self, host: Host, class: Class) -> Option<Arc<dyn Service>> {
        self.state().services.get(&(host, class)).cloned()
    }

    /// Samples from a link's random stream.
    fn draw<T>(&self, from: Host, to: Host, draw: impl FnOnce(&mut Stream) -> T) -> T {
        let mut state = self.state();
        let link = state.links.entry((from, to));
        draw(link.or_insert_with(|| runtime::stream("link", &[from.0, to.0])))
    }

    fn idle_timeout(&self, from: Host, to: Host) -> Duration {
        let (least, most) = IDLE_TIMEOUT_MS;
        Duration::from_millis(self.draw(from, to, |link| link.between(least, most)))
    }

    /// Sends a packet. Its random values are sampled even if it is dropped, so that a partition does not shift the
    /// link's stream.
    fn transmit(&self, from: Host, to: Host, bytes: &[u8]) -> Packet {
        let conditions = self.state().conditions;
        let (delay_us, lost, duplicated, duplicate_delay_us) = self.draw(from, to, |link| {
            let base = link.between(conditions.delay_min_us, conditions.delay_max_us);
            let tail = if link.chance(conditions.tail_permille) {
                link.below(conditions.tail_us + 1)
            } else {
                0
            };
            let (lost, duplicated) = (
                link.chance(conditions.loss_permille),
                link.chance(conditions.duplicate_permille),
            );
            (
                base + tail,
                lost,
                duplicated,
                link.between(conditions.delay_min_us, conditions.delay_max_us * 100),
            )
        });
        let now_ns = runtime::true_now_ns();
        let (serial, cut, clog_delay) = {
            let mut state = self.state();
            state.last_serial += 1;
            let cut = state.cuts.contains(&(from, to));
            state.traffic.sent += 1;
            state.traffic.cut += u64::from(cut);
            state.traffic.lost += u64::from(lost && !cut);
            state.traffic.duplicated += u64::from(duplicated && !lost && !cut);
            let clogged = state
                .clogs
                .get(&(from, to))
                .map_or(0, |until| until.saturating_sub(now_ns));
            (state.last_serial, cut, Duration::from_nanos(clogged))
        };
        runtime::note(from, Kind::Send, [to.0, serial, digest(bytes)]);
        let mut delays = Vec::new();
        if lost || cut {
            runtime::note(from, Kind::Drop, [to.0, serial, u64::from(cut)]);
        } else {
            delays.push(clog_delay + Duration::from_micros(delay_us));
            if duplicated {
                delays.push(clog_delay + Duration::from_micros(delay_us + duplicate_delay_us));
            }
        }
        Packet { serial, delays }
    }

    /// Records a packet's arrival. Returns false if the link was cut while it was in flight.
    fn try_deliver(&self, from: Host, to: Host, serial: u64, bytes: &[u8]) -> bool {
        if self.is_cut(from, to) {
            self.state().traffic.cut += 1;
            runtime::note(from, Kind::Drop, [to.0, serial, 1]);
            return false;
        }
        self.state().traffic.delivered += 1;
        runtime::note(to, Kind::Deliver, [from.0, serial, digest(bytes)]);
        true
    }
}

/// One host's side of the network.
#[derive(Clone)]
pub struct SimulatedTransport {
    network: Network,
    from: Host,
}

/// A request in flight.
struct Call {
    network: Network,
    from: Host,
    to: Host,
    class: Class,
    request: Bytes,
    /// The receiver's restart count at send time. Connections do not survive a restart.
    restart_count: u64,
}

impl Call {
    /// Delivers the request and returns the response, or `None` if either is lost.
    async fn round_trip(self, delay: Duration, serial: u64) -> Option<Result<Bytes, NetError>> {
        let (from, to) = (self.from, self.to);
        runtime::sleep(delay).await;
        if !self.network.try_deliver(from, to, serial, &self.request) {
            return None;
        }
        let node = NodeId(to.0);
        let service = self
            .network
            .service(to, self.class)
            .filter(|_| self.network.restart_count(to) == self.restart_count);
        let response = match service {
            None => Err(NetError::Unreachable {
                node,
                why: "nobody listens".to_owned(),
            }),
            Some(service) => {
                let response = runtime::spawn_on(to, service.call(NodeId(from.0), self.request)).await;
                // A host that crashes while handling a request sends no response.
                response.ok()?.map_err(|refusal| NetError::Refused {
                    node,
                    why: refusal.to_string(),
                })
            }
        };
        let bytes = response.as_ref().map_or(Bytes::new(), Bytes::clone);
        let packet = self.network.transmit(to, from, &bytes);
        runtime::sleep(*packet.delays.first()?).await;
        self.network
            .try_deliver(to, from, packet.serial, &bytes)
            .then_some(response)
    }
}

impl Transport for SimulatedTransport {
    fn call(&self, to: NodeId, class: Class, request: Bytes) -> BoxFuture<'static, Result<Bytes, NetError>> {
        let Self { network, from } = self.clone();
        Box::pin(async move {
            let to = Host(to.0);
            let packet = network.transmit(from, to, &request);
            let idle_timeout = network.idle_timeout(from, to);
            let (sender, receiver) = oneshot::channel();
            let mut sender = Some(sender);
            for delay in packet.delays {
                let restart_count = network.restart_count(to);
                let call = Call {
                    network: network.clone(),
                    from,
                    to,
                    class,
                    request: request.clone(),
                    restart_count,
                };
                let (sender, serial) = (sender.take(), packet.serial);
                // Spawn outside the sending host, so that an in-flight request outlives a crash of its sender.
                runtime::spawn_on(Host::WORLD, async move {
                    let response = call.round_trip(delay, serial).await;
                    match (sender, response) {
                        (Some(sender), Some(response)) => drop(sender.send(response)),
                        // Wait for the idle timeout: to the caller, a lost request and a lost response look the same.
                        (Some(sender), None) => {
                            runtime::sleep(idle_timeout).await;
                            drop(sender);
                        }
                        (None, _) => {}
                    }
                });
            }
            if let Some(lost) = sender {
                runtime::sleep(idle_timeout).await;
                drop(lost);
            }
            let timed_out = || NetError::Lost {
                node: NodeId(to.0),
                why: "no answer before the idle timeout".to_owned(),
            };
            receiver.await.unwrap_or_else(|_| Err(timed_out()))
        })
    }

    fn open(&self, to: NodeId, class: Class) -> BoxFuture<'static, Result<Channel, NetError>> {
        let Self { network, from } = self.clone();
        let to = network.responder(from, Host(to.0), class);
        Box::pin(channel::open(network, from, to, class))
    }
}

released_names!(net);

#[cfg(test)]
mod tests;
