//! Decides which packs a copy reuses and writes, and which manifests stay.

use std::collections::{BTreeMap, BTreeSet};

use holdfast_proto::checkpoint::Chunk;

use super::format::{ManifestName, PACK_BYTES_MAX, packed_bytes};
use super::remote::Tables;

/// Minimum pack size, except for the last pack of a series.
const SMALL_BYTES: u64 = 4 << 20;
/// More small packs than this are merged.
const SMALL_PACKS_MAX: usize = 64;

/// Keeps the packs of which at least half is still wanted, and removes their chunks from `wanted`.
pub(super) fn reuse(tables: &mut Tables, wanted: &mut BTreeSet<Chunk>) {
    let merges = tables
        .values()
        .filter(|table| packed_bytes(*table) < SMALL_BYTES)
        .count()
        > SMALL_PACKS_MAX;
    tables.retain(|_, table| {
        let (bytes, used) = (
            packed_bytes(&*table),
            packed_bytes(table.iter().filter(|chunk| wanted.contains(chunk))),
        );
        let stays = 2 * used >= bytes && !(merges && bytes < SMALL_BYTES);
        for chunk in table.iter().filter(|_| stays) {
            wanted.remove(chunk);
        }
        stays
    });
}

/// Groups chunks into packs. Boundaries are content-defined, so a retry finds most packs uploaded even if files have
/// changed.
pub(super) fn group_into_packs(chunks: impl IntoIterator<Item = Chunk>) -> Vec<Vec<Chunk>> {
    let (mut packs, mut pack, mut bytes) = (Vec::new(), Vec::new(), 0);
    for chunk in chunks {
        let (size, hash) = (
            packed_bytes([&chunk]),
            u64::from_be_bytes(chunk.digest.0.as_chunks().0[0]),
        );
        // Beyond the minimum size, a boundary falls on average once per half of the maximum.
        if bytes + size > PACK_BYTES_MAX || (bytes >= SMALL_BYTES && hash % (PACK_BYTES_MAX / 2) < size) {
            packs.push(std::mem::take(&mut pack));
            bytes = 0;
        }
        pack.push(chunk);
        bytes += size;
    }
    packs.extend((bytes > 0).then_some(pack));
    packs
}

/// Splits sorted manifests into those to keep and those to delete, once a manifest of `generation` is complete.
///
/// Keeps the previous generation and later ones, on which a concurrent copy that can still become the newest may build.
/// Also keeps each earlier owner's last copy, which this volume must not delete.
pub(super) fn retain(names: &[ManifestName], generation: u64) -> (Vec<ManifestName>, Vec<ManifestName>) {
    let last: BTreeMap<_, _> = names.iter().map(|name| (name.owner, name)).collect();
    names
        .iter()
        .partition(|name| name.generation + 1 >= generation || last[&name.owner] == *name)
}

#[cfg(test)]
mod tests {
    use super::super::format::{Owner, PackName, chunk_of};
    use super::*;

    fn chunk(number: u32) -> Chunk {
        Chunk {
            bytes: 100_000,
            ..chunk_of(&number.to_be_bytes())
        }
    }

    #[test]
    fn small_changes_keep_garbage_packs_and_uploads_bounded() {
        let (mut files, mut tables, mut uploaded) = (Vec::from_iter((0..500).map(chunk)), Tables::new(), 0);
        for generation in 1..600 {
            files[generation as usize * 7 % 500] = chunk(500 + generation);
            let mut wanted = files.iter().copied().collect();
            reuse(&mut tables, &mut wanted);
            uploaded += wanted.len();
            tables.extend(
                group_into_packs(wanted)
                    .into_iter()
                    .map(|pack| (PackName::of(generation.into(), &pack).0, pack)),
            );
            let stored: BTreeSet<_> = tables.values().flatten().collect();
            assert!(files.iter().all(|chunk| stored.contains(chunk)));
            assert!(tables.values().flatten().count() <= 1_000 && tables.len() < 100);
        }
        assert!(uploaded < 500 + 5 * 600, "{uploaded}");
    }

    #[test]
    fn retention_keeps_concurrent_copies_their_bases_and_each_owners_last_copy() {
        let name = |(generation, index, volume)| ManifestName {
            generation,
            index,
            owner: Owner { cluster: 1, volume },
            digest: 0,
        };
        let names = [
            (1, 1, 7),
            (2, 2, 7),
            (3, 3, 8),
            (4, 4, 8),
            (4, 5, 8),
            (5, 6, 8),
            (6, 7, 8),
        ]
        .map(name);
        assert_eq!(retain(&names, 5).1, [names[0], names[2]]);
    }
}
