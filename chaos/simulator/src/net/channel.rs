//! Ordered channels over the simulated network.
//!
//! Each direction is a pipe: the sink stamps each frame with an arrival time, and a pump task delivers it at that time.
//! A pipe delivers an in-order prefix of the frames sent, and yields `None` only after `finish`.

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use holdfast_net::{Channel, Class, FrameSink, FrameSource, NetError};
use holdfast_proto::id::NodeId;
use openraft_rt::{AsyncRuntime, Select2, Watch, WatchReceiver, WatchSender};
use tokio::sync::mpsc;

use super::{Network, RETRANSMIT_MS};
use crate::runtime::{self, Host, OrderedWatch, Simulated, watch};

/// Flow-control window: frames in flight per direction before the sender blocks.
const WINDOW_FRAMES: usize = 256;

/// How often a stalled pipe tries again.
const STALL_POLL: Duration = Duration::from_millis(20);

/// Arrival time (true time, ns), serial number and frame. `None` marks the end of the stream.
type InFlight = (u64, u64, Option<Bytes>);

fn lost(node: Host, why: &str) -> NetError {
    NetError::Lost {
        node: NodeId(node.0),
        why: why.to_owned(),
    }
}

struct Sink {
    network: Network,
    from: Host,
    to: Host,
    pipe: mpsc::Sender<InFlight>,
    last_arrival_ns: u64,
}

impl Sink {
    async fn put(&mut self, frame: Option<Bytes>) -> Result<(), NetError> {
        let bytes = frame.clone().unwrap_or_default();
        let packet = self.network.transmit(self.from, self.to, &bytes);
        let (min, max) = RETRANSMIT_MS;
        let delay = packet.delays.first().copied().unwrap_or_else(|| {
            // Lost packets are retransmitted. The pump handles partitions.
            Duration::from_millis(self.network.draw(self.from, self.to, |link| link.between(min, max)))
        });
        let arrival_ns = runtime::true_now_ns() + u64::try_from(delay.as_nanos()).unwrap_or(u64::MAX);
        self.last_arrival_ns = self.last_arrival_ns.max(arrival_ns);
        let sent = self.pipe.send((self.last_arrival_ns, packet.serial, frame)).await;
        sent.map_err(|_| lost(self.to, "the channel ended"))
    }
}

impl FrameSink for Sink {
    fn send(&mut self, frame: Bytes) -> BoxFuture<'_, Result<(), NetError>> {
        Box::pin(self.put(Some(frame)))
    }

    fn finish(&mut self) -> BoxFuture<'_, Result<(), NetError>> {
        Box::pin(self.put(None))
    }
}

struct Source {
    from: Host,
    pipe: mpsc::Receiver<Result<Option<Bytes>, NetError>>,
    ended: Option<Result<Option<Bytes>, NetError>>,
}

impl FrameSource for Source {
    fn next(&mut self) -> BoxFuture<'_, Result<Option<Bytes>, NetError>> {
        Box::pin(async move {
            if let Some(ended) = &self.ended {
                return ended.clone();
            }
            let next = self
                .pipe
                .recv()
                .await
                .unwrap_or_else(|| Err(lost(self.from, "the channel ended")));
            if !matches!(next, Ok(Some(_))) {
                self.ended = Some(next.clone());
            }
            next
        })
    }
}

/// Delivers one direction's frames until the stream ends, the connection breaks or the receiver is dropped.
struct Pump {
    network: Network,
    from: Host,
    to: Host,
    /// Those of the sender and the receiver when the channel was opened.
    restart_counts: (u64, u64),
    input: mpsc::Receiver<InFlight>,
    output: mpsc::Sender<Result<Option<Bytes>, NetError>>,
    /// Shared by both directions, so that a timeout in one closes the other.
    broken: (watch::Sender<bool>, watch::Receiver<bool>),
}

enum PumpEvent {
    Frame(InFlight),
    Dropped,
    Broken,
}

impl Pump {
    async fn run(mut self) {
        let end = loop {
            let (arrival_ns, serial, frame) = match self.next().await {
                PumpEvent::Frame(frame) => frame,
                PumpEvent::Dropped => break self.dropped().await,
                PumpEvent::Broken => break lost(self.from, "idle timeout"),
            };
            let wait_ns = arrival_ns.saturating_sub(runtime::true_now_ns());
            runtime::sleep(Duration::from_nanos(wait_ns)).await;
            if !self.wait_for_the_link().await {
                // The other direction may already have ended.
                let _ = self.broken.0.send(true);
                break lost(self.from, "idle timeout");
            }
            let bytes = frame.clone().unwrap_or_default();
            if self.is_receiver_alive() {
                let delivered = self.network.try_deliver(self.from, self.to, serial, &bytes);
                assert!(delivered, "the link was up at this same instant");
            }
            let finished = frame.is_none();
            if self.output.send(Ok(frame)).await.is_err() {
                return self.end_at_dead_receiver().await;
            }
            if finished {
                return;
            }
        };
        drop(self.output.send(Err(end)).await);
    }

