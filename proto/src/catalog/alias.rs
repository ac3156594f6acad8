//! Resolves a GPU model name that a user typed to a model in the cluster.

use super::{MODELS, find, model_of, plain};
use crate::id::Name;

/// Prefixes that identify NVIDIA product names, which nodes report in the catalog's naming style.
const BRANDS: [&str; 5] = ["nvidia-", "geforce-", "tesla-", "rtx-", "gtx-"];

/// Returns the model that `typed` means where nodes have the models `present`: `4090` and `rtx-4090` mean `rtx4090`.
///
/// A name that a node has always means itself, because an operator may declare devices under any name.
pub fn resolve(typed: &Name, present: &[Name]) -> Name {
    if present.contains(typed) {
        return typed.clone();
    }
    let canonical = canonical(typed);
    if present.contains(&canonical) {
        return canonical;
    }
    let wanted = match_key(&canonical);
    let mut matching = present
        .iter()
        .filter(|model| match_key(&self::canonical(model)) == wanted);
    match (matching.next(), matching.next()) {
        (Some(only), None) => only.clone(),
        _ => canonical,
    }
}

/// The name under which a node would report this product.
fn canonical(typed: &Name) -> Name {
    if MODELS.iter().any(|model| model.name == typed.as_str()) {
        return typed.clone();
    }
    let mut words: Vec<&str> = typed.as_str().split('-').collect();
    let is_mig_slice_count = |word: &&str| matches!(word.as_bytes(), [b'1'..=b'8', b'g']);
    if words.iter().any(is_mig_slice_count) {
        words.retain(|word| *word != "mig");
    }
    let profile = words.iter().position(is_mig_slice_count);
    let product = words[..profile.unwrap_or(words.len())].concat();
    if find(&product).is_err() && !BRANDS.iter().any(|brand| typed.as_str().starts_with(brand)) {
        return typed.clone();
    }
    if let Some(at) = profile {
        words.insert(at, "mig");
    }
    let name = model_of(&words.join(" "), 0);
    // The CLI and the API both resolve, so a second pass must find nothing more to remove.
    match name.as_str().len() < typed.as_str().len() {
        true => canonical(&name),
        false => name,
    }
}

/// Ignores hyphens and the series, so that `4070ti` finds `rtx4070-ti`.
fn match_key(model: &Name) -> String {
    plain(model.as_str().trim_start_matches("rtx"))
}
