//! A receiver's options, in the fragment of its webhook's URL: `#strict&version=19`. HTTP never sends a fragment.

fn options(url: &str) -> impl Iterator<Item = &str> {
    url.split('#').skip(1).flat_map(|fragment| fragment.split(['&', ',']))
}

/// Whether the receiver wants strict CloudEvents.
pub(crate) fn is_strict(url: &str) -> bool {
    options(url).any(|option| option == "strict")
}

/// Returns the cluster version up to which the receiver decodes events, if it states one.
pub(crate) fn version(url: &str) -> Result<Option<u32>, &'static str> {
    let stated = options(url).find_map(|option| option.strip_prefix("version="));
    let parsed = stated.map(str::parse).transpose();
    parsed.map_err(|_| "the URL's `#version=` must be a cluster version, such as 19")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_fragment_holds_options() {
        for (end, strict, stated) in [
            ("?a&strict&version=19", false, None),
            ("#other", false, None),
            ("#strict", true, None),
            ("#version=19", false, Some(19)),
            ("#strict&version=19", true, Some(19)),
            ("#version=19#strict", true, Some(19)),
        ] {
            let url = format!("https://hooks.example/{end}");
            assert_eq!((is_strict(&url), version(&url)), (strict, Ok(stated)), "{end}");
        }
        assert!(version("https://hooks.example/#version=new").is_err());
    }
}
