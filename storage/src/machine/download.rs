//! Queries over the downloads that nodes have cached. They are hints: a copy may be outdated or just evicted.

use std::collections::{BTreeMap, BTreeSet};

use holdfast_proto::download::{SOURCE_ID_BYTES, models};
use holdfast_proto::fields::Entity;
use holdfast_proto::id::{NodeId, TenantId};

use super::State;
use super::state::Lease;

/// Identifies a tenant's pinned image, input URL or model in the nodes' reports.
#[must_use]
pub fn source_id(tenant: &TenantId, source: &str) -> String {
    blake3::hash(format!("{tenant}\0{source}").as_bytes()).to_hex()[..SOURCE_ID_BYTES].to_owned()
}

impl State {
    /// Returns the nodes that have cached a source, each with its size.
    pub fn download_holders(&self, source_id: &str) -> impl Iterator<Item = (NodeId, u64)> {
        self.nodes.keys().filter_map(move |node| {
            let cached = self.fields_of(&Entity::Node(*node)).downloads.as_ref()?;
            Some((*node, *cached.get(source_id)?))
        })
    }

    /// Returns how many bytes of a lease's image, inputs and models each node has, without the nodes that have none.
    #[must_use]
    pub fn downloaded_bytes(&self, lease: &Lease) -> BTreeMap<NodeId, u64> {
        let mut sources: BTreeSet<&str> = models(&lease.requested.workload).collect();
        if let Some(job) = self.job_of(lease.id()) {
            sources.extend(job.image.as_ref().and_then(|image| image.pinned.as_deref()));
            sources.extend(job.inputs.iter().map(|input| input.url.as_str()));
        }
        let mut totals = BTreeMap::new();
        for source in sources {
            for (node, bytes) in self.download_holders(&source_id(&lease.requested.tenant, source)) {
                let total = totals.entry(node).or_default();
                *total = bytes.saturating_add(*total);
            }
        }
        totals
    }
}
