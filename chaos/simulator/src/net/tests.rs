#![allow(clippy::unwrap_used)]
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::SeqCst;

use holdfast_consensus::clock::ClusterClock;
use holdfast_consensus::clock_skew::ClockSampler;
use holdfast_consensus::wire::{ControlResponse, kind};
use holdfast_net::Refusal;
use holdfast_proto::frame;
use holdfast_proto::time::Timestamp;

use super::*;
use crate::runtime::Simulated;
use crate::world::clock::{SimulatedClock, true_wall_ms};

const ONE: Host = Host(1);
const TWO: Host = Host(2);

/// Echoes requests and counts them.
#[derive(Default)]
struct Echo {
    calls: AtomicU64,
}

impl Service for Echo {
    fn call(self: Arc<Self>, from: NodeId, request: Bytes) -> BoxFuture<'static, Result<Bytes, Refusal>> {
        assert_eq!(from, NodeId(1));
        self.calls.fetch_add(1, SeqCst);
        Box::pin(async move {
            if request.is_empty() {
                Err(Refusal("empty".to_owned()))
            } else {
                Ok(request)
            }
        })
    }

    fn channel(self: Arc<Self>, _from: NodeId, mut channel: Channel) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            while let Ok(Some(frame)) = channel.source.next().await {
                if channel.sink.send(frame).await.is_err() {
                    return;
                }
            }
            let _ = channel.sink.finish().await;
        })
    }
}

fn with_echo(conditions: LinkConditions) -> (Network, Arc<Echo>, SimulatedTransport) {
    let network = Network::new(conditions);
    let echo = Arc::new(Echo::default());
    network.serve(TWO, Class::Control, echo.clone());
    let transport = network.transport(ONE);
    (network, echo, transport)
}

async fn call(transport: &SimulatedTransport, text: &'static str) -> Result<Bytes, NetError> {
    transport
        .call(NodeId(2), Class::Control, Bytes::from_static(text.as_bytes()))
        .await
}

#[test]
fn call_takes_one_round_trip() {
    Simulated::seeded(1).simulate(async {
        let (network, _, transport) = with_echo(LinkConditions::FAIR);
        let before = runtime::true_now_ns();
        assert_eq!(call(&transport, "hello").await.unwrap(), "hello");
        assert!(runtime::true_now_ns() - before >= 200_000);
        assert!(matches!(call(&transport, "").await, Err(NetError::Refused { .. })));
        assert_eq!(network.traffic().delivered, 4);
    });
}

#[test]
fn partition_is_one_way_and_heals() {
    Simulated::seeded(1).simulate(async {
        let (network, echo, transport) = with_echo(LinkConditions::FAIR);
        network.cut(TWO, ONE);
        assert!(matches!(call(&transport, "x").await, Err(NetError::Lost { .. })));
        assert_eq!(echo.calls.load(SeqCst), 1, "only the response was lost");
        network.heal(TWO, ONE);
        network.cut(ONE, TWO);
        assert!(call(&transport, "x").await.is_err());
        assert_eq!(echo.calls.load(SeqCst), 1);
        network.heal_all();
        assert!(call(&transport, "x").await.is_ok());
    });
}

#[test]
fn clogged_link_delays_a_response_without_losing_it() {
    Simulated::seeded(1).simulate(async {
        let (network, echo, transport) = with_echo(LinkConditions::FAIR);
        let until_ns = runtime::true_now_ns() + 900_000_000;
        network.clog(TWO, ONE, until_ns);
        assert!(call(&transport, "x").await.is_ok());
        assert!(runtime::true_now_ns() >= until_ns);
        assert_eq!(echo.calls.load(SeqCst), 1);
        network.clog(ONE, TWO, u64::MAX);
        network.heal_all();
        assert!(call(&transport, "x").await.is_ok());
    });
}

#[test]
fn duplicated_request_executes_twice() {
    Simulated::seeded(1).simulate(async {
        let (_, echo, transport) = with_echo(LinkConditions {
            duplicate_permille: 1_000,
            ..LinkConditions::FAIR
        });
        assert!(call(&transport, "x").await.is_ok());
        runtime::sleep(Duration::from_secs(1)).await;
        assert_eq!(echo.calls.load(SeqCst), 2);
    });
}

