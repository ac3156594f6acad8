//! What a tree costs a node, whatever its shape. Quotas, bills and the scratch limit all use this.

use std::io;
use std::path::{Component, Path};

use holdfast_proto::job::FileEntry;

/// An entry takes an inode and up to a block.
pub const ENTRY_BYTES: u64 = 4 << 10;
/// So many entries are free, so that a few files have the size of their data.
const FREE_ENTRIES: u64 = 64;
/// An entry's cost includes this much of its path, link target, attributes and list of chunks.
const INCLUDED_TEXT_BYTES: u64 = 256;
/// A reference to a chunk, in a list.
const CHUNK_TEXT_BYTES: u64 = 48;
/// This much data includes one more byte of text, so that the references to whole blocks are free.
const DATA_PER_TEXT_BYTE: u64 = 64;
/// A node holds a tree's list in memory, which these two limits bound.
pub const ENTRIES_MAX: u64 = 4_000_000;
const LONG_TEXT_BYTES_MAX: u64 = 128 << 20;

/// The cost of a tree, or of the part that has been read or written so far.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Cost {
    /// Files, directories and links.
    pub entries: u64,
    /// The contents of files.
    pub data_bytes: u64,
    /// Paths, link targets, attributes and references to chunks.
    pub text_bytes: u64,
    /// The text that entries do not include.
    long_text_bytes: u64,
}

impl Cost {
    /// Adds an entry with this much of path, link target and attributes, and this much data in so many chunks.
    pub fn add(&mut self, text_bytes: usize, data_bytes: u64, chunks: usize) {
        let text_bytes = text_bytes as u64 + chunks as u64 * CHUNK_TEXT_BYTES;
        self.entries += 1;
        self.data_bytes = self.data_bytes.saturating_add(data_bytes);
        self.text_bytes += text_bytes;
        self.long_text_bytes += text_bytes.saturating_sub(INCLUDED_TEXT_BYTES + data_bytes / DATA_PER_TEXT_BYTE);
    }

    /// Adds an entry of a bundle, without the directories that it implies.
    pub fn add_stored(&mut self, entry: &FileEntry) {
        let text_bytes = entry.path.len() + entry.link.as_ref().map_or(0, String::len);
        self.add(text_bytes, entry.bytes(), entry.chunks.len());
    }

    /// The cost of a bundle, with the directories that its paths imply.
    #[must_use]
    pub fn of(entries: &[FileEntry]) -> Self {
        fn names(path: &Path) -> impl Iterator<Item = Component<'_>> {
            path.components().filter(|name| *name != Component::CurDir)
        }
        let mut paths = Vec::from_iter(entries.iter().map(|entry| Path::new(&entry.path)));
        paths.sort_unstable_by(|a, b| names(a).cmp(names(b)));
        let (mut cost, mut last) = (Self::default(), Path::new(""));
        entries.iter().for_each(|entry| cost.add_stored(entry));
        for path in paths {
            let known = names(path).zip(names(last)).take_while(|(a, b)| a == b).count();
            for implied in names(path.parent().unwrap_or(path)).skip(known) {
                cost.add(implied.as_os_str().len(), 0, 0);
            }
            last = path;
        }
        cost
    }

    /// What it costs beside its data.
    #[must_use]
    pub fn overhead_bytes(&self) -> u64 {
        self.entries.saturating_sub(FREE_ENTRIES) * ENTRY_BYTES + self.long_text_bytes
    }

    /// What it costs in all.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.data_bytes.saturating_add(self.overhead_bytes())
    }

    /// Fails with [`io::ErrorKind::FileTooLarge`] if no node would keep the tree.
    pub fn check(&self) -> io::Result<()> {
        let excess = if self.entries > ENTRIES_MAX {
            format!("more than {ENTRIES_MAX} files")
        } else if self.long_text_bytes > LONG_TEXT_BYTES_MAX {
            let mib = LONG_TEXT_BYTES_MAX >> 20;
            format!("more than {mib} MiB of long paths, link targets and attributes")
        } else {
            return Ok(());
        };
        Err(io::Error::new(io::ErrorKind::FileTooLarge, excess))
    }
}

#[cfg(test)]
mod tests {
    use holdfast_proto::checkpoint::Chunk;

    use super::*;

    fn entry(path: &str, link: usize, chunks: &[u32]) -> FileEntry {
        let chunk = |bytes: &u32| Chunk {
            digest: Default::default(),
            bytes: *bytes,
        };
        FileEntry {
            path: path.to_owned(),
            mode: 0o644,
            modified_s: 0,
            link: (link > 0).then(|| "t".repeat(link)),
            chunks: chunks.iter().map(chunk).collect(),
        }
    }

    #[test]
    fn each_directory_counts_once_however_it_is_spelled() {
        let paths = ["a/b/c", "./a//b/d", "a/", "a-b/c", "e/f/", "g"];
        assert_eq!(Cost::of(&paths.map(|path| entry(path, 0, &[]))).entries, 6 + 3);
    }

    #[test]
    fn only_many_entries_and_long_text_cost_more_than_their_data() {
        let deep = "d/".repeat(99) + "f";
        for (entry, overhead) in [
            (entry("weights", 0, &[1 << 20; 5_000]), 0),
            (entry(&deep, 0, &[]), 36 * ENTRY_BYTES),
            (entry("link", 4_000, &[]), 4_004 - 256),
            (entry("f", 0, &[1; 640]), 1 + 640 * 48 - 256 - 10),
        ] {
            let cost = Cost::of(std::slice::from_ref(&entry));
            assert_eq!((cost.overhead_bytes(), cost.data_bytes), (overhead, entry.bytes()));
        }
    }

    #[test]
    fn long_text_is_limited_sooner_than_ordinary_paths() {
        let entries_until_limit = |text_bytes| {
            let mut cost = Cost::default();
            while cost.check().is_ok() {
                cost.add(text_bytes, 0, 0);
            }
            cost.entries - 1
        };
        assert_eq!([250, (64 << 10) + 256].map(entries_until_limit), [ENTRIES_MAX, 2_048]);
    }
}
