//! Looks inside a file: is it truncated, and does it name a checkpoint?

use std::collections::BTreeMap;

use holdfast_storage::disk::DiskFile;
use holdfast_transfer::manifest::{MANIFEST_BYTES_MAX, MANIFEST_NAME, Manifest};
use memchr::memmem::{find_iter, rfind};
use serde::Deserialize;

use super::Examine;
use crate::names;
use crate::platform::Stat;
use crate::record::read_part;

/// Maximum size of the JSON parsed from one file.
const JSON_BYTES_MAX: u64 = 64 << 20;
/// Enough for the central directory, and the pickle, of 15,000 tensors.
const ZIP_TAIL_BYTES: u64 = 1 << 20;
const PICKLE_BYTES_MAX: u64 = 4 << 20;
const POINTER_BYTES_MAX: u64 = 4096;

#[derive(Deserialize)]
struct TrainerState {
    best_model_checkpoint: Option<String>,
}

#[derive(Deserialize)]
struct Tensor {
    #[serde(default)]
    data_offsets: (u64, u64),
}

/// Where a safetensors file's data begins.
pub(crate) fn safetensors_start(file: &dyn DiskFile) -> Option<u64> {
    let head = read_part(file, 0, 9);
    let (length, brace) = head.split_first_chunk()?;
    let length = u64::from_le_bytes(*length);
    (brace == b"{" && length <= JSON_BYTES_MAX).then(|| 8 + length)
}

/// Whether a file is a database, or its journal, whose name extends the database's.
pub(super) fn is_in_database(path: &str, files: &dyn Examine) -> bool {
    let stem = path.rsplit_once(['-', '.']).map(|(stem, _)| stem);
    let found = stem.into_iter().chain([path]).filter_map(|path| files.content(path));
    let mut headers = found.map(|file| read_part(&*file, 0, 16));
    headers.any(|header| header == b"SQLite format 3\0" || header.get(8..12) == Some(b"DUCK"))
}

/// Whether [`inspect`] can learn anything.
pub(super) fn is_known(path: &str) -> bool {
    let name = names::split(path).1;
    matches!(name, names::TRAINER_STATE | MANIFEST_NAME) || names::is_pointer(name) || names::is_weights(name)
}

/// Returns whether the file is whole, if its format shows that, and the name of the checkpoint that it refers to.
pub(super) fn inspect(file: &dyn DiskFile, stat: &Stat) -> (Option<bool>, Option<String>) {
    let last_component = |text: &str| {
        names::split(text.trim().trim_end_matches('/'))
            .1
            .chars()
            .take(255)
            .collect()
    };
    let name = names::split(&stat.path).1;
    if name == names::TRAINER_STATE && stat.bytes <= JSON_BYTES_MAX {
        // Python writes NaN and Infinity, which JSON lacks. fp16 runs log such gradient norms routinely.
        let text = String::from_utf8_lossy(&read_part(file, 0, stat.bytes))
            .replace("NaN", "0")
            .replace("Infinity", "0");
        return match serde_json::from_str::<TrainerState>(&text) {
            Ok(state) => (Some(true), state.best_model_checkpoint.as_deref().map(last_component)),
            Err(_) => (Some(false), None),
        };
    }
    if name == MANIFEST_NAME {
        // With one of these keys it is meant for Holdfast, and an error in it is reported.
        let text = read_part(file, 0, MANIFEST_BYTES_MAX);
        let has = |key: &&[u8]| rfind(&text, key).is_some();
        let is_foreign =
            ![&b"\"blake3\""[..], b"\"holdfast_ranks\""].iter().any(has) && Manifest::parse(&text).is_err();
        return (None, is_foreign.then(String::new));
    }
    if names::is_pointer(name) && stat.bytes <= POINTER_BYTES_MAX {
        return (
            None,
            Some(last_component(&String::from_utf8_lossy(&read_part(
                file, 0, stat.bytes,
            )))),
        );
    }
    if let Some(start) = safetensors_start(file).filter(|_| names::extension(name) == "safetensors") {
        let tensors = serde_json::from_slice::<BTreeMap<String, Tensor>>(&read_part(file, 8, start - 8));
        let end = tensors.map(|tensors| tensors.values().map(|tensor| tensor.data_offsets.1).max().unwrap_or(0));
        return (Some(end.is_ok_and(|end| start.saturating_add(end) <= stat.bytes)), None);
    }
    let whole = match read_part(file, 0, 4)[..] {
        // torch.save and numpy.savez write zip files.
        [b'P', b'K', 3, 4] => {
            let tail = read_part(file, stat.bytes.saturating_sub(ZIP_TAIL_BYTES), ZIP_TAIL_BYTES);
            // A .distcp file is many archives in a row, so its first pickle says nothing of its last directory.
            let lacks_tensors = || names::extension(name) != "distcp" && lacks_tensors(file, &tail);
            // A complete zip file has an end-of-central-directory record, which is at least 22 bytes long.
            Some(rfind(&tail, b"PK\x05\x06").is_some_and(|at| at + 22 <= tail.len()) && !lacks_tensors())
        }
        // A pickle ends with STOP. Protocol 2 may be torch.save's old format, which appends raw data.
        [0x80, 3..=5, ..] if names::extension(name) == "pkl" => {
            Some(read_part(file, stat.bytes.saturating_sub(1), 1) == b".")
        }
        _ => None,
    };
    (whole, None)
}

