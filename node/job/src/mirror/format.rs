//! The persistent format of a mirror: a copy of a volume's snapshot in an object storage bucket.
//!
//! `manifests/` has a [`Manifest`] in JSON for each complete copy. `packs/` has the chunks: a table of 32-byte BLAKE3 digests, each
//! with a big-endian 32-bit length, and then their data. Every name contains a digest, so no object ever changes.

use std::{fmt, io};

use holdfast_proto::checkpoint::Chunk;
use holdfast_proto::id::Digest;
use holdfast_proto::image::Image;
use holdfast_proto::job::CHUNK_BYTES;
use holdfast_proto::time::Timestamp;
use holdfast_proto::volume::VolumeKind;
use serde::{Deserialize, Serialize};

pub(super) const VERSION: u32 = 1;
pub(super) const MANIFESTS: &str = "manifests";
pub(super) const PACKS: &str = "packs";
/// Maximum size of a pack, including its table.
pub(super) const PACK_BYTES_MAX: u64 = 16 << 20;
/// Maximum size of a manifest: enough to list the packs for 10 TiB of data.
pub(super) const MANIFEST_BYTES_MAX: usize = 64 << 20;
/// Maximum number of chunks in a manifest's packs, because their tables are held in memory.
const CHUNKS_MAX: u64 = 12_000_000;
const ENTRY_BYTES: usize = 36;

pub(super) fn damaged(what: impl fmt::Display) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("the mirror is damaged: {what}"))
}

pub(super) fn chunk_of(data: &[u8]) -> Chunk {
    Chunk {
        digest: Digest(blake3::hash(data).into()),
        bytes: data.len() as u32,
    }
}

/// The first half of a BLAKE3 digest.
pub(super) fn short_digest(data: &[u8]) -> u128 {
    u128::from_be_bytes(blake3::hash(data).as_bytes().as_chunks().0[0])
}

/// The space that chunks take in a pack.
pub(super) fn packed_bytes<'a>(chunks: impl IntoIterator<Item = &'a Chunk>) -> u64 {
    chunks
        .into_iter()
        .map(|chunk| u64::from(chunk.bytes) + ENTRY_BYTES as u64)
        .sum()
}

/// The volume that wrote a manifest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Owner {
    /// Differs after every restore or recovery of the cluster.
    pub(super) cluster: u64,
    /// The Raft log index at which the volume was created.
    pub(super) volume: u64,
}

/// A manifest's object name. Names sort from oldest to newest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ManifestName {
    /// One more than that of the newest manifest when the copy began.
    pub(super) generation: u64,
    /// A Raft log index at which its snapshot was current.
    pub(super) index: u64,
    pub(super) owner: Owner,
    pub(super) digest: u128,
}

impl fmt::Display for ManifestName {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            generation,
            index,
            owner: Owner { cluster, volume },
            digest,
        } = self;
        write!(
            out,
            "{generation:010}-{index}-{cluster:016x}-{volume}-{digest:032x}.json"
        )
    }
}

impl ManifestName {
    /// `None` for an object that is not a mirror's.
    pub(super) fn parse(text: &str) -> Option<Self> {
        let [generation, index, cluster, volume, digest] = Vec::from_iter(text.strip_suffix(".json")?.split('-'))[..]
        else {
            return None;
        };
        let name = Self {
            generation: generation.parse().ok().filter(|generation| *generation < u64::MAX)?,
            index: index.parse().ok()?,
            owner: Owner {
                cluster: u64::from_str_radix(cluster, 16).ok()?,
                volume: volume.parse().ok()?,
            },
            digest: u128::from_str_radix(digest, 16).ok()?,
        };
        (name.to_string() == text).then_some(name)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub(super) struct PackName {
    /// The generation of the manifest that the pack was written for, so that a later copy never reuses a name that is
    /// being deleted.
    pub(super) generation: u64,
    chunks: u32,
    /// The digest of the pack's table.
    digest: u128,
}

impl fmt::Display for PackName {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{:010}-{}-{:032x}", self.generation, self.chunks, self.digest)
    }
}

impl From<PackName> for String {
    fn from(name: PackName) -> Self {
        name.to_string()
    }
}

impl TryFrom<String> for PackName {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        Self::parse(&text).ok_or("invalid name of a pack")
    }
}

impl PackName {
    /// Returns the name and the table of a new pack.
    pub(super) fn of(generation: u64, chunks: &[Chunk]) -> (Self, Vec<u8>) {
        let table: Vec<_> = chunks
            .iter()
            .flat_map(|chunk| chunk.digest.0.into_iter().chain(chunk.bytes.to_be_bytes()))
            .collect();
        (
            Self {
                generation,
                chunks: chunks.len() as u32,
                digest: short_digest(&table),
            },
            table,
        )
    }

    /// `None` for an object that is not a mirror's.
    pub(super) fn parse(text: &str) -> Option<Self> {
        let [generation, chunks, digest] = Vec::from_iter(text.split('-'))[..] else {
            return None;
        };
        let name = Self {
            generation: generation.parse().ok()?,
            chunks: chunks.parse().ok()?,
            digest: u128::from_str_radix(digest, 16).ok()?,
        };
        (name.to_string() == text && (1..PACK_BYTES_MAX).contains(&(name.table_bytes() as u64))).then_some(name)
    }

