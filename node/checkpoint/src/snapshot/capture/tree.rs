//! A captured tree: its listing with what was read of each entry, as rows or as an index.

use std::collections::HashMap;

use holdfast_base::share::{LIST_MEMORY, Share};
use rustix::fs::FileType;

use super::Source;
use super::index::{Body, Index, Read, Record};
use crate::listing::{Entry, Listing, Time};
use crate::snapshot::{Content, Row, find};

/// No file has this time.
const UNKNOWN_TIME: Time = (i64::MIN, u32::MAX);

/// A tree whose data is stored.
pub struct Tree {
    /// The last pass's listing. If the capture is consistent, each entry has a row.
    pub listing: Listing,
    /// One for each entry.
    pub(super) read: Vec<Read>,
    pub(super) memory: Share,
}

pub(super) fn index_of(listing: &Listing, read: Vec<Read>) -> Index {
    let records = listing.entries.iter().zip(read).filter_map(|(entry, read)| match read {
        Read::Body(body, is_valid) => Some(Record {
            stamp: entry.stat.stamp,
            body,
            is_valid,
        }),
        _ => None,
    });
    records.collect()
}

impl Tree {
    /// Describes a tree without reading it. An entry that has changed since it was indexed gets no content and no time.
    pub fn recall(mut listing: Listing, mut index: Index) -> Self {
        let mut originals = HashMap::new();
        let read = listing
            .entries
            .iter_mut()
            .enumerate()
            .map(|(position, Entry { stat, .. })| {
                if stat.kind == FileType::RegularFile && stat.has_links {
                    let original = *originals.entry(stat.stamp).or_insert(position);
                    if original != position {
                        return Read::Link(original);
                    }
                }
                let body = index.take(stat.stamp, |_| true);
                if body.is_none() {
                    stat.stamp.modified = UNKNOWN_TIME;
                }
                Read::Body(body.unwrap_or_default(), true)
            });
        Self {
            read: read.collect(),
            memory: LIST_MEMORY.empty(listing.memory.party()),
            listing,
        }
    }

    /// Whether [`Self::recall`] knew a row's entry.
    pub fn is_recalled(row: &Row) -> bool {
        row.modified != UNKNOWN_TIME
    }

    /// Returns the index records of a tree that has just been restored from `rows`.
    pub fn restored(listing: &Listing, rows: &[Row]) -> impl Iterator<Item = Record> {
        listing.entries.iter().filter_map(|Entry { path, stat, .. }| {
            let row = find(rows, path).filter(|row| !matches!(row.content, Content::HardLink(_)))?;
            let body = Body {
                bytes: if let Content::File(bytes, _) = row.content {
                    bytes
                } else {
                    0
                },
                extents: row.extents().into(),
                attributes: row.attributes.clone().into(),
            };
            Some(Record {
                stamp: stat.stamp,
                body,
                is_valid: true,
            })
        })
    }

    /// Returns the body of the entry at a position, or that of the file which it links to.
    pub(crate) fn body(&self, position: usize) -> Option<&Body> {
        match &self.read[position] {
            Read::Gone => None,
            Read::Link(original) => self.body(*original),
            Read::Body(body, _) => Some(body),
        }
    }

    /// The records from which the next capture can begin.
    pub fn records(&self) -> impl Iterator<Item = Record> {
        let entries = self.listing.entries.iter().zip(&self.read);
        entries.filter_map(|(entry, read)| match read {
            Read::Body(body, is_valid) => Some(Record {
                stamp: entry.stat.stamp,
                body: body.clone(),
                is_valid: *is_valid,
            }),
            _ => None,
        })
    }

    pub(crate) fn into_index(self) -> Index {
        index_of(&self.listing, self.read)
    }

    /// Builds the rows one by one, and frees what they are made of.
    pub fn into_rows(self, source: &impl Source) -> impl Iterator<Item = Row> {
        let Listing { entries, memory, .. } = self.listing;
        let originals = self.read.iter().filter_map(|read| match read {
            Read::Link(original) => Some(*original),
            _ => None,
        });
        let mut paths = HashMap::new();
        for original in originals {
            paths.entry(original).or_insert_with(|| entries[original].path.clone());
        }
        let memory = (memory, self.memory);
        entries.into_iter().zip(self.read).filter_map(move |(entry, read)| {
            let (_held, Entry { path, stat, target, .. }) = (&memory, entry);
            let (content, attributes) = match read {
                Read::Gone => return None,
                Read::Link(original) => (Content::HardLink(paths[&original].clone()), Vec::new()),
                Read::Body(body, _) => {
                    let content = match stat.kind {
                        FileType::RegularFile => Content::File(body.bytes, body.extents.into()),
                        FileType::Directory => Content::Directory,
                        FileType::Symlink => Content::Symlink(target),
                        FileType::Fifo => Content::Fifo,
                        _ => Content::Whiteout,
                    };
                    (content, body.attributes.into())
                }
            };
            Some(Row {
                uid: source.owner(stat.owner.0),
                gid: source.owner(stat.owner.1),
                modified: stat.stamp.modified,
                attributes,
                ..Row::new(path, content, stat.mode)
            })
        })
    }
}
