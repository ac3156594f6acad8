//! Derives a model name from the product name that the driver reports.

use super::find;
use crate::id::Name;
use crate::limits::NAME_BYTES_MAX;

/// Words that do not distinguish products.
const FILLER: &[&str] = &[
    "nvidia",
    "geforce",
    "tesla",
    "gpu",
    "generation",
    "edition",
    "with",
    "design",
];

/// Products outside the catalog that are sold with several memory sizes under one name, and the base size in GiB.
const BASE_MEMORY_GIB: &[(&str, u32)] = &[
    ("rtx2060", 6),
    ("rtx3050", 8),
    ("rtx3060", 12),
    ("rtx3080", 10),
    ("rtx3080-laptop", 8),
    ("rtx4060-ti", 8),
    ("rtx5060-ti", 8),
];

/// The model under which a GPU or MIG instance is priced and leased.
///
/// A product in the catalog gets its catalog name, any other a name made of its distinguishing words (`rtx4070-ti-super`).
/// An unusual memory size is appended (`rtx4090-48gb`), and so is a MIG profile (`a100-1g-10gb`). Pass 0 for an unknown size.
pub fn model_of(product_name: &str, memory_mib: u32) -> Name {
    let lower = product_name.to_ascii_lowercase();
    let words = lower.split(|c: char| !c.is_ascii_alphanumeric());
    let words: Vec<&str> = words.filter(|word| !word.is_empty()).collect();
    let mut parts = words.splitn(2, |word| *word == "mig");
    let (mut name, usual_mib) = base_model(parts.next().unwrap_or_default());
    if let Some(profile) = parts.next() {
        name = format!("{name}-{}", profile.join("-"));
    } else if memory_mib > 0 && usual_mib.is_some_and(|usual| usual.abs_diff(memory_mib) > usual / 8) {
        // The tolerance covers ECC, which takes 1/16 of GDDR memory.
        name = format!("{name}-{}gb", memory_mib.saturating_add(512) / 1024);
    }
    name.truncate(NAME_BYTES_MAX);
    let name = name.trim_end_matches('-').parse();
    name.expect("ASCII letters and digits joined by hyphens, within the length limit")
}

/// The name of a whole GPU, and its usual memory in MiB where that is known.
fn base_model(words: &[&str]) -> (String, Option<u32>) {
    let name = short_name(words);
    if let Ok(model) = find(&words.concat()).or_else(|_| find(&name)) {
        return (model.name.to_owned(), Some(model.memory_mib));
    }
    let usual = BASE_MEMORY_GIB.iter().find(|(model, _)| *model == name);
    (name, usual.map(|(_, gib)| gib * 1024))
}

/// Joins the distinguishing words in the catalog's style: `rtx4080`, `a5000`, `rtx3050-ti`.
fn short_name(words: &[&str]) -> String {
    let starts_with_digit = |word: &str| word.starts_with(|c: char| c.is_ascii_digit());
    let mut kept: Vec<String> = Vec::new();
    for word in words.iter().filter(|word| !FILLER.contains(word)) {
        match kept.last_mut().filter(|last| matches!(last.as_str(), "rtx" | "gtx")) {
            Some(series) if starts_with_digit(word) => series.push_str(&word.replace("ti", "-ti")),
            Some(series) if word.strip_prefix('a').is_some_and(starts_with_digit) => *series = (*word).to_owned(),
            _ => kept.push((*word).to_owned()),
        }
    }
    if kept.is_empty() {
        "unknown-gpu".to_owned()
    } else {
        kept.join("-")
    }
}

/// Whether a model name contains a MIG profile, as `h200-1g-18gb` does.
#[doc(hidden)]
pub fn is_instance(model: &Name) -> bool {
    let is_count_of = |word: &str, unit: &str| {
        word.strip_suffix(unit)
            .is_some_and(|count| count.parse::<u16>().is_ok())
    };
    let words = model.as_str().split('-');
    let mut pairs = words.clone().zip(words.skip(1));
    pairs.any(|(slices, memory)| is_count_of(slices, "g") && is_count_of(memory, "gb"))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;
    use crate::catalog::MODELS;

    #[test]
    fn catalog_products_get_their_catalog_names() {
        for model in MODELS {
            let name = model_of(model.driver_name, model.memory_mib);
            assert_eq!((name.as_str(), is_instance(&name)), (model.name, model.instance));
        }
    }

    #[test]
    fn other_products_are_named_by_rule() {
        for (product, memory_mib, model) in [
            ("NVIDIA GeForce RTX 4070 Ti SUPER", 16_376, "rtx4070-ti-super"),
            ("NVIDIA GeForce RTX 4090 Laptop GPU", 16_376, "rtx4090-laptop"),
            ("NVIDIA GeForce RTX 3050Ti Laptop GPU", 4_096, "rtx3050-ti-laptop"),
            ("GeForce GTX 1650 with Max-Q Design", 4_096, "gtx1650-max-q"),
            ("GeForce RTX 3090", 24_268, "rtx3090"),
            ("NVIDIA RTX A5000", 24_564, "a5000"),
            ("Quadro RTX 6000", 24_576, "quadro-rtx6000"),
            ("Tesla V100-PCIE-32GB", 32_768, "v100-pcie-32gb"),
            ("A100-SXM4-80GB", 81_251, "a100"),
            ("NVIDIA L40S", 49_140, "l40s"),
            ("NVIDIA GeForce RTX 4090", 49_140, "rtx4090-48gb"),
            ("NVIDIA GeForce RTX 4060 Ti", 8_188, "rtx4060-ti"),
            ("NVIDIA GeForce RTX 4060 Ti", 16_380, "rtx4060-ti-16gb"),
            ("NVIDIA H100", 95_830, "h100-94gb"),
            ("NVIDIA H200", 0, "h200"),
            ("NVIDIA GH200 144G HBM3e", 146_831, "gh200-144g-hbm3e"),
            ("NVIDIA A100-SXM4-40GB MIG 1g.5gb", 4_864, "a100-40gb-1g-5gb"),
            ("NVIDIA H100 PCIe MIG 1g.10gb+me", 9_984, "h100-pcie-1g-10gb-me"),
            ("NVIDIA \u{fffd}", 1, "unknown-gpu"),
            ("", u32::MAX, "unknown-gpu"),
        ] {
            let name = model_of(product, memory_mib);
            assert_eq!((name.as_str(), is_instance(&name)), (model, product.contains("MIG")));
        }
        assert!(model_of(&"ab ".repeat(100), 0).is_valid());
    }
}
