//! Replicates a shard straight from the workload's files when this node has no room to store it.

use std::sync::Arc;

use holdfast_base::error::chain;
use holdfast_proto::checkpoint::Shard;
use holdfast_proto::version;

use super::Member;
use crate::error::{Error, Result};
use crate::scan::Entry;
use crate::wire::{Captured, Reply, Request, Round};
use crate::{lock, replicate};

impl Member {
    /// Gives the shard to two other nodes, or else to one. Fails with `full` if too few accept it.
    pub(super) async fn capture_direct(&self, round: Round, entries: Vec<Entry>, full: Error) -> Result<Reply> {
        let (context, lease, rank) = (&self.context, self.lease, self.rank);
        if replicate::targets(&context.state(), lease, rank, &[context.node]).is_empty() {
            return Err(full);
        }
        let store = context.store(&self.tenant).await?;
        let mut capture = self.plan_capture(&store, entries);
        capture.direct = Some(store.offer_direct());
        self.recall(round, &mut capture).await?;
        // The chunks must stay readable until the transfer ends.
        let _sources = (capture.pin.clone(), capture.direct.clone());
        let (mut held, capture) = capture.open_files().await;
        held.recall_access(|path| lock(&self.scanner).as_ref()?.access(path));
        let stored = capture.run_with(held).await?;
        let mut shard = Shard {
            rank,
            root: stored.root,
            bytes: stored.bytes,
            holders: vec![context.node],
        };
        let send = |shard: Shard| {
            let mut targets = replicate::targets(&context.state(), lease, rank, &shard.holders);
            targets.retain(|node| *node != context.node);
            let request = Request::Replicate {
                lease,
                tenant: self.tenant.clone(),
                shard,
                round: Some((self.fence, round)),
            };
            replicate::to_any(context, targets, request)
        };
        for is_second in [false, true] {
            match send(shard.clone()).await {
                Ok(node) if is_second => shard.holders.push(node),
                Ok(node) => shard.holders = vec![node],
                // The final save has no later chance.
                Err(_) if is_second && self.end().is_some() => {}
                // One copy survives the loss of this node, and the log retains the last fully replicated checkpoint.
                Err(_) if is_second && context.state().cluster.level >= version::RESILIENCE => {}
                Err(error) => {
                    tracing::debug!(%lease, error = chain(&error), "cannot send a shard without a local copy");
                    return Err(full);
                }
            }
        }
        shard.holders.sort_unstable();
        // The store lacks these versions.
        *lock(&self.captured) = Arc::default();
        *lock(&self.stamps) = Some((round, stored.stamps, stored.carried, stored.root.digest));
        let manifest = stored.manifest;
        self.reply(Captured { shard, manifest }, stored.holes, stored.attributes)
    }
}