    pub(super) fn table_bytes(self) -> usize {
        self.chunks as usize * ENTRY_BYTES
    }

    /// Verifies and decodes the table at the start of a pack.
    pub(super) fn table(self, pack: &[u8]) -> Option<Vec<Chunk>> {
        let table = pack
            .get(..self.table_bytes())
            .filter(|table| short_digest(table) == self.digest)?;
        let entry = |&[digest @ .., a, b, c, d]: &[u8; ENTRY_BYTES]| Chunk {
            digest: Digest(digest),
            bytes: u32::from_be_bytes([a, b, c, d]),
        };
        let chunks: Vec<_> = table.as_chunks().0.iter().map(entry).collect();
        let fits = chunks
            .iter()
            .all(|chunk| (1..=CHUNK_BYTES).contains(&(chunk.bytes as usize)))
            && packed_bytes(&chunks) <= PACK_BYTES_MAX;
        fits.then_some(chunks)
    }
}

/// Describes one complete copy of a snapshot.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Manifest {
    pub(super) version: u32,
    pub(super) kind: VolumeKind,
    /// The files are as they were at this time.
    pub(super) saved_ms: Timestamp,
    /// The root of the snapshot's hash tree. A restored copy has the same root.
    pub(super) root: Chunk,
    pub(super) image: Option<Image>,
    /// The default settings for the next time a workspace is started, as JSON that only the API reads.
    pub(super) request: String,
    /// The chunks of each segment of the snapshot's file list.
    pub(super) rows: Vec<Vec<Chunk>>,
    /// The chunks of an uploaded image's file list, in the format of `holdfast_checkpoint::bundle`.
    pub(super) archive: Vec<Chunk>,
    /// The packs that hold both file lists and every chunk that they reference.
    pub(super) packs: Vec<PackName>,
}

impl Manifest {
    pub(super) fn decode(name: ManifestName, json: &[u8]) -> io::Result<Self> {
        #[derive(Deserialize)]
        struct VersionHeader {
            version: u32,
        }
        let too_large = || {
            io::Error::other(format!(
                "a mirror is limited to {CHUNKS_MAX} chunks and a manifest of {} MiB",
                MANIFEST_BYTES_MAX >> 20
            ))
        };
        if json.len() > MANIFEST_BYTES_MAX {
            return Err(too_large());
        }
        if short_digest(json) != name.digest {
            return Err(damaged(format!("{MANIFESTS}/{name} does not match its digest")));
        }
        let malformed = |error: serde_json::Error| damaged(format!("{MANIFESTS}/{name}: {:.200}", error.to_string()));
        let VersionHeader { version } = serde_json::from_slice(json).map_err(malformed)?;
        if version != VERSION {
            return Err(io::Error::other(format!(
                "the mirror has format {version}, and this release reads only format {VERSION}"
            )));
        }
        let manifest: Self = serde_json::from_slice(json).map_err(malformed)?;
        let chunks: u64 = manifest.packs.iter().map(|pack| u64::from(pack.chunks)).sum();
        (chunks <= CHUNKS_MAX).then_some(manifest).ok_or_else(too_large)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NAME: &str = "0000000001-46-40c2650460bebf7f-35-e044cd47be7140a81d398a26ddb7ff32.json";
    const MANIFEST: &str = include_str!("manifest-v1.json");

    #[test]
    fn the_stored_format_does_not_change() {
        let manifest = Manifest::decode(ManifestName::parse(NAME).unwrap(), MANIFEST.as_bytes()).unwrap();
        assert_eq!(serde_json::to_string(&manifest).unwrap(), MANIFEST);
        let lists = [manifest.rows.concat(), manifest.archive].concat();
        let (name, table) = PackName::of(1, &lists);
        assert!(manifest.packs.contains(&name));
        assert_eq!(name.table(&table).unwrap(), lists);
    }

    #[test]
    fn damaged_oversized_and_newer_objects_are_rejected() {
        let (name, newer) = (ManifestName::parse(NAME).unwrap(), br#"{"version":2}"#);
        assert_eq!(
            Manifest::decode(name, newer).unwrap_err().kind(),
            io::ErrorKind::InvalidData
        );
        let error = Manifest::decode(
            ManifestName {
                digest: short_digest(newer),
                ..name
            },
            newer,
        )
        .unwrap_err();
        assert!(error.to_string().contains("format 2"), "{error}");
        for (bytes, count) in [(0, 1), (2 << 20, 1), (1 << 20, 16)] {
            let (name, table) = PackName::of(1, &vec![Chunk { bytes, ..chunk_of(b"") }; count]);
            assert_eq!(name.table(&table), None);
        }
        assert_eq!(
            (PackName::parse("2026-12-30"), ManifestName::parse("1-2-3-4-5.json")),
            (None, None)
        );
    }
}
