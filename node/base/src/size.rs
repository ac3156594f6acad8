//! Memory sizes as people write them: `16G`, `16GiB`, `80 GB`, `1.5Ti`.

use crate::decimal::Decimal;

/// Parses host memory into MiB. `16G` and `16GB` are 16 GiB, as on a memory module.
///
/// # Errors
/// A message that names the cause and gives an example.
pub fn host_mib(text: &str) -> Result<u32, String> {
    mib(text, 1024).map_err(|why| format!("{why}; use a number with M, G or T, such as 16G or 512MiB"))
}

/// Parses GPU memory into MiB. `80G` and `80GB` are decimal, because a GPU that is sold as 80GB may report less than 80 GiB.
///
/// # Errors
/// A message that names the cause and gives an example.
pub fn gpu_mib(text: &str) -> Result<u32, String> {
    mib(text, 1000).map_err(|why| format!("{why}; use a number with GB, MiB or GiB, such as 80GB"))
}

/// Rounds down. `kilo` is the base of units without an `i`.
fn mib(text: &str, kilo: u64) -> Result<u32, String> {
    let (number, unit) = Decimal::prefix(text.trim())?;
    let unit = unit.trim_start().to_ascii_lowercase();
    if text.trim() == "0" {
        return Ok(0);
    }
    if unit.is_empty() {
        return Err("size has no unit: it could be bytes, megabytes or gigabytes".to_owned());
    }
    let unit = unit.strip_suffix('b').unwrap_or(&unit);
    let (prefix, base) = unit.strip_suffix('i').map_or((unit, kilo), |prefix| (prefix, 1024));
    let power = (1..).zip(["k", "m", "g", "t"]).find(|(_, known)| *known == prefix);
    let (power, _) = power.ok_or("unknown size unit")?;
    let mib = number
        .times(base.pow(power))
        .and_then(|bytes| u32::try_from(bytes >> 20).ok());
    match mib.ok_or("size is too large")? {
        // 0 would mean no limit.
        0 if !number.is_zero() => Err("size is below 1 MiB".to_owned()),
        mib => Ok(mib),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_memory_is_binary_and_gpu_memory_is_as_sold() {
        for text in ["16G", "16g", "16GB", "16Gi", "16GiB", "16 GB", "16384M", "16777216Ki"] {
            assert_eq!(host_mib(text), Ok(16_384), "{text}");
        }
        assert_eq!(
            ["1.5GiB", ".5T", "0G", "0"].map(host_mib),
            [1_536, 1 << 19, 0, 0].map(Ok)
        );
        // GPUs that are sold as 80GB and 24GB report 81559 and 23034 MiB.
        for (text, mib) in [("80GB", 76_293), ("80 G", 76_293), ("24gb", 22_888), ("40Gi", 40_960)] {
            assert_eq!(gpu_mib(text), Ok(mib), "{text}");
        }
    }

    #[test]
    fn a_rejected_size_names_its_cause() {
        for (text, cause) in [
            ("16", "no unit"),
            ("1,5G", "comma"),
            ("GiB", "expected a number"),
            ("-1GiB", "expected a number"),
            ("16B", "unknown size unit"),
            ("100K", "below 1 MiB"),
            ("99999999999GB", "too large"),
        ] {
            for parse in [host_mib, gpu_mib] {
                assert!(parse(text).unwrap_err().contains(cause), "{text}");
            }
        }
    }
}
