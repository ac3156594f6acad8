//! How Linux's file names and modes map to those of Windows.

/// A character that Windows forbids in a name is stored at this offset, in Unicode's private use area. WSL and Cygwin do the
/// same, so they show the original name.
const PRIVATE_USE: u32 = 0xf000;

fn is_forbidden(character: char) -> bool {
    character < ' ' || r#"<>:"|?*\"#.contains(character)
}

/// Converts a path of Linux to one that Windows can hold, and that has the same components there.
pub(super) fn escape(remote: &str) -> String {
    let escape_name = |name: &str| {
        // Windows drops a final dot or space.
        let end = (name != "." && name != ".." && name.ends_with(['.', ' '])).then(|| name.len() - 1);
        let escaped = |(at, character): (usize, char)| match is_forbidden(character) || end == Some(at) {
            true => char::from_u32(PRIVATE_USE + u32::from(character)).unwrap_or(character),
            false => character,
        };
        name.char_indices().map(escaped).collect::<String>()
    };
    Vec::from_iter(remote.split('/').map(escape_name)).join("/")
}

/// Decodes a path of Linux. Bytes that are not UTF-8 also go to the private use area, so that distinct names stay distinct.
pub(super) fn decode(remote: &[u8]) -> String {
    let private = |byte: &u8| char::from_u32(PRIVATE_USE + u32::from(*byte));
    let chunks = remote.utf8_chunks();
    chunks
        .flat_map(|chunk| chunk.valid().chars().chain(chunk.invalid().iter().filter_map(private)))
        .collect()
}

/// Converts a path of Windows to one of Linux.
pub(super) fn unescape(local: &str) -> String {
    let unescape_name = |name: &str| {
        let original = |character: char| {
            let code = u32::from(character)
                .checked_sub(PRIVATE_USE)
                .filter(|code| (1..0x80).contains(code));
            code.and_then(char::from_u32).unwrap_or(character)
        };
        // A name that `escape` cannot have made keeps its spelling. Otherwise it could become `..`, or contain a slash.
        let remote = String::from_iter(name.chars().map(original));
        match escape(&remote) == name {
            true => remote,
            false => name.to_owned(),
        }
    };
    Vec::from_iter(local.split(['/', '\\']).map(unescape_name)).join("/")
}

/// Returns the mode of a file that begins with `head`. It is executable if Linux could execute it.
pub(super) fn file_mode(head: &[u8]) -> u32 {
    match head.starts_with(b"#!") || head.starts_with(b"\x7fELF") {
        true => 0o755,
        false => 0o644,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_name_survives_a_round_trip() {
        for (remote, local) in [
            ("out/模型 1.pt", "out/模型 1.pt"),
            ("./a/../b", "./a/../b"),
            ("run 12:30/log", "run 12\u{f03a}30/log"),
            ("C:", "C\u{f03a}"),
            ("..\\x", "..\u{f05c}x"),
            ("etc./a b ", "etc\u{f02e}/a b\u{f020}"),
            ("a\n*?", "a\u{f00a}\u{f02a}\u{f03f}"),
        ] {
            assert_eq!((escape(remote), unescape(local)), (local.to_owned(), remote.to_owned()));
        }
        for foreign in ["\u{f041}.py", ".\u{f02e}", "a\u{f02f}b", "a\u{f020}b"] {
            assert_eq!(unescape(&format!("src\\{foreign}")), format!("src/{foreign}"));
        }
    }

    #[test]
    fn names_in_a_legacy_encoding_stay_distinct() {
        assert_eq!(
            [b"caf\xe9", b"caf\xe8"].map(|name| decode(name)),
            ["caf\u{f0e9}", "caf\u{f0e8}"]
        );
    }

    #[test]
    fn scripts_and_programs_are_executable() {
        assert_eq!(
            [&b"#!/b"[..], b"\x7fELF", b"# ti", b""].map(file_mode),
            [0o755, 0o755, 0o644, 0o644]
        );
    }
}
