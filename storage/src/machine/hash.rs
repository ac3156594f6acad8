//! The state hash: a digest of all state that is derived from the public event stream.
//!
//! It depends only on the maps' entries, so replaying the log, loading a snapshot and folding the stream all give the
//! same hash. Each map caches sums of digests in its tree nodes, so the cost is proportional to the changes since the
//! last hash.

use std::cell::RefCell;

use holdfast_proto::id::Digest;
use rkyv::api::high::HighSerializer;
use rkyv::rancor::Error;
use rkyv::ser::allocator::ArenaHandle;
use rkyv::util::AlignedVec;

use super::billing::book_maps;
use super::gate::gate_maps;
use super::map::{Map, Sum};
use super::state::State;

/// Initial buffer capacity, enough for most values.
const VALUE_BYTES: usize = 1024;

/// A reusable buffer for serializing values deterministically.
///
/// A new, empty buffer per value would cost twice as much as the digest: rkyv writes zero bytes of padding to its
/// unmapped address, which is slow on AVX-512 processors.
struct Scratch(RefCell<AlignedVec>);

impl Scratch {
    fn new() -> Self {
        Self(RefCell::new(AlignedVec::with_capacity(VALUE_BYTES)))
    }

    /// Serializes a value and passes its bytes to the closure.
    fn with_bytes<T, R>(&self, value: &T, read: impl FnOnce(&[u8]) -> R) -> R
    where
        T: for<'a> rkyv::Serialize<HighSerializer<AlignedVec, ArenaHandle<'a>, Error>>,
    {
        let mut buffer = self.0.take();
        buffer.clear();
        let bytes = rkyv::api::high::to_bytes_in::<_, Error>(value, buffer).expect("plain values always serialise");
        let result = read(&bytes);
        self.0.replace(bytes);
        result
    }

    fn digest<T>(&self, value: &T) -> Sum
    where
        T: for<'a> rkyv::Serialize<HighSerializer<AlignedVec, ArenaHandle<'a>, Error>>,
    {
        self.with_bytes(value, |bytes| Sum::of(blake3::hash(bytes).as_bytes()))
    }
}

fn sum<K, V>(map: &Map<K, V>, digest: impl Fn(&K, &V) -> Sum) -> [u8; 32] {
    let Sum(lanes) = map.sum(&digest);
    let mut out = [0; 32];
    for (chunk, lane) in out.as_chunks_mut().0.iter_mut().zip(lanes) {
        *chunk = lane.to_le_bytes();
    }
    out
}

fn owned<K: Clone, V: Clone>(key: &K, value: &V) -> (K, V) {
    (key.clone(), value.clone())
}

impl State {
    /// Returns the digest of the state, excluding `applied`.
    #[must_use]
    pub fn hash(&self) -> Digest {
        let scratch = Scratch::new();
        let mut hasher = blake3::Hasher::new();
        scratch.with_bytes(&self.cluster, |bytes| {
            hasher.update(bytes);
        });
        // The key is hashed only if the value does not contain it.
        hasher.update(&sum(&self.nodes, |_, node| scratch.digest(&**node)));
        hasher.update(&sum(&self.devices, |_, slot| scratch.digest(&**slot)));
        hasher.update(&sum(&self.leases, |_, lease| scratch.digest(&**lease)));
        hasher.update(&sum(&self.ended, |at, lease| scratch.digest(&(*at, *lease))));
        hasher.update(&sum(&self.tenants, |name, tenant| {
            scratch.digest(&(name.clone(), *tenant))
        }));
        hasher.update(&sum(&self.access_tokens, |_, access| scratch.digest(&**access)));
        hasher.update(&sum(&self.join_tokens, |_, join| scratch.digest(&**join)));
        hasher.update(&sum(&self.tariffs, |_, tariff| scratch.digest(&**tariff)));
        hasher.update(&sum(&self.requests, |name, outcome| {
            scratch.digest(&(*name, outcome.clone()))
        }));
        self.hash_optional_parts(&scratch, &mut hasher);
        if !self.fields.is_empty() {
            hasher.update(b"fields");
            hasher.update(&sum(&self.fields, |entity, fields| {
                scratch.digest(&(entity.clone(), (**fields).clone()))
            }));
        }
        if !self.services.is_empty() {
            hasher.update(b"services");
            hasher.update(&sum(&self.services, |name, service| {
                scratch.digest(&owned(name, &**service))
            }));
        }
        self.hash_books(&scratch, &mut hasher);
        macro_rules! add {
            ($offset:literal, $map:ident) => {
                if !self.books.gates.$map.is_empty() {
                    hasher.update(&[b'g', $offset]);
                    hasher.update(&sum(&self.books.gates.$map, |key, value| {
                        scratch.digest(&owned(key, value))
                    }));
                }
            };
        }
        gate_maps!(add);
        Digest(*hasher.finalize().as_bytes())
    }

