//! Slows transfers down when they delay Raft.
//!
//! While data flows, the node pings the voters over Raft's socket. Latency above a voter's baseline indicates queueing,
//! and halves the transfer rate. QUIC's own RTT estimate is smoothed over seconds of heartbeats, too slow to prevent an
//! election.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use futures_util::future::{BoxFuture, join_all};
use holdfast_base::env::Clock;
use holdfast_net::rate_limit::RateLimiter;
use holdfast_net::{Class, Refusal, Service, Transport};
use holdfast_proto::frame;
use holdfast_proto::id::NodeId;
use tokio::sync::Notify;

use crate::lock;
use crate::runtime::Runtime;

/// The frame kind of a ping to [`Echo`].
pub const PING: u16 = frame::kind::NODE + 0x64;
/// Faster than any link.
const UNLIMITED: u64 = 1 << 40;
const PING_EVERY_MS: u64 = 100;
const PING_TIMEOUT_MS: u64 = 500;
/// Queueing that does no harm: well below an election timeout, and above a busy host's scheduling noise.
const TOLERATED_MS: u64 = 75;
/// Caps a voter's baseline, in case the queue was full before the first ping.
const BASELINE_MS_MAX: u64 = 150;
/// After this long without data, pings stop and the limit is lifted.
const IDLE_MS: u64 = 5_000;

/// Responds to pings.
pub struct Echo;

impl Service for Echo {
    fn call(self: Arc<Self>, _: NodeId, _: Bytes) -> BoxFuture<'static, Result<Bytes, Refusal>> {
        Box::pin(std::future::ready(Ok(Bytes::new())))
    }
}

pub(crate) struct Pacer {
    runtime: Runtime,
    clock: Arc<dyn Clock>,
    /// The rate limiter, and the boot-clock time at which the last admitted data may be sent.
    limiter: Mutex<(RateLimiter, u64)>,
    flowing: Notify,
}

impl Pacer {
    pub(crate) fn new(runtime: Runtime, clock: Arc<dyn Clock>) -> Self {
        Self {
            runtime,
            clock,
            limiter: Mutex::new((RateLimiter::new(UNLIMITED), 0)),
            flowing: Notify::new(),
        }
    }

    /// Waits until this many bytes may be sent or requested.
    pub(crate) async fn admit(&self, bytes: u64) {
        let wait_ms = {
            let ((limiter, until_ms), now_ms) = (&mut *lock(&self.limiter), self.clock.boot_ms());
            let wait_ms = limiter.take(now_ms, bytes);
            *until_ms = now_ms + wait_ms;
            wait_ms
        };
        self.flowing.notify_one();
        if wait_ms > 0 {
            self.runtime.sleep(wait_ms).await;
        }
    }

    async fn ping(&self, transport: &dyn Transport, voter: NodeId) -> Option<(NodeId, u64)> {
        let sent_ms = self.clock.boot_ms();
        let call = transport.call(voter, Class::Control, frame::encode(PING, &()));
        let responded_or_late = self
            .runtime
            .timeout(PING_TIMEOUT_MS, call)
            .await
            .is_none_or(|reply| reply.is_ok());
        responded_or_late.then(|| (voter, self.clock.boot_ms() - sent_ms))
    }

    /// Pings the voters while data flows, and adjusts the rate limit. Never returns.
    pub(crate) async fn watch(&self, transport: &dyn Transport, voters: impl Fn() -> Vec<NodeId>) {
        let mut baselines = BTreeMap::new();
        loop {
            self.flowing.notified().await;
            let mut last_ms = 0;
            while self.clock.boot_ms() < lock(&self.limiter).1 + IDLE_MS {
                let pings = join_all(voters().into_iter().map(|voter| self.ping(transport, voter))).await;
                let delays = pings.into_iter().flatten().map(|(voter, ms)| {
                    let baseline = baselines.entry(voter).or_insert(BASELINE_MS_MAX);
                    *baseline = ms.min(*baseline);
                    ms - *baseline
                });
                let delay_ms = delays.max().unwrap_or(0);
                // Require two slow pings in a row, because one may just be a lost packet.
                let excess_ms = delay_ms
                    .min(std::mem::replace(&mut last_ms, delay_ms))
                    .saturating_sub(TOLERATED_MS);
                lock(&self.limiter)
                    .0
                    .observe_round_trip(self.clock.boot_ms(), excess_ms * 1_000);
                self.runtime.sleep(PING_EVERY_MS).await;
            }
            lock(&self.limiter).0 = RateLimiter::new(UNLIMITED);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicBool;
    use std::sync::atomic::Ordering::SeqCst;

    use holdfast_base::env::OsClock;
    use holdfast_net::{Channel, NetError};
    use openraft_rt_tokio::TokioRuntime;

    use super::*;

    /// A voter whose pings get no response while the link is congested.
    struct Voter(AtomicBool);

    impl Transport for Voter {
        fn call(&self, _: NodeId, class: Class, _: Bytes) -> BoxFuture<'static, Result<Bytes, NetError>> {
            assert_eq!(class.lane(), Class::Raft.lane());
            match self.0.load(SeqCst) {
                true => Box::pin(std::future::pending()),
                false => Box::pin(std::future::ready(Ok(Bytes::new()))),
            }
        }

        fn open(&self, node: NodeId, _: Class) -> BoxFuture<'static, Result<Channel, NetError>> {
            Box::pin(std::future::ready(Err(NetError::NoAddress { node })))
        }
    }

    #[tokio::test]
    async fn transfers_slow_down_while_raft_is_delayed_and_then_recover() {
        let runtime = Runtime::new::<TokioRuntime>(Arc::new(|task| drop(tokio::spawn(task))));
        let (pacer, voter) = (Pacer::new(runtime.clone(), Arc::new(OsClock)), Voter(true.into()));
        let rate = || lock(&pacer.limiter).0.bytes_per_s();
        // Offers at most 100 MiB/s.
        let send_until = async |done: &dyn Fn() -> bool| {
            while !done() {
                pacer.admit(1 << 20).await;
                runtime.sleep(10).await;
            }
        };
        let transfer = async {
            send_until(&|| rate() < UNLIMITED).await;
            let slowed = rate();
            voter.0.store(false, SeqCst);
            send_until(&|| rate() > slowed).await;
            slowed
        };
        tokio::select! {
            () = pacer.watch(&voter, || vec![NodeId(1)]) => unreachable!(),
            slowed = runtime.timeout(60_000, transfer) => assert!(slowed.unwrap() < 60 << 20),
        }
    }
}
