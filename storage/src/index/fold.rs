//! Folds events into index keys and values.
//!
//! All keys share one tree, so that a batch is atomic. A prefix byte, never reused, gives the key's kind. Integers in
//! keys are big-endian, so keys sort in cursor order. Bump [`LAYOUT`] when the format changes: a store with a different
//! version is rebuilt.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use holdfast_proto::billing::ledger::REPORTED_TIME;
use holdfast_proto::checkpoint::RETENTION_MAX;
use holdfast_proto::event::{Event, EventRecord};
use holdfast_proto::frame;
use holdfast_proto::id::{Cursor, LeaseId, Name, ProjectId, TenantId};
use holdfast_proto::lease::{EndReason, ResourceRequest};
use holdfast_proto::time::Timestamp;

/// Version of keys and values.
const LAYOUT: u32 = 2;

/// Singleton key → [`Position`].
const POSITION: u8 = 0;
/// (lease, first cursor) → cursors of the lease's events in one batch. A key per event would dominate the store's size
/// and write cost.
const EVENTS: u8 = 1;
/// Lease → partial [`EndedLease`] of a live lease.
const LIVE: u8 = 2;
/// End cursor → [`EndedLease`].
const ENDED: u8 = 3;
/// (tenant, NUL, end cursor) → empty value.
const ENDED_BY_TENANT: u8 = 5;

/// Frame kind of all values. One is enough, because they never leave this node.
const FRAME: u16 = frame::kind::DISK + 3;

/// Summary of an ended lease.
#[derive(Debug, Clone, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
pub struct EndedLease {
    /// The lease.
    pub lease: LeaseId,
    /// The tenant that was billed.
    pub tenant: TenantId,
    /// The project that it belonged to.
    pub project: Option<ProjectId>,
    /// Human-readable label.
    pub label: Option<Name>,
    /// The requested resources.
    pub request: ResourceRequest,
    /// When it was requested.
    pub requested_at: Timestamp,
    /// When it ended.
    pub ended_at: Timestamp,
    /// Cursor of the end event, used for pagination.
    pub end: Cursor,
    /// Why it ended.
    pub reason: EndReason,
    /// Exit code reported to the tenant.
    pub exit_code: Option<i32>,
    /// Total charges, in micro-units.
    pub charged_micros: u64,
}

/// Indexing progress and store metadata.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
pub(super) struct Position {
    pub(super) layout: u32,
    pub(super) at: Cursor,
    /// The last cursor that was skipped because its event was missing from the log.
    pub(super) missing_upto: Option<Cursor>,
    /// Bytes of all keys and values.
    pub(super) live_bytes: u64,
}

fn corrupt(error: &frame::FrameError) -> sled::Error {
    sled::Error::Unsupported(format!("cannot decode an index value: {error}"))
}

pub(super) fn position(db: &sled::Db) -> sled::Result<Position> {
    let Some(value) = db.get([POSITION])? else {
        return Ok(Position {
            layout: LAYOUT,
            ..Position::default()
        });
    };
    let position: Position = frame::decode(FRAME, &value).map_err(|error| corrupt(&error))?;
    if position.layout != LAYOUT {
        return Err(sled::Error::Unsupported(format!(
            "layout {} instead of {LAYOUT}",
            position.layout
        )));
    }
    Ok(position)
}

const CURSOR_BYTES: usize = 12;

fn cursor_bytes(cursor: Cursor) -> [u8; CURSOR_BYTES] {
    let mut bytes = [0; CURSOR_BYTES];
    bytes[..8].copy_from_slice(&cursor.index.to_be_bytes());
    bytes[8..].copy_from_slice(&cursor.sub.to_be_bytes());
    bytes
}

/// Decodes the cursor at the end of a key or value.
fn cursor_at_end(bytes: &[u8]) -> Option<Cursor> {
    let bytes = bytes.last_chunk::<CURSOR_BYTES>()?;
    let (index, sub) = bytes.split_at(8);
    Some(Cursor {
        index: u64::from_be_bytes(index.try_into().ok()?),
        sub: u32::from_be_bytes(sub.try_into().ok()?),
    })
}