    async fn next(&mut self) -> PumpEvent {
        let broken = self.broken.1.wait_until(|broken| *broken);
        match Simulated::select2(broken, self.input.recv()).await {
            Select2::First(_) => PumpEvent::Broken,
            Select2::Second(Some(frame)) => PumpEvent::Frame(frame),
            Select2::Second(None) => PumpEvent::Dropped,
        }
    }

    /// Handles a sink dropped without `finish`. A live process resets the channel; after a crash, the peer times out.
    async fn dropped(&self) -> NetError {
        if self.network.restart_count(self.from) != self.restart_counts.0 {
            runtime::sleep(self.network.idle_timeout(self.from, self.to)).await;
        }
        lost(self.from, "reset by the other side")
    }

    fn is_receiver_alive(&self) -> bool {
        self.network.restart_count(self.to) == self.restart_counts.1
    }

    /// Waits for a partition to heal. Returns false on idle timeout.
    async fn wait_for_the_link(&self) -> bool {
        if !self.network.is_cut(self.from, self.to) {
            return true;
        }
        let idle_timeout = self.network.idle_timeout(self.from, self.to);
        let began_ns = runtime::true_now_ns();
        while self.network.is_cut(self.from, self.to) {
            runtime::sleep(STALL_POLL).await;
            if u128::from(runtime::true_now_ns() - began_ns) > idle_timeout.as_nanos() {
                return false;
            }
        }
        true
    }

    /// Handles a dropped receiver. The sender sees a reset immediately, but a crash only after the idle timeout.
    async fn end_at_dead_receiver(&mut self) {
        if self.is_receiver_alive() {
            return;
        }
        let idle_timeout = self.network.idle_timeout(self.from, self.to);
        let discard = async { while self.input.recv().await.is_some() {} };
        // Discard frames until the connection times out.
        let _ = runtime::timeout(idle_timeout, discard).await;
    }
}

fn pipe(network: &Network, from: Host, to: Host, broken: watch::Sender<bool>) -> (Sink, Source) {
    let (send, input) = mpsc::channel(WINDOW_FRAMES);
    let (output, receive) = mpsc::channel(WINDOW_FRAMES);
    let restart_counts = (network.restart_count(from), network.restart_count(to));
    let broken_receiver = broken.subscribe();
    let pump = Pump {
        network: network.clone(),
        from,
        to,
        restart_counts,
        input,
        output,
        broken: (broken, broken_receiver),
    };
    runtime::spawn_on(Host::WORLD, pump.run());
    let sink = Sink {
        network: network.clone(),
        from,
        to,
        pipe: send,
        last_arrival_ns: 0,
    };
    (
        sink,
        Source {
            from,
            pipe: receive,
            ended: None,
        },
    )
}

/// Opens a channel after a one-round-trip handshake.
pub(super) async fn open(network: Network, from: Host, to: Host, class: Class) -> Result<Channel, NetError> {
    let node = NodeId(to.0);
    for (sender, receiver) in [(from, to), (to, from)] {
        let packet = network.transmit(sender, receiver, class.alpn());
        let delay = packet.delays.first().copied();
        runtime::sleep(delay.unwrap_or_else(|| network.idle_timeout(from, to))).await;
        if delay.is_none() || !network.try_deliver(sender, receiver, packet.serial, class.alpn()) {
            return Err(NetError::Unreachable {
                node,
                why: "the handshake timed out".to_owned(),
            });
        }
    }
    let service = network.service(to, class);
    let service = service.ok_or(NetError::Unreachable {
        node,
        why: "nobody listens".to_owned(),
    })?;
    let (broken, _) = OrderedWatch::channel(false);
    let (local_sink, remote_source) = pipe(&network, from, to, broken.clone());
    let (remote_sink, local_source) = pipe(&network, to, from, broken);
    let remote = Channel {
        sink: Box::new(remote_sink),
        source: Box::new(remote_source),
    };
    runtime::spawn_on(to, service.channel(NodeId(from.0), remote));
    Ok(Channel {
        sink: Box::new(local_sink),
        source: Box::new(local_source),
    })
}
