//! Converts between the file system's paths, which are bytes, and a checkpoint's, which are text.
//!
//! Each byte of a name that is not part of a UTF-8 character becomes a private-use character. This is a stored format.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::path::PathBuf;

/// Byte `b`, which is at least 0x80, is the character `BASE + b`.
const BASE: u32 = 0x10_FE00;
/// Replaces a character that would be taken for a byte. Such an entry is not kept.
pub(crate) const AMBIGUOUS: char = char::MAX;

fn as_byte(character: char) -> Option<u8> {
    let byte = u8::try_from(u32::from(character).checked_sub(BASE)?).ok()?;
    (!byte.is_ascii()).then_some(byte)
}

pub(crate) fn text(path: &[u8]) -> String {
    let mut text = String::with_capacity(path.len());
    for chunk in path.utf8_chunks() {
        let (valid, invalid) = (chunk.valid().chars(), chunk.invalid().iter());
        text.extend(valid.map(|character| as_byte(character).map_or(character, |_| AMBIGUOUS)));
        text.extend(invalid.filter_map(|byte| char::from_u32(BASE + u32::from(*byte))));
    }
    text
}

/// The inverse of [`text`]. Any other name stays as it is, so that no two paths of an upload lead to one entry.
pub(crate) fn path(path: &str) -> PathBuf {
    let mut bytes = Vec::with_capacity(path.len());
    for name in path.split_inclusive('/') {
        let start = bytes.len();
        for character in name.chars() {
            match as_byte(character) {
                Some(byte) => bytes.push(byte),
                None => bytes.extend(character.encode_utf8(&mut [0; 4]).bytes()),
            }
        }
        if bytes.len() - start != name.len() && text(&bytes[start..]) != name {
            bytes.splice(start.., name.bytes());
        }
    }
    OsString::from_vec(bytes).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_bytes_come_back_and_no_two_names_share_a_path() {
        for bytes in [
            &b"caf\xe9/\xca\xfd\xbe\xdd.txt"[..],
            "数据/\u{fffd}/".as_bytes(),
            b"\xff",
        ] {
            assert_eq!(path(&text(bytes)).into_os_string().into_vec(), bytes);
        }
        assert_eq!(text(b"caf\xe9"), "caf\u{10fee9}");
        // As bytes, these would spell "é".
        let spelled = "\u{10fec3}\u{10fea9}";
        assert_eq!(path(spelled).to_str(), Some(spelled));
        assert!(text(spelled.as_bytes()).contains(AMBIGUOUS));
    }
}