fn lease_key(kind: u8, lease: LeaseId) -> Vec<u8> {
    let mut key = vec![kind];
    key.extend_from_slice(&lease.cell.to_be_bytes());
    key.extend_from_slice(&lease.index.to_be_bytes());
    key
}

fn with_cursor(mut key: Vec<u8>, cursor: Cursor) -> Vec<u8> {
    key.extend_from_slice(&cursor_bytes(cursor));
    key
}

fn tenant_key(tenant: &TenantId) -> Vec<u8> {
    let mut key = vec![ENDED_BY_TENANT];
    // Names contain no NUL, so tenants' key ranges cannot interleave.
    key.extend_from_slice(tenant.to_string().as_bytes());
    key.push(0);
    key
}

/// Buffered index updates.
///
/// On a busy cluster most leases end before the buffer is written, and then need only three keys in total.
#[derive(Debug)]
pub(super) struct Fold {
    pub(super) position: Position,
    /// Number of events since the last write.
    pub(super) buffered: usize,
    /// Event cursors by lease.
    events: BTreeMap<LeaseId, Vec<Cursor>>,
    live: BTreeMap<LeaseId, LiveLease>,
    ended: Vec<EndedLease>,
}

/// A lease that has changed since the store was written.
#[derive(Debug)]
struct LiveLease {
    /// Whether the store has a [`LIVE`] key for the lease.
    stored: bool,
    /// The current summary, or `None` once the lease has ended.
    lease: Option<EndedLease>,
}

impl Fold {
    pub(super) fn new(position: Position) -> Self {
        Self {
            position,
            buffered: 0,
            events: BTreeMap::new(),
            live: BTreeMap::new(),
            ended: Vec::new(),
        }
    }

    pub(super) fn apply(&mut self, db: &sled::Db, record: &EventRecord) -> sled::Result<()> {
        self.position.at = record.cursor;
        self.buffered += 1;
        if let Some(lease) = record.event.lease() {
            self.events.entry(lease).or_default().push(record.cursor);
        }
        match &record.event {
            Event::LeaseRequested(requested) => {
                let lease = EndedLease {
                    lease: requested.lease,
                    tenant: requested.tenant.clone(),
                    project: requested.project.clone(),
                    label: requested.label.clone(),
                    request: requested.request.clone(),
                    requested_at: record.at,
                    ended_at: record.at,
                    end: record.cursor,
                    reason: EndReason::Completed,
                    exit_code: None,
                    charged_micros: 0,
                };
                let live = LiveLease {
                    stored: false,
                    lease: Some(lease),
                };
                self.live.insert(requested.lease, live);
            }
            Event::LeaseCharged(line) => {
                let found = match self.live_lease(db, line.lease)? {
                    None if line.meter.as_str() == REPORTED_TIME => self.reopen(db, line.lease)?,
                    live => live,
                };
                if let Some(lease) = found {
                    lease.charged_micros = lease.charged_micros.saturating_add(line.amount_micros);
                }
            }
            Event::LeaseEnded {
                lease,
                reason,
                exit_code,
            } => {
                if let Some(live) = self.live_lease(db, *lease)? {
                    live.ended_at = record.at;
                    live.end = record.cursor;
                    live.reason = *reason;
                    live.exit_code = *exit_code;
                    self.end(*lease);
                }
            }
            _ => {}
        }
        Ok(())
    }

