//! Reads a tenant's tar archive in bounded memory.

use std::cell::Cell;
use std::io::{self, Read};

/// Most bytes between two members. The tar crate holds long names and PAX headers in memory, whatever their size.
const HEADER_BYTES_MAX: u64 = 1 << 20;

/// A reader that fails beyond a position.
pub struct BoundedReader<'a, R> {
    inner: R,
    position: u64,
    limit: &'a Cell<u64>,
}

impl<R: Read> Read for BoundedReader<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.position > self.limit.get() {
            return Err(io::Error::new(
                io::ErrorKind::FileTooLarge,
                "a header in the archive exceeds 1 MiB",
            ));
        }
        let read = self.inner.read(buffer)?;
        self.position += read as u64;
        Ok(read)
    }
}

/// Visits each member, or the error that ends the archive.
pub fn members<R: Read>(
    inner: R,
    mut visit: impl FnMut(io::Result<tar::Entry<'_, BoundedReader<'_, R>>>) -> io::Result<()>,
) -> io::Result<()> {
    let limit = Cell::new(HEADER_BYTES_MAX);
    let mut archive = tar::Archive::new(BoundedReader {
        inner,
        position: 0,
        limit: &limit,
    });
    for member in archive.entries()? {
        if let Ok(member) = &member {
            // The size of a sparse file includes its holes.
            let is_sparse = member.header().entry_type().is_gnu_sparse();
            let stored = if is_sparse {
                member.header().entry_size()?
            } else {
                member.size()
            };
            limit.set(stored.saturating_add(member.raw_file_position() + HEADER_BYTES_MAX));
        }
        visit(member)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_large_file_passes_and_an_endless_name_does_not() {
        let header = |kind, bytes| {
            let mut header = tar::Header::new_gnu();
            header.set_entry_type(kind);
            header.set_size(bytes);
            header.set_cksum();
            io::Cursor::new(header.as_bytes().to_vec())
        };
        let file = header(tar::EntryType::Regular, 4 << 20).chain(io::repeat(1).take(4 << 20));
        let name = header(tar::EntryType::GNULongName, 1 << 40).chain(io::repeat(b'a'));
        let mut sizes = Vec::new();
        let read = members(file.chain(name), |member| {
            member.map(|member| sizes.push(member.size()))
        });
        assert_eq!(
            (sizes, read.unwrap_err().kind()),
            (vec![4 << 20], io::ErrorKind::FileTooLarge)
        );
    }
}
