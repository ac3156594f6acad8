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
const GIVE_UP_MS: (u64, u64) = (1_000, 3_000);

/// Range of the retransmission delay of a lost frame, which also blocks the frames behind it.
const RETRANSMIT_MS: (u64, u64) = (20, 300);

/// Latency, loss and duplication of all links.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Weather {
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

impl Weather {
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

struct Wires {
    weather: Weather,
    cuts: BTreeSet<(Host, Host)>,
    /// The true time, in ns, until which each link holds back packets.
    clogs: BTreeMap<(Host, Host), u64>,
    links: BTreeMap<(Host, Host), Stream>,
    services: BTreeMap<(Host, Class), Arc<dyn Service>>,
    lives: BTreeMap<Host, u64>,
    /// Injected bug: reachable replicas respond on behalf of partitioned ones.
    impostors: bool,
    serials: u64,
    traffic: Traffic,
}

/// The network between all simulated hosts. Clones share it.
#[derive(Clone)]
pub struct Network {
    wires: Arc<Mutex<Wires>>,
}

/// A packet in flight.
struct Flight {
    serial: u64,
    /// One delay per delivery: none if the packet is lost, two if it is duplicated.
    delays: Vec<Duration>,
}

impl Default for Network {
    fn default() -> Self {
        Self::new(Weather::FAIR)
    }
}

impl Network {
    /// A network without hosts.
    pub fn new(weather: Weather) -> Self {
        let wires = Wires {
            weather,
            cuts: BTreeSet::new(),
            clogs: BTreeMap::new(),
            links: BTreeMap::new(),
            services: BTreeMap::new(),
            lives: BTreeMap::new(),
            impostors: false,
            serials: 0,
            traffic: Traffic::default(),
        };
        Self {
            wires: Arc::new(Mutex::new(wires)),
        }
    }

    fn wires(&self) -> MutexGuard<'_, Wires> {
        self.wires.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Registers a host's service for a traffic class.
    pub fn serve(&self, host: Host, class: Class, service: Arc<dyn Service>) {
        self.wires().services.insert((host, class), service);
    }

