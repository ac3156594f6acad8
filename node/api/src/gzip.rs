//! Gzip compression of responses.
//!
//! Each write is compressed independently and flushed, so no output waits in a compressor. A stream holds no compressor
//! between writes, which lets thousands of streams share a small pool.

use std::sync::{Arc, Mutex, PoisonError};

use axum::body::{Body, BodyDataStream, Bytes, HttpBody};
use axum::extract::{Request, State};
use axum::http::header::{ACCEPT_ENCODING, CONTENT_ENCODING, CONTENT_LENGTH, CONTENT_TYPE, VARY};
use axum::http::{HeaderMap, HeaderValue};
use axum::middleware::Next;
use axum::response::Response;
use flate2::{Compress, Compression, Crc, FlushCompress};
use futures_util::{StreamExt, stream};

/// Smaller responses are not compressed: they fit in a packet, and their compressed size could leak a secret.
const BODY_BYTES_MIN: u64 = 1_024;
/// Larger writes are compressed on a blocking thread.
const INLINE_BYTES_MAX: usize = 128 * 1_024;
/// Maximum idle compressors. Each takes about 300 KiB.
const POOL_MAX: usize = 4;
/// The fastest level. Twice the CPU time would make JSON only 10 % smaller.
const LEVEL: u32 = 1;

/// The gzip header: no file name, no timestamp, unknown OS.
const HEADER: [u8; 10] = [0x1f, 0x8b, 8, 0, 0, 0, 0, 0, 0, 255];
/// An empty final deflate block.
const LAST_BLOCK: [u8; 2] = [3, 0];

/// A pool of idle compressors.
#[derive(Default)]
pub struct Compressors(Mutex<Vec<Compress>>);

impl Compressors {
    /// Compresses one write into byte-aligned, non-final deflate blocks.
    fn compress(&self, bytes: &[u8]) -> Vec<u8> {
        let idle = self.0.lock().unwrap_or_else(PoisonError::into_inner).pop();
        let mut compressor = idle.unwrap_or_else(|| Compress::new(Compression::new(LEVEL), false));
        compressor.reset();
        let mut out = Vec::with_capacity(bytes.len() / 4 + 64);
        loop {
            let consumed = usize::try_from(compressor.total_in()).unwrap_or(usize::MAX);
            let rest = bytes.get(consumed..).unwrap_or_default();
            let done = compressor.compress_vec(rest, &mut out, FlushCompress::Full);
            let all = usize::try_from(compressor.total_in()).is_ok_and(|consumed| consumed == bytes.len());
            // Spare output capacity means that the flush is complete.
            if done.is_err() || (all && out.len() < out.capacity()) {
                break;
            }
            out.reserve(out.capacity());
        }
        let mut idle = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if idle.len() < POOL_MAX {
            idle.push(compressor);
        }
        out
    }
}

/// Middleware that compresses text responses, except small ones, if the client accepts gzip.
pub async fn compress_response(State(compressors): State<Arc<Compressors>>, request: Request, next: Next) -> Response {
    let accepted = accepts_gzip(request.headers());
    let mut response = next.run(request).await;
    if !is_text(response.headers()) || response.headers().contains_key(CONTENT_ENCODING) {
        return response;
    }
    response
        .headers_mut()
        .append(VARY, HeaderValue::from_static("accept-encoding"));
    let small = response
        .body()
        .size_hint()
        .exact()
        .is_some_and(|bytes| bytes < BODY_BYTES_MIN);
    if !accepted || small {
        return response;
    }
    let (mut parts, body) = response.into_parts();
    parts.headers.remove(CONTENT_LENGTH);
    parts.headers.insert(CONTENT_ENCODING, HeaderValue::from_static("gzip"));
    let gzip = GzipBody {
        compressors,
        body: body.into_data_stream(),
        crc: Crc::new(),
        header_sent: false,
    };
    Response::from_parts(parts, Body::from_stream(stream::unfold(Some(gzip), next_chunk)))
}

/// A response body that is being compressed.
struct GzipBody {
    compressors: Arc<Compressors>,
    body: BodyDataStream,
    /// Checksum of the uncompressed bytes, for the gzip trailer.
    crc: Crc,
    header_sent: bool,
}

