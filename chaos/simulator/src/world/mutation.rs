//! Injects mutants (deliberate bugs) into a replica's storage and events.
//!
//! Each wrapper is transparent unless its mutant is enabled. A mutant breaks exactly one guarantee, so catching it
//! shows that this guarantee is checked.

use std::io;
use std::path::Path;
use std::sync::Arc;

use futures_util::{Stream, StreamExt, stream};
use holdfast_proto::billing::ledger::Kind;
use holdfast_proto::billing::runtime::RunTime;
use holdfast_proto::command::Command;
use holdfast_proto::event::{Event, EventRecord};
use holdfast_proto::fields::Fields;
use holdfast_proto::id::{NodeId, TenantId};
use holdfast_proto::lease::Isolation;
use holdfast_proto::tariff::amount_micros;
use holdfast_proto::time::Timestamp;
use holdfast_storage::disk::{Disk, Open};
use holdfast_storage::machine::State;
use holdfast_storage::types::{Entry, LogId, Payload, Proposal, SnapshotMeta, StoredMembership, Types, Vote};
use openraft::OptionalSend;
use openraft::storage::{EntryResponder, IOFlushed, LogState, RaftLogReader, RaftLogStorage, RaftStateMachine};

use super::sweeps::ARRAY;
use crate::mutant::{Mutant, OUTAGE_MS};
use crate::random::Stream as RandomStream;
use crate::runtime::Simulated;
use crate::workload::setup;

type Raft = Types<Simulated>;
type Snapshot<D> = openraft::type_config::alias::SnapshotOf<Raft, D>;

/// The trigger rate of intermittent mutants.
const TRIGGERS_PER_1000: u64 = 20;
/// Extra entries that [`Mutant::PurgeTooFar`] purges.
const EXTRA_PURGED_ENTRIES: u64 = 50;

/// The file in which [`Mutant::VoteInOwnFile`] stores the vote.
const VOTE: &str = "/vote";

/// A Raft log with an optional injected bug.
pub struct MutantLog<L> {
    inner: L,
    mutant: Option<Mutant>,
    disk: Arc<dyn Disk>,
}

impl<L: RaftLogStorage<Raft>> MutantLog<L> {
    /// Wraps a log stored on `disk`.
    ///
    /// # Errors
    /// If the vote file cannot be read or its vote cannot be saved.
    pub async fn new(inner: L, mutant: Option<Mutant>, disk: Arc<dyn Disk>) -> io::Result<Self> {
        let mut log = Self { inner, mutant, disk };
        if log.has(Mutant::VoteInOwnFile)
            && let Some(vote) = read_vote_file(&*log.disk)?
        {
            log.inner.save_vote(&vote).await?;
        }
        Ok(log)
    }

    fn has(&self, mutant: Mutant) -> bool {
        self.mutant == Some(mutant)
    }
}

/// Injects [`Mutant::LeaderRestored`]: if `me` was the leader when it stopped, appends an entry in that term. Followers
/// have another entry under the same ID if the leader lost an unsynced one.
pub(super) async fn resume_term<L: RaftLogStorage<Raft>>(
    mut log: L,
    mutant: Option<Mutant>,
    me: NodeId,
) -> Result<L, String> {
    if mutant == Some(Mutant::LeaderRestored) {
        append_in_own_term(&mut log, me)
            .await
            .map_err(|error| error.to_string())?;
    }
    Ok(log)
}

async fn append_in_own_term(log: &mut impl RaftLogStorage<Raft>, me: NodeId) -> io::Result<()> {
    let vote = log.get_log_reader().await.read_vote().await?;
    let own = vote.filter(|vote| vote.committed && vote.leader_id.node_id == me.0);
    let (Some(Vote { leader_id, .. }), Some(last)) = (own, log.get_log_state().await?.last_log_id) else {
        return Ok(());
    };
    let entry = Entry {
        log_id: LogId::new(leader_id, last.index + 1),
        payload: Payload::Blank,
    };
    log.append([entry], IOFlushed::noop()).await
}

