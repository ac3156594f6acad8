//! Decides which extents a fill reads next: those of requested files, then their neighbours', then the rest.

use std::collections::VecDeque;

use crate::rdma::READ_BYTES;

/// A request also moves this many files on each side forward. The list is sorted by path, so they are its directory's.
const NEIGHBOURS: u32 = 64;
/// Files up to this size come before larger ones, because each would cost a process a round trip.
const SMALL_BYTES: u64 = 1 << 20;
/// A smaller extent counts as this size, which bounds the files of one read.
const EXTENT_BYTES_MIN: u64 = 8 << 10;

/// The positions of a file and of one of its extents.
pub(super) type Piece = (u32, u32);

#[derive(Clone, Copy, PartialEq, Eq)]
enum Extent {
    Missing,
    Taken,
    Done,
}

struct File {
    /// The size and state of each extent.
    extents: Box<[(u32, Extent)]>,
    /// No earlier extent is missing.
    next: u32,
    left_bytes: u64,
    /// It is read by itself, so that a chunk that no node has holds back no other file.
    has_failed: bool,
}

pub(super) struct Queue {
    files: Vec<File>,
    requested: VecDeque<u32>,
    /// May list a file twice.
    rest: VecDeque<u32>,
    left_bytes: u64,
    total_bytes: u64,
}

impl Queue {
    /// Takes each file's rank, if it is read early, and the sizes of its extents.
    pub(super) fn new(files: impl Iterator<Item = (Option<u32>, impl Iterator<Item = u32>)>) -> Self {
        let mut order = Vec::new();
        let files = Vec::from_iter((0..).zip(files).map(|(position, (rank, extents))| {
            let extents = Box::<[_]>::from_iter(extents.map(|bytes| (bytes, Extent::Missing)));
            let left_bytes = extents.iter().map(|(bytes, _)| u64::from(*bytes)).sum();
            order.push((rank.is_none(), left_bytes > SMALL_BYTES, rank, position));
            File {
                extents,
                next: 0,
                left_bytes,
                has_failed: false,
            }
        }));
        order.sort_unstable();
        let total_bytes = files.iter().map(|file| file.left_bytes).sum();
        Self {
            files,
            requested: VecDeque::new(),
            rest: order.into_iter().map(|(.., position)| position).collect(),
            left_bytes: total_bytes,
            total_bytes,
        }
    }

    /// The bytes that are not done, and all bytes.
    pub(super) fn bytes(&self) -> (u64, u64) {
        (self.left_bytes, self.total_bytes)
    }

    pub(super) fn request(&mut self, position: u32) {
        let file = &self.files[position as usize];
        if file.next as usize == file.extents.len() || self.requested.contains(&position) {
            return;
        }
        self.requested.push_back(position);
        if file.has_failed {
            return;
        }
        let sides = [
            position + 1..position + 1 + NEIGHBOURS,
            position.saturating_sub(NEIGHBOURS)..position,
        ];
        let left_bytes = |at: &u32| self.files.get(*at as usize).map_or(0, |file| file.left_bytes);
        let mut neighbours = Vec::from_iter(sides.into_iter().flatten().filter(|at| left_bytes(at) > 0));
        neighbours.sort_by_key(|at| left_bytes(at) > SMALL_BYTES);
        neighbours.into_iter().rev().for_each(|at| self.rest.push_front(at));
    }

    /// Returns the extents of the next read, and none if nothing is missing. With `only_requested`, it must begin with a
    /// requested file.
    pub(super) fn take(&mut self, only_requested: bool) -> Vec<Piece> {
        let (mut pieces, mut bytes) = (Vec::new(), 0);
        loop {
            let is_requested = !self.requested.is_empty();
            let list = if is_requested {
                &mut self.requested
            } else {
                &mut self.rest
            };
            let Some(&position) = list.front().filter(|_| is_requested || !only_requested || bytes > 0) else {
                return pieces;
            };
            let file = &mut self.files[position as usize];
            if file.has_failed && bytes > 0 {
                return pieces;
            }
            while let Some((size, state)) = file.extents.get_mut(file.next as usize) {
                if *state == Extent::Missing {
                    bytes += EXTENT_BYTES_MIN.max((*size).into());
                    if bytes > READ_BYTES {
                        // Requested files take turns, so that a large one does not hold back a small one.
                        list.rotate_left(is_requested.into());
                        return pieces;
                    }
                    *state = Extent::Taken;
                    pieces.push((position, file.next));
                }
                file.next += 1;
            }
            list.pop_front();
            if file.has_failed && bytes > 0 {
                return pieces;
            }
        }
    }

