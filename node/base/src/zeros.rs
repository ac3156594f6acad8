//! An HTTP content coding that omits runs of zeros, so that the holes of sparse files do not cross the network.
//!
//! The body is a sequence of frames: the number of zeros and the number of data bytes, as little-endian u32, and that data.
//! Unlike compression, this costs dense data nothing.

use std::io;

use crate::tree::is_hole;

/// The name in `Accept-Encoding` and `Content-Encoding`.
pub const CODING: &str = "holdfast-zeros";

const BLOCK_BYTES: usize = 4096;
const HEADER_BYTES: usize = 8;
static ZEROS: [u8; 64 << 10] = [0; 64 << 10];

/// Encodes one piece of a body, which must be shorter than 4 GiB.
pub fn encode(mut piece: &[u8]) -> Vec<u8> {
    let mut encoded = Vec::new();
    while !piece.is_empty() {
        let mut run = |is_zero: bool| {
            let blocks = piece.chunks(BLOCK_BYTES).take_while(|block| is_hole(block) == is_zero);
            let run;
            (run, piece) = piece.split_at(blocks.map(<[u8]>::len).sum());
            run
        };
        let (zeros, data) = (run(true), run(false));
        encoded.extend([zeros, data].map(|run| (run.len() as u32).to_le_bytes()).as_flattened());
        encoded.extend_from_slice(data);
    }
    encoded
}

/// Decodes a body that arrives in pieces of any size.
#[derive(Debug, Default)]
pub struct Decoder {
    header: Vec<u8>,
    /// The data bytes that the current frame still has.
    data_bytes: usize,
}

impl Decoder {
    /// Passes what a piece stands for to `sink`.
    pub fn decode(&mut self, mut piece: &[u8], mut sink: impl FnMut(&[u8]) -> io::Result<()>) -> io::Result<()> {
        while !piece.is_empty() {
            let wanted = match self.data_bytes {
                0 => HEADER_BYTES - self.header.len(),
                bytes => bytes,
            };
            let part;
            (part, piece) = piece.split_at(wanted.min(piece.len()));
            if self.data_bytes > 0 {
                self.data_bytes -= part.len();
                sink(part)?;
                continue;
            }
            self.header.extend_from_slice(part);
            if let &[zeros, data] = self.header.as_chunks().0 {
                let [zeros, data] = [zeros, data].map(|count| u32::from_le_bytes(count) as usize);
                for start in (0..zeros).step_by(ZEROS.len()) {
                    sink(&ZEROS[..ZEROS.len().min(zeros - start)])?;
                }
                (self.header, self.data_bytes) = (Vec::new(), data);
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn zeros_are_omitted_and_come_back_however_the_body_is_cut() {
        let body = [&b"head"[..], &vec![0; 1 << 20], b"tail", &[0; 9_000]].concat();
        let encoded = encode(&body);
        assert!(encoded.len() < 3 * BLOCK_BYTES);
        for piece_bytes in [1, 7, 5_000] {
            let (mut decoder, mut decoded) = (Decoder::default(), Vec::new());
            for piece in encoded.chunks(piece_bytes) {
                decoder
                    .decode(piece, |part| io::Write::write_all(&mut decoded, part))
                    .unwrap();
            }
            assert!(decoded == body);
        }
    }
}
