//! The billing journal's records: appended in memory, then sealed into compressed segments.
//!
//! No command handler reads a segment. Its bytes stay in memory only until the next snapshot, and are then read from
//! that file, so that years of records cost disk space but hardly any memory.

use std::collections::BTreeMap;
use std::io::{self, Read, Write};
use std::sync::{Arc, PoisonError, RwLock};

use bytes::Bytes;
use flate2::Compression;
use flate2::read::DeflateDecoder;
use flate2::write::DeflateEncoder;
use holdfast_proto::billing::ledger::Record;
use holdfast_proto::billing::month::Month;
use holdfast_proto::frame::{self, FrameError};
use holdfast_proto::id::{Digest, LeaseId};

use super::Books;
use crate::machine::map::Map;

/// The frame of a segment: its number, then its records, deflated.
pub(in crate::machine) const SEGMENT_KIND: u16 = frame::kind::DISK + 0x14f;

/// Records sealed at once: about a millisecond in the apply path.
const SEGMENT_RECORDS: usize = 1024;

/// Reads a segment's frame from wherever it is now.
pub(crate) type ReadFrame = Arc<dyn Fn() -> io::Result<Bytes> + Send + Sync>;

/// Segment metadata, available without reading the segment.
#[derive(Debug, Clone, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
pub(in crate::machine) struct Segment {
    month: Month,
    /// The lowest and highest lease ID in the segment.
    leases: Option<(LeaseId, LeaseId)>,
    /// Hash of the uncompressed records, because compressors may differ between builds.
    digest: Digest,
}

/// A segment's frame. Clones of a state share the blob, so moving it to disk frees the memory for all of them.
#[derive(Clone)]
pub(in crate::machine) struct Blob {
    bytes: usize,
    read: Arc<RwLock<ReadFrame>>,
}

impl Blob {
    fn new(frame: Bytes) -> Self {
        Self {
            bytes: frame.len(),
            read: Arc::new(RwLock::new(Arc::new(move || Ok(frame.clone())))),
        }
    }

    /// Returns the frame, with its checksum verified.
    pub(in crate::machine) fn frame(&self) -> io::Result<Bytes> {
        let read = self.read.read().unwrap_or_else(PoisonError::into_inner).clone();
        let frame = read()?;
        frame::open(&frame).map_err(io::Error::other)?;
        Ok(frame)
    }
}

/// The segments' digests decide whether two states are equal.
impl PartialEq for Blob {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for Blob {}

impl std::fmt::Debug for Blob {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(out, "{} bytes", self.bytes)
    }
}

fn next_key<V: Clone>(map: &Map<u64, V>) -> u64 {
    map.last().map_or(0, |(key, _)| key + 1)
}

impl Books {
    pub(super) fn append(&mut self, record: Record) {
        self.journal.insert(next_key(&self.journal), Arc::new(record));
        if self.journal.len() >= SEGMENT_RECORDS {
            self.seal();
        }
    }

    /// Moves the journal into one segment per month.
    pub(in crate::machine) fn seal(&mut self) {
        let mut months: BTreeMap<Month, Vec<Record>> = BTreeMap::new();
        for record in std::mem::take(&mut self.journal).values() {
            months.entry(record.month()).or_default().push(Record::clone(record));
        }
        for (month, records) in months {
            let number = next_key(&self.segments);
            let uncompressed = rkyv::to_bytes::<rkyv::rancor::Error>(&records).expect("plain values always serialise");
            let mut deflate = DeflateEncoder::new(number.to_le_bytes().to_vec(), Compression::fast());
            let payload = deflate.write_all(&uncompressed).and_then(|()| deflate.finish());
            let frame = frame::encode_payload(SEGMENT_KIND, &payload.expect("writing to memory cannot fail"));
            let leases = || records.iter().filter_map(Record::lease);
            let segment = Segment {
                month,
                leases: leases().min().zip(leases().max()),
                digest: Digest(*blake3::hash(&uncompressed).as_bytes()),
            };
            self.segments.insert(number, segment);
            self.blobs.insert(number, Blob::new(frame));
        }
    }

    /// Moves the records of all later months to `month`. Records are not rewritten: their segment's month overrides
    /// their own.
    pub(super) fn move_records(&mut self, month: Month) {
        self.seal();
        for (number, segment) in self
            .segments
            .clone()
            .iter()
            .filter(|(_, segment)| segment.month > month)
        {
            self.segments.insert(
                *number,
                Segment {
                    month,
                    ..segment.clone()
                },
            );
        }
    }

