//! Snapshot encoding of the state: a sequence of checksummed frames, each with a batch of entries from one map.
//!
//! Maps are written in key order, so equal states encode to equal bytes. Decoding is all or nothing.

use std::io;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
pub use holdfast_proto::backup::DecodeError;
use holdfast_proto::frame::{self, FrameError, HEADER_BYTES};
use holdfast_proto::preemption::Preemption;
use rkyv::api::high::{HighDeserializer, HighSerializer, HighValidator};
use rkyv::bytecheck::CheckBytes;
use rkyv::rancor::Error;
use rkyv::ser::allocator::ArenaHandle;
use rkyv::util::AlignedVec;

use super::billing::{SEGMENT_KIND, book_maps};
use super::gate::gate_maps;
use super::map::Map;
use super::state::{ClusterState, Position, State};

/// Frame kinds. Numbers are never reused.
mod kind {
    use holdfast_proto::frame::kind::DISK;

    pub(super) const HEAD: u16 = DISK + 0x100;
    pub(super) const NODES: u16 = DISK + 0x101;
    pub(super) const DEVICES: u16 = DISK + 0x102;
    pub(super) const LEASES: u16 = DISK + 0x103;
    pub(super) const LIMITS: u16 = DISK + 0x110;
    pub(super) const USAGE: u16 = DISK + 0x111;
    pub(super) const ENDED: u16 = DISK + 0x105;
    pub(super) const TENANTS: u16 = DISK + 0x106;
    pub(super) const ACCESS_TOKENS: u16 = DISK + 0x107;
    pub(super) const JOIN_TOKENS: u16 = DISK + 0x108;
    pub(super) const TARIFFS: u16 = DISK + 0x109;
    pub(super) const REQUESTS: u16 = DISK + 0x10a;
    pub(super) const CONDITIONS: u16 = DISK + 0x10b;
    pub(super) const DRAINS: u16 = DISK + 0x10c;
    pub(super) const SUBSCRIPTIONS: u16 = DISK + 0x10d;
    pub(super) const RESERVATIONS: u16 = DISK + 0x120;
    pub(super) const DISPLACED: u16 = DISK + 0x121;
    pub(super) const SIZES: u16 = DISK + 0x122;
    pub(super) const PREEMPTION: u16 = DISK + 0x123;
    pub(super) const LABELS: u16 = DISK + 0x124;
    pub(super) const RESERVED_WITH: u16 = DISK + 0x125;
    pub(super) const FIELDS: u16 = DISK + 0x126;
    pub(super) const SERVICES: u16 = DISK + 0x127;
    /// The first map of the gates; up to seven follow.
    pub(super) const GATES: u16 = DISK + 0x128;
    /// The header of the billing state. Its maps follow, skipping [`super::SEGMENT_KIND`].
    pub(super) const BOOKS: u16 = DISK + 0x130;
    pub(super) const END: u16 = DISK + 0x10f;
    pub(super) const WEBHOOKS: u16 = DISK + 0x118;
}

/// Small enough that a frame stays under its size limit even if every entry holds the largest command.
const ENTRIES_PER_FRAME: usize = 128;

/// Receives encoded frames in order.
trait Sink<E>: FnMut(&[u8]) -> Result<(), E> {}

impl<E, F: FnMut(&[u8]) -> Result<(), E>> Sink<E> for F {}

fn encode_map<K, V, T, E>(
    out: &mut impl Sink<E>,
    kind: u16,
    map: &Map<K, V>,
    to_stored: impl Fn(&V) -> T,
) -> Result<(), E>
where
    K: Clone,
    Vec<(K, T)>: for<'a> rkyv::Serialize<HighSerializer<AlignedVec, ArenaHandle<'a>, Error>>,
{
    let mut entries = map.iter();
    loop {
        let batch: Vec<(K, T)> = entries
            .by_ref()
            .take(ENTRIES_PER_FRAME)
            .map(|(key, value)| (key.clone(), to_stored(value)))
            .collect();
        if batch.is_empty() {
            return Ok(());
        }
        encode_entries(out, kind, batch)?;
    }
}

/// Splits entries that are too large to be read back together, such as spot leases with months of price changes.
fn encode_entries<T, E>(out: &mut impl Sink<E>, kind: u16, mut entries: Vec<T>) -> Result<(), E>
where
    Vec<T>: for<'a> rkyv::Serialize<HighSerializer<AlignedVec, ArenaHandle<'a>, Error>>,
{
    match frame::encode(kind, &entries) {
        whole if whole.len() <= holdfast_proto::limits::FRAME_BYTES_MAX || entries.len() == 1 => return out(&whole),
        _ => {}
    }
    let rest = entries.split_off(entries.len() / 2);
    encode_entries(out, kind, entries)?;
    encode_entries(out, kind, rest)
}

