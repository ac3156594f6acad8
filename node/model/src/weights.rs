//! A model's weight files: which belong together, and their precision.

use serde_json::Value;

/// How much of a file's start holds the list of its tensors; enough for 8,000 of them.
pub const HEAD_BYTES: usize = 1 << 20;

/// One set of weights among paths and sizes. Repositories often have several, in other formats or in subdirectories.
pub fn select(files: &[(String, u64)]) -> Option<Vec<&(String, u64)>> {
    let sets = [
        ("model", ".safetensors"),
        ("pytorch_model", ".bin"),
        ("", ".safetensors"),
    ];
    let members = |(prefix, suffix): (&str, &str)| {
        Vec::from_iter(files.iter().filter(|(path, _)| {
            path.starts_with(prefix)
                && path.ends_with(suffix)
                && !["/", ".fp32", ".fp16"].iter().any(|mark| path.contains(mark))
        }))
    };
    // Less than a megabyte is a clone with Git LFS pointers in place of its weights.
    sets.into_iter().map(members).find(|set| bytes(set) >= 1e6)
}

pub(crate) fn bytes(set: &[&(String, u64)]) -> f64 {
    set.iter().map(|(_, size)| *size as f64).sum()
}

/// Whether a safetensors or PyTorch file holds 32-bit floats, if its start shows that.
pub(crate) fn is_fp32(head: &[u8]) -> Option<bool> {
    let (length, rest) = head.split_first_chunk()?;
    let Some(header) = rest.get(..usize::try_from(u64::from_le_bytes(*length)).ok()?) else {
        // A PyTorch file starts with an uncompressed pickle, which names each storage class once.
        let text = String::from_utf8_lossy(head);
        let is_16_bit = text.contains("HalfStorage") || text.contains("BFloat16Storage");
        return (is_16_bit || text.contains("FloatStorage")).then_some(!is_16_bit);
    };
    let (header, mut fp32_bytes, mut all) = (serde_json::from_slice::<Value>(header).ok()?, 0.0, 0.0);
    for tensor in header.as_object()?.values() {
        let [start, end] = [0, 1].map(|at| tensor["data_offsets"][at].as_f64().unwrap_or(0.0));
        all += end - start;
        fp32_bytes += if tensor["dtype"] == "F32" { end - start } else { 0.0 };
    }
    // The rest may be masks and position IDs.
    Some(fp32_bytes > 0.9 * all)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_precision_is_that_of_most_bytes() {
        for (large, small, expected) in [("F32", "I64", true), ("BF16", "F32", false)] {
            let header = serde_json::json!({
                "__metadata__": { "format": "pt" },
                "a": { "dtype": small, "data_offsets": [0, 8] },
                "b": { "dtype": large, "data_offsets": [8, 800] },
            })
            .to_string();
            let head = [&(header.len() as u64).to_le_bytes(), header.as_bytes(), b"data"].concat();
            assert_eq!((is_fp32(&head), is_fp32(&head[..20])), (Some(expected), None));
        }
        assert_eq!(is_fp32(b"PK\x03\x04ctorch\nFloatStorage\n"), Some(true));
        assert_eq!(
            is_fp32(b"PK\x03\x04ctorch\nFloatStorage\nctorch\nHalfStorage\n"),
            Some(false)
        );
        assert_eq!([is_fp32(b""), is_fp32(&[0; 16])], [None; 2]);
    }
}
