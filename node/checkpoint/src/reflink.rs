//! Copies between files inside the kernel. XFS, Btrfs and ZFS then share the blocks instead of writing them again.

use std::fs::File;
use std::io;

/// Only whole blocks are shared, so data must lie at the same offset within a block in both files.
pub(crate) const BLOCK_BYTES: u64 = 4096;
/// Below this size, writing the data is faster than a reflink.
pub(crate) const REFLINK_BYTES_MIN: u64 = 256 << 10;

pub(crate) fn copy(from: &File, mut offset: u64, to: &File, mut at: u64, bytes: u64) -> io::Result<()> {
    let end = offset + bytes;
    // The kernel shares nothing of a range that is not aligned.
    for stop in [
        offset.next_multiple_of(BLOCK_BYTES).min(end),
        end - end % BLOCK_BYTES,
        end,
    ] {
        while offset < stop {
            let length = (stop - offset) as usize;
            if rustix::fs::copy_file_range(from, Some(&mut offset), to, Some(&mut at), length)? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
    }
    Ok(())
}
