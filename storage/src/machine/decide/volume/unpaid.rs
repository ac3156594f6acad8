//! Decides the countdown to the deletion of an unpaid tenant's volumes: a warning, a last warning, and the deletion.
//!
//! A volume is deleted only after the last warning's notice period. That period starts when the warning is issued,
//! however late, and gaps in the log extend it.

use holdfast_proto::billing::account::Cause;
use holdfast_proto::event::Event;
use holdfast_proto::time::{Span, Timestamp};
use holdfast_proto::version::RELEASE_0_4;
use holdfast_proto::volume::{Unpaid, UnpaidNotice, UnpaidStage};

use super::{Change, check_unused, remove};
use crate::machine::State;
use crate::machine::billing::funds::Funds;
use crate::machine::decide::settle;
use crate::machine::draft::Draft;
use crate::machine::state::Lease;
use crate::machine::volume::VolumeRef;

/// Notice period of the last warning: longer than a weekend, but at most half of the countdown.
const LAST_NOTICE: Span = Span::seconds(3 * 86_400);

impl State {
    /// Whether a volume is unused and adds to a debt beyond the credit limit. Holds on funds do not count as debt.
    fn is_unpaid(&self, volume: VolumeRef<'_>, funds: &Funds) -> bool {
        let limit = self.books.account(&volume.name.tenant).credit_limit_micros;
        limit.is_some_and(|limit| funds.balance_micros.saturating_add_unsigned(limit) < 0)
            && self.current_policy().storage_micros_per_gb_month > 0
            && (volume.status.over_limit || (self.billed_bytes(volume) > 0 && self.unsaved_node(volume).is_none()))
            && match self.cluster.level >= RELEASE_0_4 {
                // A queued lease or an idle service costs nothing, and would keep the volume for ever.
                true => self.users_of(volume).all(|lease| !lease.holds_gpus()),
                false => check_unused(self, volume).is_ok(),
            }
    }

    /// Returns the live leases that mount a volume.
    fn users_of<'a>(&'a self, volume: VolumeRef<'a>) -> impl Iterator<Item = &'a Lease> {
        let readers = self.readers_of(volume.name).filter_map(|(id, _)| self.leases.get(&id));
        readers.map(AsRef::as_ref).chain(self.writer_of(volume))
    }

    /// Returns the step of a volume's countdown that is due.
    pub(in crate::machine) fn review_unpaid(
        &self,
        volume: VolumeRef<'_>,
        funds: Option<&Funds>,
        now: Timestamp,
    ) -> Option<UnpaidNotice> {
        let retention = self.current_policy().keep_unpaid;
        let retention = retention.filter(|_| funds.is_some_and(|funds| self.is_unpaid(volume, funds)));
        let (stage, deadline) = match (retention, volume.status.unpaid) {
            (None, unpaid) => (UnpaidStage::Cancelled, unpaid?.deadline),
            (Some(retention), None) => (UnpaidStage::Warning, now.plus(retention)),
            (Some(retention), Some(unpaid)) => next_stage(unpaid, retention, now)?,
        };
        let volume = volume.name.clone();
        Some(UnpaidNotice {
            volume,
            stage,
            deadline,
        })
    }
}

fn next_stage(unpaid: Unpaid, retention: Span, now: Timestamp) -> Option<(UnpaidStage, Timestamp)> {
    let Unpaid {
        since,
        deadline,
        is_final,
    } = unpaid;
    // The retention period was extended, so warn again with the later deadline.
    if since.plus(retention) > deadline {
        return Some((UnpaidStage::Warning, since.plus(retention)));
    }
    if is_final {
        return (now >= deadline).then_some((UnpaidStage::Deleted, deadline));
    }
    let earliest = now.plus(LAST_NOTICE.min(Span(deadline.since(since).0 / 2)));
    (earliest >= deadline).then_some((UnpaidStage::LastWarning, earliest))
}

/// Carries out a step, and notifies the tenant.
pub(in crate::machine::decide) fn advance(draft: &mut Draft, notice: UnpaidNotice) {
    let Ok(volume) = draft.state().volume(&notice.volume) else {
        return;
    };
    if notice.stage == UnpaidStage::Deleted {
        assert!(volume.has_last_warning(), "{} is deleted without warning", volume.name);
        for id in Vec::from_iter(draft.state().users_of(volume).map(Lease::id)) {
            settle::end_unpaid(draft, id, Cause::Funds);
        }
        remove(draft, &notice.volume);
    } else {
        let mut change = Change::of(volume);
        change.status.unpaid = (notice.stage != UnpaidStage::Cancelled).then_some(Unpaid {
            since: volume.status.unpaid.map_or(draft.at(), |unpaid| unpaid.since),
            deadline: notice.deadline,
            is_final: notice.stage == UnpaidStage::LastWarning,
        });
        change.emit(draft);
    }
    draft.emit(Event::VolumeUnpaid(Box::new(notice)));
}