fn decode_entries<K, V, T>(map: &mut Map<K, V>, payload: &[u8], from_stored: impl Fn(T) -> V) -> Result<(), FrameError>
where
    K: Ord + Clone,
    V: Clone,
    Vec<(K, T)>: rkyv::Archive,
    <Vec<(K, T)> as rkyv::Archive>::Archived:
        for<'a> CheckBytes<HighValidator<'a, Error>> + rkyv::Deserialize<Vec<(K, T)>, HighDeserializer<Error>>,
{
    let entries = frame::decode_payload::<Vec<(K, T)>>(payload)?;
    map.append(
        entries
            .into_iter()
            .map(|(key, value)| (key, from_stored(value)))
            .collect(),
    );
    Ok(())
}

impl State {
    /// Encodes the whole state.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let mut out = BytesMut::new();
        let Ok(()) = self.encode_into(|frame| {
            out.extend_from_slice(frame);
            Ok::<(), std::convert::Infallible>(())
        });
        out.freeze()
    }

    /// Encodes the state frame by frame, so that a large state is never in memory twice.
    ///
    /// If a billing segment cannot be read, the bytes end there and do not decode.
    ///
    /// # Errors
    /// The first one that `out` returns.
    pub fn encode_into<E>(&self, out: impl FnMut(&[u8]) -> Result<(), E>) -> Result<(), E> {
        self.try_encode_into(out).map(drop)
    }

    /// Like [`Self::encode_into`]; the inner error is that of a billing segment which cannot be read.
    pub(crate) fn try_encode_into<E>(&self, mut out: impl FnMut(&[u8]) -> Result<(), E>) -> Result<io::Result<()>, E> {
        self.encode_maps(&mut out)?;
        if let Some(head) = &self.books.head {
            out(&frame::encode(kind::BOOKS, head))?;
        }
        macro_rules! write {
            ($offset:literal, $map:ident) => {
                encode_map(&mut out, kind::BOOKS + $offset, &self.books.$map, Clone::clone)?;
            };
        }
        book_maps!(write);
        for blob in self.books.blobs.values() {
            match blob.frame() {
                Ok(frame) => out(&frame)?,
                Err(error) => return Ok(Err(error)),
            }
        }
        out(&frame::encode_payload(kind::END, &[])).map(Ok)
    }

    fn encode_maps<E>(&self, out: &mut impl Sink<E>) -> Result<(), E> {
        out(&frame::encode(kind::HEAD, &(self.applied, self.cluster.clone())))?;
        encode_map(out, kind::NODES, &self.nodes, |node| (**node).clone())?;
        encode_map(out, kind::DEVICES, &self.devices, |slot| (**slot).clone())?;
        encode_map(out, kind::LEASES, &self.leases, |lease| (**lease).clone())?;
        encode_map(out, kind::CONDITIONS, &self.conditions, |conditions| {
            (**conditions).clone()
        })?;
        encode_map(out, kind::RESERVATIONS, &self.reservations, |one| (**one).clone())?;
        encode_map(out, kind::RESERVED_WITH, &self.reserved_with, |conditions| {
            (**conditions).clone()
        })?;
        encode_map(out, kind::DISPLACED, &self.displaced, Clone::clone)?;
        encode_map(out, kind::SIZES, &self.sizes, |size| *size)?;
        if let Some(terms) = &self.preemption {
            out(&frame::encode(kind::PREEMPTION, terms))?;
        }
        encode_map(out, kind::LABELS, &self.labels, |labels| (**labels).clone())?;
        encode_map(out, kind::DRAINS, &self.drains, |drain| *drain)?;
        encode_map(out, kind::ENDED, &self.ended, |lease| *lease)?;
        encode_map(out, kind::TENANTS, &self.tenants, |tenant| *tenant)?;
        encode_map(out, kind::LIMITS, &self.limits, |limits| (**limits).clone())?;
        encode_map(out, kind::USAGE, &self.usage, |usage| *usage)?;
        encode_map(out, kind::ACCESS_TOKENS, &self.access_tokens, |access| {
            (**access).clone()
        })?;
        encode_map(out, kind::JOIN_TOKENS, &self.join_tokens, |join| (**join).clone())?;
        encode_map(out, kind::SUBSCRIPTIONS, &self.subscriptions, |one| (**one).clone())?;
        encode_map(out, kind::WEBHOOKS, &self.webhooks, |hook| (**hook).clone())?;
        encode_map(out, kind::TARIFFS, &self.tariffs, |tariff| (**tariff).clone())?;
        encode_map(out, kind::REQUESTS, &self.requests, Clone::clone)?;
        // One service per frame, because each holds several templates.
        for (name, service) in self.services.iter() {
            out(&frame::encode(
                kind::SERVICES,
                &vec![(name.clone(), (**service).clone())],
            ))?;
        }
        macro_rules! write {
            ($offset:literal, $map:ident) => {
                encode_map(out, kind::GATES + $offset, &self.books.gates.$map, Clone::clone)?;
            };
        }
        gate_maps!(write);
        encode_map(out, kind::FIELDS, &self.fields, |fields| (**fields).clone())
    }

    /// Decodes a state.
    ///
    /// # Errors
    /// [`DecodeError`] if the input is corrupt or truncated, or has unknown frames or trailing bytes.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let mut state = Self::default();
        let mut at = 0;
        loop {
            let (start, rest) = (at, &bytes[at..]);
            let length = frame_length(rest).ok_or(DecodeError::Truncated { at: bytes.len() })?;
            let wrap = |source| DecodeError::Frame { at: start, source };
            let (kind, payload) = frame::open(&rest[..length]).map_err(wrap)?;
            at += length;
            if kind == kind::END {
                let extra = bytes.len() - at;
                state.reindex();
                return if extra == 0 {
                    Ok(state)
                } else {
                    Err(DecodeError::Trailing { extra })
                };
            }
            let known = state.decode_frame(kind, payload).map_err(wrap)?;
            if !known {
                return Err(DecodeError::Kind { at: start, kind });
            }
        }
    }

    /// Decodes one frame into the state. Returns false if its kind is unknown.
    fn decode_frame(&mut self, kind: u16, payload: &[u8]) -> Result<bool, FrameError> {
        match kind {
            kind::HEAD => {
                (self.applied, self.cluster) = frame::decode_payload::<(Position, ClusterState)>(payload)?;
            }
            kind::NODES => decode_entries(&mut self.nodes, payload, Arc::new)?,
            kind::DEVICES => decode_entries(&mut self.devices, payload, Arc::new)?,
            kind::LEASES => decode_entries(&mut self.leases, payload, Arc::new)?,
            kind::CONDITIONS => decode_entries(&mut self.conditions, payload, Arc::new)?,
            kind::RESERVATIONS => decode_entries(&mut self.reservations, payload, Arc::new)?,
            kind::RESERVED_WITH => decode_entries(&mut self.reserved_with, payload, Arc::new)?,
            kind::DISPLACED => decode_entries(&mut self.displaced, payload, |cause| cause)?,
            kind::SIZES => decode_entries(&mut self.sizes, payload, |size| size)?,
            kind::PREEMPTION => self.preemption = Some(frame::decode_payload::<Preemption>(payload)?),
            kind::LABELS => decode_entries(&mut self.labels, payload, Arc::new)?,
            kind::DRAINS => decode_entries(&mut self.drains, payload, |drain| drain)?,
            kind::ENDED => decode_entries(&mut self.ended, payload, |lease| lease)?,
            kind::TENANTS => decode_entries(&mut self.tenants, payload, |tenant| tenant)?,
            kind::LIMITS => decode_entries(&mut self.limits, payload, Arc::new)?,
            kind::USAGE => decode_entries(&mut self.usage, payload, |usage| usage)?,
            kind::ACCESS_TOKENS => decode_entries(&mut self.access_tokens, payload, Arc::new)?,
            kind::JOIN_TOKENS => decode_entries(&mut self.join_tokens, payload, Arc::new)?,
            kind::SUBSCRIPTIONS => decode_entries(&mut self.subscriptions, payload, Arc::new)?,
            kind::WEBHOOKS => decode_entries(&mut self.webhooks, payload, Arc::new)?,
            kind::TARIFFS => decode_entries(&mut self.tariffs, payload, Arc::new)?,
            kind::REQUESTS => decode_entries(&mut self.requests, payload, |outcome| outcome)?,
            kind::SERVICES => decode_entries(&mut self.services, payload, Arc::new)?,
            kind::FIELDS => decode_entries(&mut self.fields, payload, Arc::new)?,
            kind::BOOKS => self.books.head = Some(frame::decode_payload(payload)?),
            SEGMENT_KIND => self.books.take_segment(payload)?,
            _ => {
                macro_rules! read {
                    ($offset:literal, $map:ident) => {
                        if kind == kind::BOOKS + $offset {
                            return decode_entries(&mut self.books.$map, payload, |value| value).map(|()| true);
                        }
                    };
                }
                book_maps!(read);
                macro_rules! read_gates {
                    ($offset:literal, $map:ident) => {
                        if kind == kind::GATES + $offset {
                            return decode_entries(&mut self.books.gates.$map, payload, |value| value).map(|()| true);
                        }
                    };
                }
                gate_maps!(read_gates);
                return Ok(false);
            }
        }
        Ok(true)
    }
}

/// Returns the length of the first frame in `bytes`, or `None` if it is truncated.
fn frame_length(bytes: &[u8]) -> Option<usize> {
    let head = bytes.first_chunk::<HEADER_BYTES>()?;
    // Bytes 8..12 of the header hold the payload length.
    let payload = u32::from_le_bytes([head[8], head[9], head[10], head[11]]) as usize;
    let length = HEADER_BYTES.checked_add(payload)?;
    (length <= bytes.len()).then_some(length)
}
