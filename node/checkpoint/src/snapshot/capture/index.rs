//! What a capture has read of each entry, and the index of that which makes the next capture incremental.
//!
//! The listing has the rest of each row. Whole rows are built only while they are stored, because they take twice the memory.

use holdfast_proto::checkpoint::Chunk;

use crate::listing::Stamp;

/// The content and attributes of a file or a directory.
#[derive(Debug, Clone, Default, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
pub struct Body {
    pub(crate) bytes: u64,
    pub(crate) extents: Box<[(u64, Chunk)]>,
    pub(crate) attributes: Box<[(Vec<u8>, Vec<u8>)]>,
}

impl Body {
    pub(super) fn attribute_bytes(&self) -> usize {
        let bytes = |pair: &(Vec<u8>, Vec<u8>)| size_of_val(pair) + pair.0.len() + pair.1.len();
        self.attributes.iter().map(bytes).sum()
    }
}

/// The result of reading one entry of a listing.
#[derive(Debug, Default)]
pub(super) enum Read {
    /// The workload has removed or replaced it.
    #[default]
    Gone,
    /// Another name for the entry at this position.
    Link(usize),
    /// Its body, and whether that is known to be valid for the entry's stamp.
    Body(Body, bool),
}

/// An entry of an [`Index`].
#[derive(Debug, Clone, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
pub struct Record {
    pub(super) stamp: Stamp,
    pub(super) body: Body,
    /// The body is that of this stamp. Otherwise it only shows how the file has changed since.
    pub(super) is_valid: bool,
}

/// The records of the last capture or pass, by stamp and so by inode.
#[derive(Default)]
pub struct Index(Vec<Record>);

impl FromIterator<Record> for Index {
    fn from_iter<I: IntoIterator<Item = Record>>(records: I) -> Self {
        let mut records = Vec::from_iter(records);
        records.sort_unstable_by_key(|record| record.stamp);
        Self(records)
    }
}

impl Index {
    /// Removes the body of an unchanged entry, whatever its path is now, if `is_stored` accepts it.
    pub(super) fn take(&mut self, stamp: Stamp, is_stored: impl Fn(&Body) -> bool) -> Option<Body> {
        let at = self.0.binary_search_by_key(&stamp, |record| record.stamp).ok()?;
        let record = Some(&mut self.0[at]).filter(|record| record.is_valid && is_stored(&record.body))?;
        record.is_valid = false;
        Some(std::mem::take(&mut record.body))
    }

    /// Frees the records that have been taken, or that have no data to compare.
    pub(super) fn shrink(&mut self) {
        self.0.retain(|record| !record.body.extents.is_empty());
        self.0.shrink_to_fit();
    }

    /// Returns an earlier version of a file that has changed.
    pub(super) fn earlier(&self, inode: u64) -> Option<&Body> {
        let at = self.0.binary_search_by_key(&inode, |record| record.stamp.inode).ok()?;
        Some(&self.0[at].body)
    }
}