    /// Whether these extents of one file are all that it lacks.
    pub(super) fn is_completed_by(&self, pieces: &[Piece]) -> bool {
        let bytes = |(file, extent): &Piece| u64::from(self.files[*file as usize].extents[*extent as usize].0);
        pieces
            .first()
            .is_some_and(|(file, _)| self.files[*file as usize].left_bytes == pieces.iter().map(bytes).sum::<u64>())
    }

    pub(super) fn finish(&mut self, (position, extent): Piece) {
        let file = &mut self.files[position as usize];
        let (bytes, state) = &mut file.extents[extent as usize];
        if std::mem::replace(state, Extent::Done) != Extent::Done {
            file.left_bytes -= u64::from(*bytes);
            self.left_bytes -= u64::from(*bytes);
        }
    }

    /// Ends a file that needs no more data.
    pub(super) fn skip(&mut self, position: u32) {
        for extent in 0..self.files[position as usize].extents.len() as u32 {
            self.finish((position, extent));
        }
    }

    /// Puts an extent that could not be read or written last.
    pub(super) fn retry(&mut self, (position, extent): Piece) {
        let file = &mut self.files[position as usize];
        if let (_, state @ Extent::Taken) = &mut file.extents[extent as usize] {
            (*state, file.next, file.has_failed) = (Extent::Missing, file.next.min(extent), true);
            if self.rest.back() != Some(&position) {
                self.rest.push_back(position);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u32 = 1 << 20;

    fn queue(files: &[(Option<u32>, &[u32])]) -> Queue {
        Queue::new(files.iter().map(|(rank, extents)| (*rank, extents.iter().copied())))
    }

    #[test]
    fn early_files_come_first_and_large_ones_last() {
        let mut queue = queue(&[(None, &[MIB; 3]), (None, &[9]), (Some(1), &[9]), (Some(0), &[9])]);
        assert_eq!(queue.take(true), []);
        assert_eq!(queue.take(false), [(3, 0), (2, 0), (1, 0), (0, 0)]);
        assert_eq!(queue.take(false), [(0, 1), (0, 2)]);
        assert_eq!(queue.take(false), []);
    }

    #[test]
    fn a_requested_file_comes_with_its_neighbours() {
        let mut queue = queue(&[(None, &[9][..]); 1_000]);
        queue.request(500);
        let expected = (500..=564).chain(436..500).chain(0..127).map(|at| (at, 0));
        assert_eq!(queue.take(true), Vec::from_iter(expected));
    }

    #[test]
    fn a_large_request_does_not_hold_back_a_small_one() {
        let mut queue = queue(&[(None, &[MIB; 100]), (None, &[9])]);
        queue.request(0);
        queue.request(1);
        assert_eq!(queue.take(true), [(0, 0), (0, 1)]);
        assert_eq!(queue.take(true), [(1, 0), (0, 2)]);
    }

    #[test]
    fn files_that_failed_together_are_retried_apart() {
        let mut queue = queue(&[(None, &[9]), (None, &[8, 7]), (None, &[6])]);
        queue.take(false).into_iter().for_each(|piece| queue.retry(piece));
        queue.skip(2);
        assert_eq!(queue.take(false), [(0, 0)]);
        assert_eq!(queue.take(false), [(1, 0), (1, 1)]);
        assert_eq!(queue.take(false), []);
        assert!(!queue.is_completed_by(&[(1, 0)]));
        queue.finish((1, 1));
        assert!(queue.is_completed_by(&[(1, 0)]));
        queue.finish((1, 0));
        assert_eq!(queue.bytes(), (9, 30));
    }
}
