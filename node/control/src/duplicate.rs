//! Stops a daemon that was started on a copy of a running node's data directory.
//!
//! A restarted node is in quarantine: it exchanges only probes, so it can neither vote, acknowledge nor register. It looks for
//! another process with its identity at its last registered address, and at the addresses that one other member knows for it. The
//! quarantine has no timeout, because a node that reaches no member loses nothing by it.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{ready, try_join};
use futures_util::{FutureExt, StreamExt, stream};
use holdfast_net::Lane;
use holdfast_net::address_book::{AddressBook, Admission, PeerAddress};
use holdfast_net::quic::Quic;
use holdfast_proto::id::NodeId;
use holdfast_storage::source::ReadState;

use crate::context::{Fatal, Shared};

/// How long the start waits for other members, which may all be down.
const MEMBER_WAIT: Duration = Duration::from_secs(1);
/// Time between two rounds of probes.
const ROUND: Duration = Duration::from_millis(500);
/// Members probed in one round: all voters, or the next page of a large fleet.
const PER_ROUND: usize = 8;
/// Probes in flight: rounds overlap, because a member that is down takes four of them to time out.
const IN_FLIGHT_MAX: usize = 4 * PER_ROUND;

/// Lifts the quarantine unless this node is already running. A slow check continues in the background and stops the node if it fails.
///
/// # Errors
/// Another process runs as this node.
pub async fn check(
    shared: &Shared,
    quic: Arc<Quic>,
    book: Arc<AddressBook>,
    admission: Arc<Admission>,
) -> Result<(), Fatal> {
    let (me, state, stopper) = (shared.me, shared.state.clone(), shared.stopper.clone());
    let registered = book.addresses(me, Lane::Main);
    let (prober, mut addresses) = (quic.clone(), registered.clone());
    let checking = tokio::spawn(async move {
        // Probe the registered address again: it may have been unreachable for as long as the members were.
        addresses.extend(addresses_from_members(me, &state, &prober, &book, &admission).await);
        let result = prober.rule_out_duplicate(&addresses).await;
        match result {
            Ok(()) => admission.set_quarantined(false),
            Err(at) => stopper.stop(message(at)),
        }
        result
    });
    let with_members = async {
        let finished = tokio::time::timeout(MEMBER_WAIT, checking).await;
        finished.ok().and_then(Result::ok).unwrap_or(Ok(()))
    };
    // The start waits for this probe, because the executor of a copy on the same machine would remove the original's workloads.
    let checked = try_join(quic.rule_out_duplicate(&registered), with_members).await;
    checked.map(drop).map_err(|at| Fatal(message(at)))
}

fn message(at: SocketAddr) -> String {
    format!(
        "another daemon runs as this node at {at}, so one of the two data directories is a copy; keep the original, move \
         the copy away and join its machine as a new node"
    )
}

/// Waits for the first member to respond, and returns the addresses that it knows for this node.
async fn addresses_from_members(
    me: NodeId,
    state: &ReadState,
    quic: &Quic,
    book: &AddressBook,
    admission: &Admission,
) -> Vec<PeerAddress> {
    let members = || {
        let (voters, mut members) = (state().cluster.voters.clone(), book.nodes());
        members.retain(|node| *node != me && !admission.is_removed(*node));
        members.sort_by_key(|node| !voters.contains(node));
        members
    };
    if members().is_empty() {
        return Vec::new();
    }
    let rounds = stream::iter(0_usize..).then(|round| async move {
        if round > 0 {
            tokio::time::sleep(ROUND).await;
        }
        let members = members();
        let pages = members.len().div_ceil(PER_ROUND).max(1);
        stream::iter(members.into_iter().skip(round % pages * PER_ROUND).take(PER_ROUND))
    });
    let probes = rounds.flatten().map(|member| quic.known_at(member).boxed()).boxed();
    let mut responses = probes.buffer_unordered(IN_FLIGHT_MAX).filter_map(ready).boxed();
    responses.next().await.unwrap_or_default()
}