/// Whether a file has one pickle after another. A job that appends them can use it wherever it ends.
pub(super) fn is_stream(file: &dyn DiskFile) -> bool {
    let start = read_part(file, 0, 3);
    start.first() == Some(&0x80) && rfind(&read_part(file, 0, PICKLE_BYTES_MAX), &[b".", &start[..]].concat()).is_some()
}

/// An exception in `torch.save`, such as `sys.exit` in a SIGTERM handler, still leaves a valid zip file. Its storages are named
/// `data/0`, `data/1` and so on, so it is incomplete if the pickle at its start refers to the next one.
fn lacks_tensors(file: &dyn DiskFile, tail: &[u8]) -> bool {
    let Some(directory) = rfind(tail, b"/data.pkl") else {
        return false;
    };
    let next = find_iter(&tail[directory..], b"/data/").count().to_string();
    let key = [&[b'X', next.len() as u8, 0, 0, 0], next.as_bytes()].concat();
    let pickle = read_part(file, 0, PICKLE_BYTES_MAX);
    // In a storage's persistent ID, the key is followed by the device, the size, TUPLE and BINPERSID.
    find_iter(&pickle, &key).any(|at| {
        matches!(
            opcodes(&pickle[at..]).take(5).collect::<Vec<_>>()[..],
            [_, _, _, b't', b'Q']
        )
    })
}

/// The pickle opcodes that can occur in a persistent ID, without those that memoize.
fn opcodes(mut pickle: &[u8]) -> impl Iterator<Item = u8> {
    let next = move || {
        // The operand's length in bytes, as in Python's `pickletools`.
        let operand = match *pickle {
            [b't' | b'Q', ..] => 0,
            [b'q' | b'h' | b'K', ..] => 1,
            [b'M', ..] => 2,
            [b'r' | b'j' | b'J', ..] => 4,
            [0x8a, length, ..] => 1 + usize::from(length),
            [b'X', length, 0, 0, 0, ..] => 4 + usize::from(length),
            _ => return None,
        };
        Some(pickle.split_off(..=operand)?[0])
    };
    std::iter::from_fn(next).filter(|opcode| !matches!(opcode, b'q' | b'r'))
}

/// The optional `holdfast_ranks` of a manifest.
pub(super) fn declared_ranks(file: &dyn DiskFile, stat: &Stat) -> Option<u32> {
    #[derive(Deserialize)]
    struct Ranks {
        holdfast_ranks: u32,
    }
    let text = stat
        .path
        .ends_with(MANIFEST_NAME)
        .then(|| read_part(file, 0, MANIFEST_BYTES_MAX))?;
    Some(holdfast_base::document::from_json::<Ranks>(&text).ok()?.holdfast_ranks)
}