    fn hash_books(&self, scratch: &Scratch, hasher: &mut blake3::Hasher) {
        let Some(head) = &self.books.head else { return };
        scratch.with_bytes(head, |bytes| {
            hasher.update(bytes);
        });
        macro_rules! add {
            ($offset:literal, $map:ident) => {
                // Older builds lack the maps above 14. Skip those while they are empty, so that the hashes match.
                let is_optional = $offset > 14;
                if !(is_optional && self.books.$map.is_empty()) {
                    hasher.update(if is_optional { &[$offset][..] } else { &[] });
                    hasher.update(&sum(&self.books.$map, |key, value| {
                        scratch.digest(&owned(key, value))
                    }));
                }
            };
        }
        book_maps!(add);
    }

    /// Hashes the parts that older builds lack. Empty ones are skipped, so that the hashes match.
    fn hash_optional_parts(&self, scratch: &Scratch, hasher: &mut blake3::Hasher) {
        if !self.conditions.is_empty() {
            hasher.update(&sum(&self.conditions, |lease, conditions| {
                scratch.digest(&(*lease, (**conditions).clone()))
            }));
        }
        if !self.drains.is_empty() {
            hasher.update(b"drains");
            hasher.update(&sum(&self.drains, |node, drain| scratch.digest(&(*node, *drain))));
        }
        if !self.reservations.is_empty() {
            hasher.update(b"reservations");
            hasher.update(&sum(&self.reservations, |_, one| scratch.digest(&**one)));
        }
        if !self.reserved_with.is_empty() {
            hasher.update(b"reserved-with");
            hasher.update(&sum(&self.reserved_with, |reservation, conditions| {
                scratch.digest(&(*reservation, (**conditions).clone()))
            }));
        }
        if !self.displaced.is_empty() {
            hasher.update(b"displaced");
            hasher.update(&sum(&self.displaced, |lease, cause| {
                scratch.digest(&(*lease, cause.clone()))
            }));
        }
        if !self.sizes.is_empty() {
            hasher.update(b"sizes");
            hasher.update(&sum(&self.sizes, |lease, size| scratch.digest(&(*lease, *size))));
        }
        if let Some(terms) = &self.preemption {
            hasher.update(b"preemption");
            scratch.with_bytes(terms, |bytes| {
                hasher.update(bytes);
            });
        }
        if !self.labels.is_empty() {
            hasher.update(b"labels");
            hasher.update(&sum(&self.labels, |node, labels| {
                scratch.digest(&(*node, (**labels).clone()))
            }));
        }
        if !self.subscriptions.is_empty() {
            hasher.update(b"subscriptions");
            hasher.update(&sum(&self.subscriptions, |key, one| {
                scratch.digest(&(key.clone(), (**one).clone()))
            }));
        }
        if !self.webhooks.is_empty() {
            hasher.update(b"webhooks");
            hasher.update(&sum(&self.webhooks, |key, hook| {
                scratch.digest(&(key.clone(), (**hook).clone()))
            }));
        }
        if !self.limits.is_empty() {
            hasher.update(b"limits");
            hasher.update(&sum(&self.limits, |tenant, limits| {
                scratch.digest(&(tenant.clone(), (**limits).clone()))
            }));
        }
        if !self.usage.is_empty() {
            hasher.update(b"usage");
            hasher.update(&sum(&self.usage, |tenant, usage| {
                scratch.digest(&(tenant.clone(), *usage))
            }));
        }
    }
}