fn read_vote_file(disk: &dyn Disk) -> io::Result<Option<Vote>> {
    let file = match disk.open(Path::new(VOTE), Open::Read) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        opened => opened?,
    };
    let mut bytes = [[0; 8]; 3];
    file.read_at(bytes.as_flattened_mut(), 0)?;
    let [term, node, committed] = bytes.map(u64::from_le_bytes);
    Ok(Some(match committed {
        0 => Vote::new(term, node),
        _ => Vote::new_committed(term, node),
    }))
}

/// Writes and fsyncs the vote, without waiting for earlier log appends.
fn write_vote_file(disk: &dyn Disk, vote: &Vote) -> io::Result<()> {
    let Vote { leader_id, committed } = vote;
    let bytes = [leader_id.term, leader_id.node_id, (*committed).into()].map(u64::to_le_bytes);
    let file = disk.open(Path::new(VOTE), Open::Ensure)?;
    file.write_at(bytes.as_flattened(), 0)?;
    file.sync_data()?;
    disk.sync_dir(Path::new("/"))
}

impl<L: RaftLogStorage<Raft>> RaftLogStorage<Raft> for MutantLog<L> {
    type LogReader = L::LogReader;

    async fn get_log_state(&mut self) -> io::Result<LogState<Raft>> {
        self.inner.get_log_state().await
    }

