//! Finds the `model` field of a `multipart/form-data` body (RFC 7578), in constant memory.

use std::io::Read;

use hyper::HeaderMap;
use hyper::header::CONTENT_TYPE;
use memchr::memmem;

use super::{MEMORY_BYTES, MODEL_CHARS_MAX};

/// RFC 2046, section 5.1.1.
const BOUNDARY_BYTES_MAX: usize = 70;
/// Enough for the field with its headers and both delimiters.
const FIELD_BYTES: usize = MODEL_CHARS_MAX + 1_024;
/// Bounds the work on a body that consists of delimiters.
const PARTS_MAX: usize = 1_000;

pub(crate) fn boundary(headers: &HeaderMap) -> Option<&str> {
    let (kind, parameters) = headers.get(CONTENT_TYPE)?.to_str().ok()?.split_once(';')?;
    let is_form = kind.trim().eq_ignore_ascii_case("multipart/form-data");
    parameter(parameters, "boundary").filter(|boundary| is_form && boundary.len() <= BOUNDARY_BYTES_MAX)
}

fn parameter<'a>(header: &'a str, wanted: &str) -> Option<&'a str> {
    let mut pairs = header.split(';').filter_map(|pair| pair.trim().split_once('='));
    let (_, value) = pairs.find(|(name, _)| name.eq_ignore_ascii_case(wanted))?;
    Some(value.trim_matches('"'))
}

pub(super) fn model(mut body: impl Read, boundary: &str) -> Option<String> {
    let delimiter = format!("\r\n--{boundary}").into_bytes();
    // The first delimiter has no line break before it.
    let (mut window, mut parts_left) = (b"\r\n".to_vec(), PARTS_MAX);
    loop {
        let is_last = body.by_ref().take(MEMORY_BYTES as u64).read_to_end(&mut window).ok()? < MEMORY_BYTES;
        // A field that starts later may be incomplete, and is left for the next round.
        let settled = window.len() - if is_last { 0 } else { FIELD_BYTES };
        for at in memmem::find_iter(&window, &delimiter).take_while(|at| *at < settled) {
            parts_left = parts_left.checked_sub(1)?;
            let part = &window[at + delimiter.len()..window.len().min(at + FIELD_BYTES)];
            if let Some(model) = memmem::find(part, &delimiter).and_then(|end| model_field(&part[..end])) {
                return Some(model.to_owned());
            }
        }
        if is_last {
            return None;
        }
        window.drain(..settled);
    }
}

fn model_field(part: &[u8]) -> Option<&str> {
    let (head, value) = str::from_utf8(part).ok()?.split_once("\r\n\r\n")?;
    let mut headers = head.lines().filter_map(|line| line.split_once(':'));
    let (_, disposition) = headers.find(|(name, _)| name.eq_ignore_ascii_case("content-disposition"))?;
    (parameter(disposition, "name")? == "model").then_some(value)
}

#[cfg(test)]
mod tests {
    use super::*;

    const FIELD: &str =
        "--b\r\ncontent-type: text/plain\r\ncontent-disposition: form-data; name=model\r\n\r\norg/asr\r\n--b--";

    #[test]
    fn the_field_is_found_after_a_file_of_any_size() {
        let file = "--b\r\nContent-Disposition: form-data; filename=\"model\"; name=\"file\"\r\n\r\n";
        for edge in [200, MEMORY_BYTES - FIELD_BYTES, MEMORY_BYTES] {
            for size in edge - 200..edge {
                let body = format!("{file}{}\r\n{FIELD}", "x".repeat(size));
                assert_eq!(model(body.as_bytes(), "b").as_deref(), Some("org/asr"), "{size}");
            }
        }
    }

    #[test]
    fn a_truncated_field_is_no_model() {
        for end in 0..=FIELD.len() {
            assert_eq!(model(&FIELD.as_bytes()[..end], "b").is_some(), end >= FIELD.len() - 2);
        }
    }
}
