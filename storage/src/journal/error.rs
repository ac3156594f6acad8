//! Journal errors.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

/// Ends the errors of a damaged replica. The daemon adds advice that fits its cluster.
#[doc(hidden)]
pub const UNTRUSTED: &str = "this replica's copy cannot be trusted";

/// An error opening a journal.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// The directory could not be created, listed or synced.
    #[error("open journal directory {}", dir.display())]
    Folder {
        /// The journal directory.
        dir: PathBuf,
        /// The I/O error.
        #[source]
        source: io::Error,
    },
    /// The disk has no space for a segment.
    #[error("no space left for a journal segment of {bytes} bytes in {}: free space on this disk and restart the node", dir.display())]
    NoSpace {
        /// The journal directory.
        dir: PathBuf,
        /// The segment size.
        bytes: u32,
        /// The I/O error.
        #[source]
        source: io::Error,
    },
    /// A segment could not be read.
    #[error("read journal segment {}", file.display())]
    Read {
        /// The segment.
        file: PathBuf,
        /// The I/O error.
        #[source]
        source: io::Error,
    },
    /// A segment could not be created or repaired.
    #[error("write journal segment {}", file.display())]
    Write {
        /// The segment.
        file: PathBuf,
        /// The I/O error.
        #[source]
        source: io::Error,
    },
    /// The segment is intact, but was written by a newer build.
    #[error("journal segment {} was written by a newer version of holdfast: {what}; upgrade and restart this node", file.display())]
    Newer {
        /// The segment.
        file: PathBuf,
        /// The unsupported version or record kind.
        what: String,
    },
    /// Previously durable data is corrupt or missing.
    #[error("journal segment {} is corrupt at byte {offset}: {what}; {UNTRUSTED}", file.display())]
    Corrupt {
        /// The segment.
        file: PathBuf,
        /// Byte offset of the corruption.
        offset: u32,
        /// Description of the corruption.
        what: String,
    },
}

/// An error writing to a journal. Any I/O failure stops the journal until it is reopened.
#[derive(Debug, thiserror::Error)]
pub enum WriteError {
    /// The disk has no space for the next segment.
    #[error(
        "no space left for the next journal segment of {bytes} bytes in {}: free space on this disk and restart the \
         node; no acknowledged data is lost", dir.display()
    )]
    NoSpace {
        /// The journal directory.
        dir: PathBuf,
        /// The segment size.
        bytes: u32,
        /// The I/O error.
        #[source]
        source: io::Error,
    },
    /// The next segment could not be created.
    #[error("prepare the next journal segment {}", file.display())]
    Prepare {
        /// The segment.
        file: PathBuf,
        /// The I/O error.
        #[source]
        source: io::Error,
    },
    /// A write failed.
    #[error("write journal segment {} at byte {offset}", file.display())]
    Write {
        /// The segment.
        file: PathBuf,
        /// Byte offset of the write.
        offset: u32,
        /// The I/O error.
        #[source]
        source: io::Error,
    },
    /// An fsync failed. It is not retried.
    #[error("sync journal segment {}; a failed sync is not retried, restart the node once the disk is healthy", file.display())]
    Sync {
        /// The segment.
        file: PathBuf,
        /// The I/O error.
        #[source]
        source: io::Error,
    },
    /// An old segment could not be removed.
    #[error("remove journal segment {}", file.display())]
    Remove {
        /// The segment.
        file: PathBuf,
        /// The I/O error.
        #[source]
        source: io::Error,
    },
    /// The record is larger than half a segment.
    #[error("record of {size} bytes exceeds the journal segment capacity of {room}")]
    TooLarge {
        /// The encoded record size in bytes.
        size: u64,
        /// The maximum record size in bytes.
        room: u32,
    },
    /// An earlier call has failed.
    #[error("the journal in {} has stopped after an earlier failure: {first}", dir.display())]
    Stopped {
        /// The journal directory.
        dir: PathBuf,
        /// The original error message.
        first: Arc<str>,
    },
}

/// An error reading a record.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    /// The record's segment has been removed since the position was taken.
    #[error("journal segment {segment} has been removed")]
    Removed {
        /// The segment's number.
        segment: u32,
    },
    /// A read failed.
    #[error("read journal segment {} at byte {offset}", file.display())]
    Read {
        /// The segment.
        file: PathBuf,
        /// The record's offset.
        offset: u32,
        /// The I/O error.
        #[source]
        source: io::Error,
    },
    /// The record is corrupt or missing.
    #[error("journal segment {} is corrupt at byte {offset}: {what}; {}", file.display(), UNTRUSTED)]
    Corrupt {
        /// The segment.
        file: PathBuf,
        /// The record's offset.
        offset: u32,
        /// Description of the corruption.
        what: &'static str,
    },
}

/// Formats an error and its source chain on one line.
pub(crate) fn describe(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut cause = error.source();
    while let Some(next) = cause {
        text.push_str(": ");
        text.push_str(&next.to_string());
        cause = next.source();
    }
    text
}