#[test]
fn restarted_host_does_not_receive_earlier_requests() {
    Simulated::seeded(1).simulate(async {
        let (network, _, transport) = with_echo(LinkConditions {
            delay_min_us: 5_000,
            delay_max_us: 5_000,
            ..LinkConditions::FAIR
        });
        let pending = runtime::spawn_on(ONE, async move { call(&transport, "x").await });
        runtime::sleep(Duration::from_millis(1)).await;
        runtime::kill(TWO);
        network.forget(TWO);
        let second = Arc::new(Echo::default());
        network.serve(TWO, Class::Control, second.clone());
        assert!(pending.await.unwrap().is_err());
        assert_eq!(second.calls.load(SeqCst), 0);
    });
}

#[test]
fn channel_keeps_order_through_loss_and_delay() {
    Simulated::seeded(1).simulate(async {
        let (_, _, transport) = with_echo(LinkConditions {
            loss_permille: 100,
            tail_permille: 300,
            ..LinkConditions::FAIR
        });
        let mut channel = loop {
            if let Ok(channel) = transport.open(NodeId(2), Class::Control).await {
                break channel;
            }
        };
        for number in 0..100_u8 {
            channel.sink.send(Bytes::copy_from_slice(&[number])).await.unwrap();
        }
        channel.sink.finish().await.unwrap();
        for number in 0..100_u8 {
            assert_eq!(channel.source.next().await.unwrap().unwrap()[..], [number]);
        }
        assert_eq!(channel.source.next().await.unwrap(), None);
        assert_eq!(channel.source.next().await.unwrap(), None);
    });
}

#[test]
fn channel_survives_a_short_partition_but_not_a_long_one() {
    Simulated::seeded(1).simulate(async {
        let (network, _, transport) = with_echo(LinkConditions::FAIR);
        let mut channel = transport.open(NodeId(2), Class::Control).await.unwrap();
        network.cut(ONE, TWO);
        channel.sink.send(Bytes::from_static(b"a")).await.unwrap();
        runtime::sleep(Duration::from_millis(300)).await;
        network.heal(ONE, TWO);
        assert_eq!(channel.source.next().await.unwrap().unwrap(), "a");
        network.cut(ONE, TWO);
        channel.sink.send(Bytes::from_static(b"b")).await.unwrap();
        runtime::sleep(Duration::from_secs(5)).await;
        assert!(channel.sink.send(Bytes::from_static(b"c")).await.is_err());
        assert!(channel.source.next().await.is_err());
    });
}

#[test]
fn crashed_peer_is_detected_by_idle_timeout() {
    Simulated::seeded(1).simulate(async {
        let (network, _, transport) = with_echo(LinkConditions::FAIR);
        let mut channel = transport.open(NodeId(2), Class::Control).await.unwrap();
        runtime::sleep(Duration::from_millis(10)).await;
        network.forget(TWO);
        runtime::kill(TWO);
        let before = runtime::true_now_ns();
        assert!(channel.source.next().await.is_err());
        assert!(runtime::true_now_ns() - before >= 1_000_000_000);
    });
}

/// Serves wall clock requests like a voter.
struct WallClockService;

impl Service for WallClockService {
    fn call(self: Arc<Self>, _: NodeId, _: Bytes) -> BoxFuture<'static, Result<Bytes, Refusal>> {
        Box::pin(async {
            Ok(frame::encode(
                kind::CONTROL_RESPONSE,
                &ControlResponse::Wall(true_wall_ms()),
            ))
        })
    }
}

#[test]
fn new_leader_does_not_wait_for_the_clock_of_the_dead_one() {
    Simulated::seeded(1).simulate(async {
        let network = Network::new(LinkConditions::FAIR);
        network.serve(TWO, Class::Control, Arc::new(WallClockService));
        let clock = Arc::new(SimulatedClock::new(ONE));
        let clock = Arc::new(ClusterClock::new(clock, Arc::new(Timestamp::default), 0));
        let clocks = ClockSampler::<Simulated>::new(NodeId(1), Arc::new(network.transport(ONE)), clock);
        let before = runtime::true_now_ns();
        let median_ms = clocks.median(&[NodeId(1), NodeId(2), NodeId(3)]).await.unwrap();
        assert!(median_ms.abs_diff(true_wall_ms()) < 1_000);
        assert!(
            runtime::true_now_ns() - before < 100_000_000,
            "a slow query would block writes"
        );
        assert_eq!(
            clocks.median(&[NodeId(1), NodeId(3), NodeId(4)]).await,
            None,
            "one clock of three is not a quorum"
        );
    });
}
