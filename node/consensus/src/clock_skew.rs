//! Measures clock skew between voters.
//!
//! A leader samples their wall clocks when it takes over, and periodically to detect a wrong clock. A median is valid
//! only if a quorum has responded.

use std::marker::PhantomData;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use holdfast_net::{Class, Transport};
use holdfast_proto::frame;
use holdfast_proto::id::NodeId;
use holdfast_storage::types::Types;
use openraft::{AsyncRuntime, RaftMetrics};

use crate::clock::ClusterClock;
use crate::stamp::median;
use crate::wire::{ControlRequest, ControlResponse, kind};

/// With a longer round trip, skew cannot be distinguished from network latency.
const REQUEST_TIMEOUT: Duration = Duration::from_millis(500);

/// Minimum wait for the remaining voters once a quorum has responded.
const GRACE_MS: u64 = 20;

/// Samples the voters' wall clocks over [`Class::Control`].
pub struct ClockSampler<RT> {
    me: NodeId,
    transport: Arc<dyn Transport>,
    clock: Arc<ClusterClock>,
    runtime: PhantomData<fn() -> RT>,
}

impl<RT: AsyncRuntime> ClockSampler<RT> {
    /// Creates a sampler for replica `me`.
    pub fn new(me: NodeId, transport: Arc<dyn Transport>, clock: Arc<ClusterClock>) -> Self {
        Self {
            me,
            transport,
            clock,
            runtime: PhantomData,
        }
    }

    /// Returns each responding voter's offset from the local wall clock in milliseconds, corrected by half the round
    /// trip.
    pub async fn offsets(&self, metrics: &RaftMetrics<Types<RT>>) -> Vec<(NodeId, i64)> {
        let voters: Vec<NodeId> = metrics.membership_config.voter_ids().map(NodeId).collect();
        let responses = join_all(voters.iter().map(|voter| self.offset(*voter))).await;
        voters
            .into_iter()
            .zip(responses)
            .filter_map(|(voter, offset)| Some((voter, offset?)))
            .collect()
    }

    /// Returns the median of the voters' wall clocks, or `None` without a quorum. Stragglers get only a short grace
    /// period: the previous leader may be dead, and a new leader's writes block on this call.
    pub async fn median(&self, voters: &[NodeId]) -> Option<u64> {
        let (began_ms, mut offsets) = (self.clock.boot_ms(), Vec::new());
        let sample = |voter: NodeId| async move { Some((voter, self.offset(voter).await?)) };
        let mut pending: FuturesUnordered<_> = voters.iter().copied().map(sample).collect();
        while offsets.len() <= voters.len() / 2 {
            offsets.extend(pending.next().await?);
        }
        // A live voter should respond about as fast as the quorum did.
        let grace_ms = self.clock.boot_ms().saturating_sub(began_ms).max(GRACE_MS);
        let rest = async {
            while let Some(response) = pending.next().await {
                offsets.extend(response);
            }
        };
        let _ = RT::timeout(Duration::from_millis(grace_ms), rest).await;
        self.median_of(&offsets)
    }

    /// Returns the local wall clock adjusted by the median of `offsets`.
    pub fn median_of(&self, offsets: &[(NodeId, i64)]) -> Option<u64> {
        let local_ms = self.clock.wall_ms();
        median(
            offsets
                .iter()
                .map(|(_, offset)| local_ms.saturating_add_signed(*offset))
                .collect(),
        )
    }

    async fn offset(&self, voter: NodeId) -> Option<i64> {
        if voter == self.me {
            return Some(0);
        }
        let sent = (self.clock.boot_ms(), self.clock.wall_ms());
        // `Wall` requests the voter's wall clock time, in milliseconds since the Unix epoch.
        let request = frame::encode(kind::CONTROL_REQUEST, &ControlRequest::Wall);
        let response = RT::timeout(REQUEST_TIMEOUT, self.transport.call(voter, Class::Control, request))
            .await
            .ok()?
            .ok()?;
        let Ok(ControlResponse::Wall(remote_ms)) = frame::decode(kind::CONTROL_RESPONSE, &response) else {
            return None;
        };
        let one_way_ms = self.clock.boot_ms().saturating_sub(sent.0) / 2;
        i64::try_from(i128::from(remote_ms) - i128::from(sent.1) - i128::from(one_way_ms)).ok()
    }
}

released_names!(clock_skew);
