//! Watches for the end of a registry outage, and unblocks the leases that were restricted to nodes with a cached image.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Weak;
use std::time::Duration;

use holdfast_client::job_backend::PinnedImage;
use holdfast_proto::id::{LeaseId, TenantId};
use holdfast_proto::lease::LeaseStatus;
use holdfast_proto::node::NodeStatus;
use holdfast_proto::setting::Setting;
use holdfast_storage::machine::State;

use crate::context::JobContext;
use crate::voter::{self, Request};

/// A failing registry is queried less often than this; see `registry::resolve`.
const TICK: Duration = Duration::from_secs(5);

/// A tenant, the user whose login is used, a pinned reference, and whether that is from the catalog.
type Lookup = (TenantId, Option<String>, String, bool);

fn waiting(state: &State) -> BTreeMap<Lookup, Vec<LeaseId>> {
    let mut waiting: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for lease in state
        .leases
        .values()
        .filter(|lease| lease.status == LeaseStatus::Pending)
    {
        let fields = state.lease_fields(lease.id());
        if fields.image_nodes.as_ref().is_some_and(|nodes| !nodes.is_empty())
            && let Some(image) = fields.job.as_ref().and_then(|job| job.image.as_ref())
            && let Some(pinned) = image.pinned.clone()
        {
            let user = state.owner_of(lease.id().index).map(str::to_owned);
            let key = (lease.requested.tenant.clone(), user, pinned, image.variant.is_some());
            waiting.entry(key).or_default().push(lease.id());
        }
    }
    waiting
}

/// Runs on every node and acts on the first ready voter. Ends with the node.
pub(crate) fn watch(context: &Weak<JobContext>) {
    while let Some(context) = context.upgrade() {
        let state = (context.state)();
        let mut ready = state
            .cluster
            .voters
            .iter()
            .filter(|voter| state.status_of(**voter) == NodeStatus::Ready);
        let images = (ready.next() == Some(&context.node)).then(|| waiting(&state));
        drop(state);
        // A failed lookup can take seconds, so skip a tenant for the round after one failure. Rounds start at a random
        // image.
        let (mut images, mut failed) = (Vec::from_iter(images.into_iter().flatten()), BTreeSet::new());
        let first = context
            .entropy
            .random_u64()
            .checked_rem(images.len() as u64)
            .unwrap_or(0);
        images.rotate_left(first as usize);
        for ((tenant, user, reference, from_catalog), leases) in images {
            if !failed.insert(tenant.clone()) {
                continue;
            }
            let request = Request::Resolve {
                tenant: tenant.clone(),
                reference,
                from_catalog,
                in_full: true,
                user,
            };
            if voter::call_any(&context, &request).is_ok_and(|pinned: PinnedImage| !pinned.is_stale) {
                failed.remove(&tenant);
                leases
                    .into_iter()
                    .for_each(|lease| context.set(Setting::RegistryReached(lease)));
            }
        }
        drop(context);
        std::thread::sleep(TICK);
    }
}
