//! Launch failures: the lease backs off from the node, and other leases prefer other nodes.
//!
//! The request itself may be the cause, and a node cannot always detect that. So a failure neither cordons the node nor
//! ends the lease.

use holdfast_proto::fields::Entity;
use holdfast_proto::host::HostFeature;
use holdfast_proto::id::{Attempt, LeaseId, NodeId, ReservationId};
use holdfast_proto::limits::NODE_LAUNCH_FAILURES_MAX;
use holdfast_proto::placement::Exit;
use holdfast_proto::time::{Span, Timestamp};
use holdfast_proto::version::ACCOUNTING;

use super::job::Unfit;
use super::state::{Lease, Run, State};

/// The backoff after a lease's first failed launch. It doubles with each further one.
const BACKOFF_MS: u64 = 1_000;
/// Bounds how long a lease avoids a node that has been repaired.
const BACKOFF_MS_MAX: u64 = 300_000;

impl Lease {
    /// Returns the nodes that failed its latest launch, with their reasons.
    #[doc(hidden)]
    pub fn launch_failures(&self) -> impl Iterator<Item = (NodeId, &str)> {
        let members = self.placement.iter().flat_map(|placement| &placement.members);
        members.filter_map(|member| match &member.run {
            Run::Exited(Exit::LaunchFailed(reason)) => Some((member.allocation.node, reason.as_str())),
            _ => None,
        })
    }
}

impl State {
    /// Returns the end of the backoff during which a queued lease avoids the nodes that failed to launch it.
    #[doc(hidden)]
    #[must_use]
    pub fn launch_backoff(&self, lease: &Lease) -> Option<Timestamp> {
        let doublings = lease.failed_attempts.saturating_sub(1).min(u16::BITS);
        let applies = self.cluster.level >= ACCOUNTING && lease.launch_failures().next().is_some();
        // Back off for as long as a slow launch held the GPUs, so that other leases get a turn. The first failure is
        // exempt: an outage may have delayed it.
        let first = lease
            .placement
            .as_ref()
            .filter(|placed| placed.attempt == Attempt(1) && lease.failed_attempts != 1);
        let held = first.map_or(Span(0), |placed| lease.since.since(placed.granted));
        let backoff = Span((BACKOFF_MS << doublings).max(held.0).min(BACKOFF_MS_MAX));
        applies.then(|| lease.since.plus(backoff))
    }

    /// Returns the nodes whose daemons died while handling a lease, if there are several. No other node gets it.
    #[doc(hidden)]
    #[must_use]
    pub fn quarantine(&self, lease: LeaseId) -> Option<Vec<NodeId>> {
        let died = |node: &NodeId| {
            self.host_of(*node)
                .is_some_and(|host| host.died_handling.contains(&lease))
        };
        Some(Vec::from_iter(
            self.present_nodes().map(|node| node.spec.node).filter(died),
        ))
        .filter(|nodes| nodes.len() > 1)
    }

    /// Whether a node has failed several launches in a row.
    #[doc(hidden)]
    #[must_use]
    pub fn fails_launches(&self, node: NodeId) -> bool {
        self.nodes
            .get(&node)
            .is_some_and(|node| node.launch_failures >= NODE_LAUNCH_FAILURES_MAX)
    }

    /// Whether a node has reported that its disk is too full to start workloads.
    #[doc(hidden)]
    #[must_use]
    pub fn is_disk_full(&self, node: NodeId) -> bool {
        self.host_of(node).is_some_and(|host| host.disk_full)
    }

    /// Returns the nodes that cannot start a waiting lease of a reservation, and whether that is an outage.
    #[doc(hidden)]
    #[must_use]
    pub fn unable_to_start(&self, reservation: ReservationId) -> Vec<(NodeId, bool)> {
        let mut unable = Vec::new();
        let waits = |lease: &Lease| {
            self.cluster.level >= ACCOUNTING && lease.queue_key().is_some() && self.gate(lease).is_none()
        };
        for lease in self.claimants(reservation).filter(|lease| waits(lease)) {
            if self.launch_backoff(lease).is_some() {
                unable.extend(lease.failed_on.iter().map(|node| (*node, true)));
            }
            // A blocked path is an outage only for a lease that cannot stay on one node.
            let (nodes, devices) = (self.lease_fields(lease.id()).nodes, lease.requested.request.devices_min);
            for (from, path) in self
                .blocked_paths()
                .filter(|(_, path)| self.is_stopped_by(lease, path.blockage))
            {
                let ends = [from, path.node];
                let is_reserved = |node: &NodeId| {
                    let made = self.reservations.get(&reservation).map(|found| &found.made);
                    made.is_some_and(|made| made.allocations.iter().any(|part| part.node == *node))
                };
                if ends.iter().all(is_reserved)
                    && (nodes > Some(1) || ends.iter().all(|node| self.device_count(*node) < devices))
                {
                    unable.extend(ends.map(|node| (node, true)));
                }
            }
            for (node, why) in self.unfit_nodes(self.needs_of(lease)) {
                let feature = match why {
                    Unfit::Sandbox(_) => HostFeature::Sandboxes,
                    Unfit::Images(_) => HostFeature::Images,
                    Unfit::Network(_) => HostFeature::Networks,
                    Unfit::Rdma(_) => HostFeature::Rdma,
                    // A node reports only the mounts that it has had.
                    Unfit::Volume(path) => {
                        let reported = self.host_of(node).and_then(|host| host.mounts.get(&path));
                        unable.extend(reported.and_then(Option::as_ref).map(|_| (node, true)));
                        continue;
                    }
                    _ => continue,
                };
                // Only a feature lost since the reservation was made, or a mandatory sandbox, counts as an outage.
                // Otherwise a tenant could pause billing by requesting a feature that was never offered.
                let lapsed = self.fields_of(&Entity::Node(node)).lapsed_features.as_ref();
                let lapsed = lapsed.and_then(|lapsed| lapsed.get(&feature));
                let is_essential =
                    feature == HostFeature::Sandboxes && self.sandbox_uid(&lease.requested.tenant).is_some();
                unable.push((node, is_essential || lapsed > Some(&reservation.0)));
            }
        }
        unable
    }
}