    async fn get_log_reader(&mut self) -> L::LogReader {
        self.inner.get_log_reader().await
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        if self.has(Mutant::VoteForgotten) {
            return Ok(());
        }
        if self.has(Mutant::VoteInOwnFile) {
            return write_vote_file(&*self.disk, vote);
        }
        self.inner.save_vote(vote).await
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> io::Result<()> {
        self.inner.save_committed(committed).await
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogId>> {
        self.inner.read_committed().await
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<Raft>) -> io::Result<()>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let mut entries: Vec<Entry> = entries.into_iter().collect();
        if self.has(Mutant::AppendLosesTail) && entries.len() > 1 {
            entries.pop();
        }
        if self.has(Mutant::AcknowledgeBeforeFsync) {
            callback.io_completed(Ok(()));
            return self.inner.append(entries, IOFlushed::noop()).await;
        }
        self.inner.append(entries, callback).await
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> io::Result<()> {
        if self.has(Mutant::TruncateIgnored) {
            return Ok(());
        }
        self.inner.truncate_after(last).await
    }

    async fn purge(&mut self, mut upto: LogId) -> io::Result<()> {
        if self.has(Mutant::PurgeTooFar) {
            upto.index += EXTRA_PURGED_ENTRIES;
        }
        self.inner.purge(upto).await
    }
}

/// A state machine with an optional injected bug.
pub struct MutantMachine<M> {
    inner: M,
    mutant: Option<Mutant>,
    node: NodeId,
    rng: RandomStream,
}

impl<M> MutantMachine<M> {
    /// Wraps a node's state machine.
    pub fn new(inner: M, mutant: Option<Mutant>, node: NodeId, rng: RandomStream) -> Self {
        Self {
            inner,
            mutant,
            node,
            rng,
        }
    }

    fn triggers(&mut self, mutant: Mutant) -> bool {
        self.mutant == Some(mutant) && self.rng.chance(TRIGGERS_PER_1000)
    }

    fn mutate(&mut self, entries: &mut [EntryResponder<Raft>]) {
        if self.mutant == Some(Mutant::WallClockInApply) {
            let off_ms = self.node.0;
            entries.iter_mut().for_each(|(entry, _)| shift_timestamp(entry, off_ms));
        }
        if self.mutant == Some(Mutant::DedupForgotten) {
            entries.iter_mut().for_each(|(entry, _)| strip_request_id(entry));
        }
        // Skip batches with a waiting proposer. It would get another entry's response, which is a different bug.
        let has_no_proposer = entries.iter().all(|(_, responder)| responder.is_none());
        if !has_no_proposer {
            return;
        }
        if self.triggers(Mutant::ApplySkips)
            && let Some((entry, _)) = entries.first_mut()
            && let Payload::Normal(_) = entry.payload
        {
            entry.payload = Payload::Blank;
        }
        if let [(first, _), (second, _), ..] = entries
            && self.mutant == Some(Mutant::ApplySwaps)
        {
            std::mem::swap(&mut first.payload, &mut second.payload);
        }
    }
}

fn strip_request_id(entry: &mut Entry) {
    if let Payload::Normal(proposal) = &entry.payload
        && let Ok(mut envelope) = proposal.envelope()
    {
        envelope.request = None;
        entry.payload = Payload::Normal(Proposal(envelope.encode()));
    }
}

fn shift_timestamp(entry: &mut Entry, by_ms: u64) {
    if let Payload::Normal(proposal) = &entry.payload
        && let Ok(mut envelope) = proposal.envelope()
    {
        envelope.stamp = Timestamp(envelope.stamp.0 + by_ms);
        entry.payload = Payload::Normal(Proposal(envelope.encode()));
    }
}

impl<M: RaftStateMachine<Raft>> RaftStateMachine<Raft> for MutantMachine<M> {
    type SnapshotData = M::SnapshotData;
    type SnapshotBuilder = M::SnapshotBuilder;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        self.inner.applied_state().await
    }

    async fn apply<S>(&mut self, entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<Raft>>> + Unpin + OptionalSend,
    {
        if self.mutant.is_none() {
            return self.inner.apply(entries).await;
        }
        let entries: Vec<io::Result<EntryResponder<Raft>>> = entries.collect().await;
        let mut entries = entries.into_iter().collect::<io::Result<Vec<_>>>()?;
        self.mutate(&mut entries);
        self.inner.apply(stream::iter(entries.into_iter().map(Ok))).await
    }

    async fn try_create_snapshot_builder(&mut self, force: bool) -> Option<M::SnapshotBuilder> {
        self.inner.try_create_snapshot_builder(force).await
    }

    async fn get_snapshot_builder(&mut self) -> M::SnapshotBuilder {
        self.inner.get_snapshot_builder().await
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, snapshot: M::SnapshotData) -> io::Result<()> {
        if self.mutant == Some(Mutant::SnapshotNotInstalled) {
            return Ok(());
        }
        self.inner.install_snapshot(meta, snapshot).await
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot<M::SnapshotData>>> {
        self.inner.get_current_snapshot().await
    }
}

/// Rewrites an event as a buggy state machine would emit it, identically on every replica. `None` drops the event.
pub fn mutate_event(record: &EventRecord, mutant: Option<Mutant>) -> Option<EventRecord> {
    let mut record = record.clone();
    match (mutant, &mut record.event) {
        (Some(Mutant::ChargeLost), Event::LeaseCharged(line)) if line.lease.index.is_multiple_of(5) => return None,
        (Some(Mutant::ChargeRoundedUp), Event::LeaseCharged(line)) => line.amount_micros += 1,
        (Some(Mutant::GangTorn), Event::PlacementCommitted { allocations, .. }) if allocations.len() > 1 => {
            allocations.pop();
        }
        (Some(Mutant::QuotaIgnored), Event::TenantSet { quota, .. }) => quota.devices_max /= 2,
        (Some(Mutant::PrepaidOverdrawn), Event::LedgerPosted(entry)) if entry.kind == Kind::Payment => {
            entry.amount_micros /= 2
        }
        // `had` is the time for which the reservation held its GPUs.
        (Some(Mutant::CommitmentFreeAfterOutage), Event::ReservationCharged(charge)) => charge.had.0 /= 10,
        (Some(Mutant::CommitmentBilledWhileDown), Event::ReservationCharged(charge)) => charge.had.0 += OUTAGE_MS,
        (Some(Mutant::TermVoided), Event::ReservationCharged(charge)) => {
            charge.amount_micros = amount_micros(charge.had, charge.micros_per_hour)?;
        }
        (Some(Mutant::ArrayCapIgnored), Event::LeaseRequested(requested))
            if requested.label == Some(setup::name(ARRAY)) =>
        {
            requested.terms.cap_micros = requested.terms.cap_micros.map(|cap| cap / 10);
        }
        (Some(mutant), Event::FieldsSet(set)) => mutate_fields(&mut set.fields, mutant),
        _ => {}
    }
    Some(record)
}

fn mutate_fields(fields: &mut Fields, mutant: Mutant) {
    match mutant {
        Mutant::TaskRepeated => fields.task.iter_mut().for_each(|task| task.index = task.index.min(1)),
        Mutant::ArrayLimitIgnored => fields.array.iter_mut().for_each(|spec| spec.running_max = Some(1)),
        Mutant::TaskCostLost => fields.array_result.iter_mut().for_each(|sum| sum.cost_micros /= 2),
        Mutant::DependencyIgnored if fields.after.is_none() => fields.after = fields.after_any.take(),
        _ => {}
    }
}

/// Injects the underbilling mutants: zeroes the run time in a node's report, in the case that the mutant targets.
pub(super) fn report(mut command: Command, state: &State, mutant: Option<Mutant>) -> Command {
    if let Command::Extended(extended) = &mut command
        && let Command::ReportStarted { lease, .. } | Command::ReportExited { lease, .. } = &extended.base
        && let Some(lease) = state.leases.get(lease)
    {
        let (has_run, has_keep_policy) = (
            lease.expires.is_some(),
            lease.requested.terms.isolation == Isolation::Keep,
        );
        let is_free = match mutant {
            Some(Mutant::StartingIsFree) => !has_run,
            Some(Mutant::ShortLeaseStopsFree) => has_run && lease.end_reason().is_some(),
            Some(Mutant::IsolatedIsFree) => has_keep_policy,
            Some(Mutant::RestartIsFree) => state.claim_of(lease.id()).is_some(),
            _ => false,
        };
        if is_free {
            extended.fields.run_time = Some(RunTime::default());
        }
    }
    command
}

/// Returns a tenant's balance, with the error that a rounding or tax mutant adds.
pub(super) fn balance(state: &State, tenant: &TenantId, mutant: Option<Mutant>) -> i64 {
    // `books` holds the ledger, and `applied.stamp` is the cluster time of the last applied entry.
    let invoices = state.books.statements().filter(|(_, of, ..)| *of == tenant);
    let errors = invoices.filter_map(|(month, _, currency, totals)| {
        let sums = state.books.tally(month, tenant, currency)?.sums(currency);
        let current_tax = state.current_policy().tax_rate(tenant).tax(sums.net_micros, currency);
        match mutant? {
            Mutant::BalanceUnrounded => Some(sums.net_micros - totals.lines_micros),
            Mutant::TaxBackdated => Some(sums.tax_micros - current_tax),
            _ => None,
        }
    });
    state.funds_of(tenant, state.applied.stamp).balance_micros + errors.sum::<i64>()
}

/// Occasionally drops, duplicates or reorders a subscriber's events, depending on the mutant.
pub fn events(
    mut events: Vec<Arc<EventRecord>>,
    mutant: Option<Mutant>,
    rng: &mut RandomStream,
) -> Vec<Arc<EventRecord>> {
    let triggers = mutant.is_some() && rng.chance(TRIGGERS_PER_1000);
    if !triggers || events.len() < 2 {
        return events;
    }
    match mutant {
        Some(Mutant::EventMissed) => {
            events.remove(0);
        }
        Some(Mutant::EventRepeated) => events.insert(1, events[0].clone()),
        Some(Mutant::EventsSwapped) => events.swap(0, 1),
        _ => {}
    }
    events
}

released_names!(world::mutation);