    /// Drops a host's services and invalidates its connections after its process has exited.
    pub fn forget(&self, host: Host) {
        let dropped = {
            let mut wires = self.wires();
            *wires.lives.entry(host).or_default() += 1;
            let (gone, kept) = std::mem::take(&mut wires.services)
                .into_iter()
                .partition(|((of, _), _)| *of == host);
            wires.services = kept;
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
    pub fn set_weather(&self, weather: Weather) {
        self.wires().weather = weather;
    }

    /// Injects a bug: Raft channels to a partitioned replica go to a reachable one, which then counts twice towards a
    /// quorum.
    pub fn let_others_answer(&self) {
        self.wires().impostors = true;
    }

    /// Returns the host that serves a channel to `to`. It differs only under [`Self::let_others_answer`].
    fn answering(&self, from: Host, to: Host, class: Class) -> Host {
        let wires = self.wires();
        if !wires.impostors || class != Class::Raft || !wires.cuts.contains(&(from, to)) {
            return to;
        }
        let mut others = wires
            .services
            .keys()
            .filter(|(_, of)| *of == class)
            .map(|(host, _)| *host);
        let heard = others.find(|other| *other != from && !wires.cuts.contains(&(from, *other)));
        heard.unwrap_or(to)
    }

    /// Drops all packets from `from` to `to`. The reverse direction is unaffected.
    pub fn cut(&self, from: Host, to: Host) {
        self.wires().cuts.insert((from, to));
    }

    /// Undoes [`Self::cut`].
    pub fn mend(&self, from: Host, to: Host) {
        self.wires().cuts.remove(&(from, to));
    }

    /// Holds back packets from `from` to `to` until the true time `until_ns`.
    pub fn clog(&self, from: Host, to: Host, until_ns: u64) {
        let mut wires = self.wires();
        let until = wires.clogs.entry((from, to)).or_default();
        *until = until_ns.max(*until);
    }

    /// Undoes every [`Self::cut`] and [`Self::clog`]. Packets already held back keep their delay.
    pub fn mend_all(&self) {
        let mut wires = self.wires();
        wires.cuts.clear();
        wires.clogs.clear();
    }

    /// Returns the packet counters.
    pub fn traffic(&self) -> Traffic {
        self.wires().traffic
    }

    fn is_cut(&self, from: Host, to: Host) -> bool {
        self.wires().cuts.contains(&(from, to))
    }

    fn life(&self, host: Host) -> u64 {
        self.wires().lives.get(&host).copied().unwrap_or(0)
    }

    fn service(&self, host: Host, class: Class) -> Option<Arc<dyn Service>> {
        self.wires().services.get(&(host, class)).cloned()
    }

    fn draw<T>(&self, from: Host, to: Host, draw: impl FnOnce(&mut Stream) -> T) -> T {
        let mut wires = self.wires();
        let link = wires.links.entry((from, to));
        draw(link.or_insert_with(|| runtime::stream("link", &[from.0, to.0])))
    }

    fn give_up_after(&self, from: Host, to: Host) -> Duration {
        let (least, most) = GIVE_UP_MS;
        Duration::from_millis(self.draw(from, to, |link| link.between(least, most)))
    }

    /// Sends a packet. Its random values are sampled even if it is dropped, so that a partition does not shift the
    /// link's stream.
    fn launch(&self, from: Host, to: Host, bytes: &[u8]) -> Flight {
        let weather = self.wires().weather;
        let (delay_us, lost, twice, again_us) = self.draw(from, to, |link| {
            let base = link.between(weather.delay_min_us, weather.delay_max_us);
            let tail = if link.chance(weather.tail_permille) {
                link.below(weather.tail_us + 1)
            } else {
                0
            };
            let (lost, twice) = (
                link.chance(weather.loss_permille),
                link.chance(weather.duplicate_permille),
            );
            (
                base + tail,
                lost,
                twice,
                link.between(weather.delay_min_us, weather.delay_max_us * 100),
            )
        });
        let now_ns = runtime::true_now_ns();
        let (serial, cut, waits) = {
            let mut wires = self.wires();
            wires.serials += 1;
            let cut = wires.cuts.contains(&(from, to));
            wires.traffic.sent += 1;
            wires.traffic.cut += u64::from(cut);
            wires.traffic.lost += u64::from(lost && !cut);
            wires.traffic.duplicated += u64::from(twice && !lost && !cut);
            let clogged = wires
                .clogs
                .get(&(from, to))
                .map_or(0, |until| until.saturating_sub(now_ns));
            (wires.serials, cut, Duration::from_nanos(clogged))
        };
        runtime::note(from, Kind::Send, [to.0, serial, digest(bytes)]);
        let mut delays = Vec::new();
        if lost || cut {
            runtime::note(from, Kind::Drop, [to.0, serial, u64::from(cut)]);
        } else {
            delays.push(waits + Duration::from_micros(delay_us));
            if twice {
                delays.push(waits + Duration::from_micros(delay_us + again_us));
            }
        }
        Flight { serial, delays }
    }

    /// Records a packet's arrival. Returns false if the link was cut while it was in flight.
    fn lands(&self, from: Host, to: Host, serial: u64, bytes: &[u8]) -> bool {
        if self.is_cut(from, to) {
            self.wires().traffic.cut += 1;
            runtime::note(from, Kind::Drop, [to.0, serial, 1]);
            return false;
        }
        self.wires().traffic.delivered += 1;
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
    life: u64,
}

impl Call {
    /// Delivers the request and returns the response, or `None` if either is lost.
    async fn travel(self, delay: Duration, serial: u64) -> Option<Result<Bytes, NetError>> {
        let (from, to) = (self.from, self.to);
        runtime::sleep(delay).await;
        if !self.network.lands(from, to, serial, &self.request) {
            return None;
        }
        let node = NodeId(to.0);
        let service = self
            .network
            .service(to, self.class)
            .filter(|_| self.network.life(to) == self.life);
        let answer = match service {
            None => Err(NetError::Unreachable {
                node,
                why: "nobody listens".to_owned(),
            }),
            Some(service) => {
                let answer = runtime::spawn_on(to, service.call(NodeId(from.0), self.request)).await;
                // A host that crashes while handling a request sends no response.
                answer.ok()?.map_err(|refusal| NetError::Refused {
                    node,
                    why: refusal.to_string(),
                })
            }
        };
        let bytes = answer.as_ref().map_or(Bytes::new(), Bytes::clone);
        let flight = self.network.launch(to, from, &bytes);
        runtime::sleep(*flight.delays.first()?).await;
        self.network.lands(to, from, flight.serial, &bytes).then_some(answer)
    }
}

impl Transport for SimulatedTransport {
    fn call(&self, to: NodeId, class: Class, request: Bytes) -> BoxFuture<'static, Result<Bytes, NetError>> {
        let Self { network, from } = self.clone();
        Box::pin(async move {
            let to = Host(to.0);
            let flight = network.launch(from, to, &request);
            let give_up = network.give_up_after(from, to);
            let (sender, receiver) = oneshot::channel();
            let mut sender = Some(sender);
            for delay in flight.delays {
                let life = network.life(to);
                let call = Call {
                    network: network.clone(),
                    from,
                    to,
                    class,
                    request: request.clone(),
                    life,
                };
                let (sender, serial) = (sender.take(), flight.serial);
                // Spawn outside the sending host, so that an in-flight request outlives a crash of its sender.
                runtime::spawn_on(Host::WORLD, async move {
                    let answer = call.travel(delay, serial).await;
                    match (sender, answer) {
                        (Some(sender), Some(answer)) => drop(sender.send(answer)),
                        // Wait for the idle timeout: to the caller, a lost request and a lost response look the same.
                        (Some(sender), None) => {
                            runtime::sleep(give_up).await;
                            drop(sender);
                        }
                        (None, _) => {}
                    }
                });
            }
            if let Some(lost) = sender {
                runtime::sleep(give_up).await;
                drop(lost);
            }
            let silence = || NetError::Lost {
                node: NodeId(to.0),
                why: "no answer before the idle timeout".to_owned(),
            };
            receiver.await.unwrap_or_else(|_| Err(silence()))
        })
    }

    fn open(&self, to: NodeId, class: Class) -> BoxFuture<'static, Result<Channel, NetError>> {
        let Self { network, from } = self.clone();
        let to = network.answering(from, Host(to.0), class);
        Box::pin(channel::open(network, from, to, class))
    }
}

#[cfg(test)]
mod tests;