    /// Returns a live lease's summary, loading it if necessary. Returns `None` if the lease has ended or its request
    /// was never indexed.
    fn live_lease(&mut self, db: &sled::Db, lease: LeaseId) -> sled::Result<Option<&mut EndedLease>> {
        let live = match self.live.entry(lease) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(place) => {
                let Some(value) = db.get(lease_key(LIVE, lease))? else {
                    return Ok(None);
                };
                let lease = frame::decode(FRAME, &value).map_err(|error| corrupt(&error))?;
                place.insert(LiveLease {
                    stored: true,
                    lease: Some(lease),
                })
            }
        };
        Ok(live.lease.as_mut())
    }

    /// Returns an ended lease's summary so that a late charge can update it. The next batch writes it again.
    fn reopen(&mut self, db: &sled::Db, lease: LeaseId) -> sled::Result<Option<&mut EndedLease>> {
        if !self.ended.iter().any(|ended| ended.lease == lease) {
            self.ended.extend(ended_lease(db, lease)?);
        }
        Ok(self.ended.iter_mut().find(|ended| ended.lease == lease))
    }

    fn end(&mut self, lease: LeaseId) {
        if let Entry::Occupied(mut live) = self.live.entry(lease) {
            self.ended.extend(live.get_mut().lease.take());
            if !live.get().stored {
                live.remove();
            }
        }
    }

    /// Drops the cursors of expired events. Also drops leases whose end event has expired and whose outputs are too old
    /// to be used as inputs.
    pub(super) fn prune(&mut self, db: &sled::Db, expired: Cursor, now: Timestamp) -> sled::Result<()> {
        self.write(db)?;
        let live_bytes = &mut self.position.live_bytes;
        let mut remove = |key: &[u8]| {
            let bytes = db.remove(key)?.map_or(0, |value| key.len() + value.len());
            *live_bytes = live_bytes.saturating_sub(bytes as u64);
            Ok::<_, sled::Error>(())
        };
        let mut kept_ends = Vec::new();
        for entry in db.range(vec![ENDED]..=with_cursor(vec![ENDED], expired)) {
            let (key, value) = entry?;
            let ended: EndedLease = frame::decode(FRAME, &value).map_err(|error| corrupt(&error))?;
            if now <= ended.ended_at.plus(RETENTION_MAX) {
                kept_ends.push(ended.end);
                continue;
            }
            remove(&with_cursor(tenant_key(&ended.tenant), ended.end))?;
            remove(&key)?;
        }
        let is_expired = |positions: &[u8]| cursor_at_end(positions).is_none_or(|last| last <= expired);
        let has_kept_end = |positions: &[u8]| {
            let mut cursors = cursors_in(positions);
            cursors.any(|cursor| kept_ends.binary_search(&cursor).is_ok())
        };
        let first_unexpired_key = lease_key(EVENTS, LeaseId::from_index(expired.index + 1));
        let mut entries = db.range(vec![EVENTS]..first_unexpired_key).peekable();
        while let Some(first) = entries.next().transpose()? {
            let lease = first.0[..first.0.len() - CURSOR_BYTES].to_vec();
            let mut keys = vec![first];
            while let Some(next) = entries.next_if(|next| !matches!(next, Ok((key, _)) if !key.starts_with(&lease))) {
                keys.push(next?);
            }
            let count = keys.partition_point(|(_, positions)| is_expired(&positions[..]));
            let remains = count < keys.len()
                || keys.iter().any(|(_, positions)| has_kept_end(&positions[..]))
                || db.contains_key([&[LIVE], &lease[1..]].concat())?;
            for (at, (key, positions)) in keys[..count].iter().enumerate() {
                // Keep the first and last expired keys, so that a reader at any cursor detects that the history is
                // incomplete.
                let stays = remains && (at == 0 || at + 1 == count || has_kept_end(&positions[..]));
                if !stays {
                    remove(&key[..])?;
                }
            }
        }
        db.insert([POSITION], frame::encode(FRAME, &self.position).to_vec())?;
        Ok(())
    }

    /// Atomically writes the buffered updates and the position, then clears the buffer.
    pub(super) fn write(&mut self, db: &sled::Db) -> sled::Result<()> {
        if self.buffered == 0 {
            return Ok(());
        }
        let mut updates = SizedBatch {
            batch: sled::Batch::default(),
            bytes: 0,
        };
        for (lease, positions) in &self.events {
            let key = with_cursor(lease_key(EVENTS, *lease), positions[0]);
            updates.insert(key, positions.iter().copied().flat_map(cursor_bytes).collect());
        }
        for (lease, live) in &self.live {
            match &live.lease {
                Some(live) => updates.insert(lease_key(LIVE, *lease), frame::encode(FRAME, live).to_vec()),
                None => updates.batch.remove(lease_key(LIVE, *lease)),
            }
        }
        for ended in &self.ended {
            updates.insert(with_cursor(tenant_key(&ended.tenant), ended.end), Vec::new());
            updates.insert(
                with_cursor(vec![ENDED], ended.end),
                frame::encode(FRAME, ended).to_vec(),
            );
        }
        let position = Position {
            live_bytes: self.position.live_bytes + updates.bytes,
            ..self.position
        };
        updates
            .batch
            .insert(&[POSITION], frame::encode(FRAME, &position).to_vec());
        db.apply_batch(updates.batch)?;
        *self = Self::new(position);
        Ok(())
    }
}

