//! Recovers a stopped job's write order from the newest checkpoint, because a daemon restart resets the planner.

use super::Coordinator;
use crate::context::CALL_MS;
use crate::fetch::Fetcher;
use crate::names;
use crate::plan::{early_optimizers, rewritten_early_optimizers};
use crate::platform::End;

impl Coordinator {
    /// Compares the final save with the newest checkpoint, once. If that is unreadable, the order stays unconfirmed.
    pub(super) async fn confirm_order(&mut self) {
        let is_stopped = self.listings.iter().all(|listing| listing.end.is_some())
            && self.listings.iter().any(|listing| listing.end != Some(End::Clean));
        if is_stopped && self.planner.get_or_insert_default().order_confirmed.is_none() {
            let runtime = &self.member.context.runtime;
            let matches = runtime.timeout(CALL_MS, Box::pin(self.matches_committed_order())).await;
            self.planner.get_or_insert_default().order_confirmed = Some(matches.flatten().unwrap_or(false));
        }
    }

    /// Whether some optimizers were rewritten before their models, and all of those also precede them in the checkpoint.
    async fn matches_committed_order(&self) -> Option<bool> {
        let (context, lease, newest) = (&self.member.context, self.member.lease, self.newest()?);
        let tenant = context.state().leases.get(&lease)?.requested.tenant.clone();
        let mut matches = false;
        for (rank, listing) in (0_u32..).zip(self.listings.iter()) {
            let early = rewritten_early_optimizers(listing);
            if early.is_empty() {
                continue;
            }
            let shard = newest.shards.iter().find(|shard| shard.rank == rank)?;
            let fetcher = Fetcher::new(context, lease, &tenant, "repair").await.ok()?.unlisted();
            let (mut files, ..) = fetcher.tree(shard).await.ok()?;
            files.retain(|file| !names::is_within(&file.path, newest.incomplete()));
            let committed = early_optimizers(files.iter().map(|file| (file.path.as_str(), file.modified_ns)));
            matches = early.is_subset(&committed);
            if !matches {
                break;
            }
        }
        Some(matches)
    }
}