async fn next_chunk(gzip: Option<GzipBody>) -> Option<(Result<Bytes, axum::Error>, Option<GzipBody>)> {
    let mut gzip = gzip?;
    let mut out = match std::mem::replace(&mut gzip.header_sent, true) {
        true => Vec::new(),
        false => HEADER.to_vec(),
    };
    match gzip.body.next().await {
        Some(Ok(bytes)) => {
            gzip.crc.update(&bytes);
            out.extend(compressed(&gzip.compressors, bytes).await);
            Some((Ok(out.into()), Some(gzip)))
        }
        Some(Err(error)) => Some((Err(error), None)),
        None => {
            out.extend(LAST_BLOCK);
            out.extend(gzip.crc.sum().to_le_bytes());
            out.extend(gzip.crc.amount().to_le_bytes());
            Some((Ok(out.into()), None))
        }
    }
}

async fn compressed(compressors: &Arc<Compressors>, bytes: Bytes) -> Vec<u8> {
    if bytes.len() <= INLINE_BYTES_MAX {
        return compressors.compress(&bytes);
    }
    let compressors = compressors.clone();
    let task = tokio::task::spawn_blocking(move || compressors.compress(&bytes));
    task.await.unwrap_or_default()
}

/// Whether `Accept-Encoding` allows gzip, by name or through `*`.
#[doc(hidden)]
pub fn accepts_gzip(headers: &HeaderMap) -> bool {
    let values = headers.get_all(ACCEPT_ENCODING).iter();
    let encodings = values
        .filter_map(|value| value.to_str().ok())
        .flat_map(|text| text.split(','));
    let mut any = false;
    for encoding in encodings {
        let mut parts = encoding.split(';').map(str::trim);
        let name = parts.next().unwrap_or_default();
        let weight = parts.find_map(|part| part.strip_prefix("q="));
        let accepted = weight.is_none_or(|weight| weight.parse::<f32>().is_ok_and(|weight| weight > 0.0));
        match name {
            "gzip" | "x-gzip" => return accepted,
            "*" => any = accepted,
            _ => {}
        }
    }
    any
}

/// Only text is compressed. The API's other responses are already compressed or sealed.
fn is_text(headers: &HeaderMap) -> bool {
    let kind = headers.get(CONTENT_TYPE).and_then(|value| value.to_str().ok());
    let kind = kind.and_then(|kind| kind.split(';').next()).unwrap_or_default();
    kind.starts_with("text/") || kind.ends_with("json")
}

released_names!(gzip);

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::io::Read;

    use super::*;

    fn accepts(text: &'static str) -> bool {
        let mut headers = HeaderMap::new();
        headers.insert(ACCEPT_ENCODING, HeaderValue::from_static(text));
        accepts_gzip(&headers)
    }

    #[test]
    fn negotiates_gzip_from_accept_encoding() {
        for yes in ["gzip", "br, gzip;q=0.5", "*", "x-gzip", "deflate, gzip ; q=1"] {
            assert!(accepts(yes), "{yes}");
        }
        for no in [
            "",
            "br",
            "gzip;q=0",
            "gzip;q=0.0, *",
            "identity",
            "*;q=0",
            "gzip;q=much",
        ] {
            assert!(!accepts(no), "{no}");
        }
    }

    #[test]
    fn writes_of_any_size_form_one_gzip_stream() {
        let compressors = Compressors::default();
        let (mut whole, mut crc, mut stream) = (Vec::new(), Crc::new(), HEADER.to_vec());
        for size in [0, 1, 63, 64, 65, 1_000, 40_000, 300_000] {
            let write: Vec<u8> = (0..size).map(|at: u64| (at * at / 7 % 251) as u8).collect();
            crc.update(&write);
            stream.extend(compressors.compress(&write));
            whole.extend(write);
            // Everything written so far must decode before the stream ends.
            let mut so_far = vec![0; whole.len()];
            flate2::read::GzDecoder::new(&stream[..])
                .read_exact(&mut so_far)
                .unwrap();
            assert!(so_far == whole, "after a write of {size}");
        }
        stream.extend(LAST_BLOCK);
        stream.extend(crc.sum().to_le_bytes());
        stream.extend(crc.amount().to_le_bytes());
        let mut read = Vec::new();
        flate2::read::GzDecoder::new(&stream[..])
            .read_to_end(&mut read)
            .unwrap();
        assert!(read == whole);
    }
}