    /// Deletes the sealed records of the months before `first`.
    pub(in crate::machine) fn expire(&mut self, first: Month) {
        for (number, _) in self
            .segments
            .clone()
            .iter()
            .filter(|(_, segment)| segment.month < first)
        {
            self.segments.remove(number);
            self.blobs.remove(number);
        }
    }

    /// Loads the payload of a segment's frame.
    pub(in crate::machine) fn take_segment(&mut self, payload: &[u8]) -> Result<(), FrameError> {
        let number = payload.first_chunk().ok_or_else(|| FrameError::Payload {
            reason: "a billing segment has no number".to_owned(),
        })?;
        let blob = Blob::new(frame::encode_payload(SEGMENT_KIND, payload));
        self.blobs.insert(u64::from_le_bytes(*number), blob);
        Ok(())
    }

    /// Frees the segments' memory once the state is stored in a file that ends at `end`. `reader` gets an offset and a
    /// length.
    pub(crate) fn read_segments_from(&self, end: u64, reader: impl Fn(u64, usize) -> ReadFrame) {
        // The segments are the last frames before the empty one that ends a state.
        let total: usize = self.blobs.values().map(|blob| blob.bytes).sum();
        let mut offset = end - (total + frame::HEADER_BYTES) as u64;
        for blob in self.blobs.values() {
            *blob.read.write().unwrap_or_else(PoisonError::into_inner) = reader(offset, blob.bytes);
            offset += blob.bytes as u64;
        }
    }

    /// Whether any record of a month is kept.
    #[must_use]
    pub fn has_records(&self, month: Month) -> bool {
        self.segments.values().any(|segment| segment.month == month)
            || self.journal.values().any(|record| record.month() == month)
    }

    /// Visits a month's records in the order of their posting. Blocks on the disk.
    ///
    /// # Errors
    /// When a segment cannot be read or is corrupt.
    pub fn records(&self, month: Month, visit: impl FnMut(Record)) -> io::Result<()> {
        self.scan(
            |segment| segment.month == month,
            |record| record.month() == month,
            visit,
        )
    }

    /// Returns a lease's records of every month, in the order of their posting. Blocks on the disk.
    ///
    /// # Errors
    /// When a segment cannot be read or is corrupt.
    pub fn records_of(&self, lease: LeaseId) -> io::Result<Vec<Record>> {
        let mut found = Vec::new();
        let spans = |segment: &Segment| {
            segment
                .leases
                .is_some_and(|(lowest, highest)| (lowest..=highest).contains(&lease))
        };
        self.scan(
            spans,
            |record| record.lease() == Some(lease),
            |record| found.push(record),
        )?;
        Ok(found)
    }

    fn scan(
        &self,
        may_hold: impl Fn(&Segment) -> bool,
        wanted: impl Fn(&Record) -> bool,
        mut visit: impl FnMut(Record),
    ) -> io::Result<()> {
        for (number, segment) in self.segments.iter().filter(|(_, segment)| may_hold(segment)) {
            self.unseal(*number, segment)?
                .into_iter()
                .filter(&wanted)
                .for_each(&mut visit);
        }
        let unsealed = self.journal.values().filter(|record| wanted(record));
        unsealed.for_each(|record| visit(Record::clone(record)));
        Ok(())
    }

    fn unseal(&self, number: u64, segment: &Segment) -> io::Result<Vec<Record>> {
        let corrupt = || io::Error::other(format!("billing segment {number} of {} is corrupt", segment.month));
        let frame = self.blobs.get(&number).ok_or_else(corrupt)?.frame()?;
        let deflated = frame
            .get(frame::HEADER_BYTES + size_of::<u64>()..)
            .ok_or_else(corrupt)?;
        let mut uncompressed = Vec::new();
        DeflateDecoder::new(deflated).read_to_end(&mut uncompressed)?;
        if *blake3::hash(&uncompressed).as_bytes() != segment.digest.0 {
            return Err(corrupt());
        }
        let mut records: Vec<Record> = frame::decode_payload(&uncompressed).map_err(io::Error::other)?;
        // Drop the availability records of months that a clock rewind undid: that time never passed.
        records
            .retain(|record| !matches!(record, Record::Lease(row) if row.month != segment.month && row.bill.is_none()));
        for record in &mut records {
            match record {
                Record::Entry(entry) => entry.month = segment.month,
                Record::Lease(lease) => lease.month = segment.month,
                Record::Invoice(head) => head.month = segment.month,
                Record::Owner(owner) => owner.month = segment.month,
                Record::Parent(parent) => parent.month = segment.month,
            }
        }
        // The invoices of a month that has reopened are void.
        if Some(segment.month) == self.month() {
            records.retain(|record| !matches!(record, Record::Invoice(_)));
        }
        Ok(records)
    }
}