/// A write batch and the number of bytes it inserts.
struct SizedBatch {
    batch: sled::Batch,
    bytes: u64,
}

impl SizedBatch {
    fn insert(&mut self, key: Vec<u8>, value: Vec<u8>) {
        self.bytes += (key.len() + value.len()) as u64;
        self.batch.insert(key, value);
    }
}

pub(super) fn ended(
    db: &sled::Db,
    tenant: Option<&TenantId>,
    before: Option<Cursor>,
    limit: usize,
) -> sled::Result<Vec<EndedLease>> {
    let before = before.unwrap_or(Cursor {
        index: u64::MAX,
        sub: u32::MAX,
    });
    let prefix = tenant.map_or_else(|| vec![ENDED], tenant_key);
    let keys = db.range(prefix.clone()..with_cursor(prefix, before)).keys().rev();
    let mut found = Vec::new();
    for key in keys.take(limit) {
        let Some(end) = cursor_at_end(&key?) else { continue };
        found.extend(ended_at(db, end)?);
    }
    Ok(found)
}

pub(super) fn ended_lease(db: &sled::Db, lease: LeaseId) -> sled::Result<Option<EndedLease>> {
    if db.contains_key(lease_key(LIVE, lease))? {
        return Ok(None);
    }
    // Search backwards: changes to the lease's files may follow its end event.
    for positions in db.scan_prefix(lease_key(EVENTS, lease)).values().rev() {
        for position in positions?.rchunks_exact(CURSOR_BYTES).filter_map(cursor_at_end) {
            if let Some(ended) = ended_at(db, position)? {
                return Ok(Some(ended));
            }
        }
    }
    Ok(None)
}

fn ended_at(db: &sled::Db, end: Cursor) -> sled::Result<Option<EndedLease>> {
    let value = db.get(with_cursor(vec![ENDED], end))?;
    value
        .map(|value| frame::decode(FRAME, &value).map_err(|error| corrupt(&error)))
        .transpose()
}

pub(super) fn events_of(db: &sled::Db, lease: LeaseId, after: Cursor, limit: usize) -> sled::Result<Vec<Cursor>> {
    let mut found = Vec::new();
    for positions in db.scan_prefix(lease_key(EVENTS, lease)).values() {
        let positions = positions?;
        let cursors = cursors_in(&positions);
        found.extend(cursors.filter(|cursor| *cursor > after));
        if found.len() >= limit {
            break;
        }
    }
    found.truncate(limit);
    Ok(found)
}

fn cursors_in(positions: &[u8]) -> impl Iterator<Item = Cursor> {
    let (positions, _) = positions.as_chunks::<CURSOR_BYTES>();
    positions.iter().filter_map(|position| cursor_at_end(position))
}
