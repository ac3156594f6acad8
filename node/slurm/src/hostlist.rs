//! Slurm's host lists, such as `gpu[01-04,07],login`.

/// More names than a cluster has nodes. It bounds the memory of an expansion.
pub const NAMES_MAX: usize = 65_536;

/// Splits a list at the commas and spaces outside brackets.
pub fn split(list: &str) -> impl Iterator<Item = &str> {
    let mut is_in_brackets = false;
    let items = list.split(move |c: char| {
        is_in_brackets = c == '[' || (is_in_brackets && c != ']');
        !is_in_brackets && (c == ',' || c.is_whitespace())
    });
    items.filter(|item| !item.is_empty())
}

/// Writes names as a list that expands to them in the same order.
pub fn compress(names: &[impl AsRef<str>]) -> String {
    let parts = Vec::from_iter(names.iter().map(|name| {
        let name = name.as_ref();
        name.split_at(name.trim_end_matches(|c: char| c.is_ascii_digit()).len())
    }));
    let follows = |(_, one): &(&str, &str), (_, next): &(&str, &str)| {
        let after = one.parse::<u64>().ok().and_then(|number| number.checked_add(1));
        after.is_some_and(|after| format!("{after:0width$}", width = one.len()) == *next)
    };
    let is_number = |digits: &str| digits.parse::<u64>().is_ok();
    let groups = parts.chunk_by(|one, next| one.0 == next.0 && is_number(one.1) && is_number(next.1));
    let texts = groups.map(|group| match group {
        [(prefix, digits)] => format!("{prefix}{digits}"),
        _ => {
            let ranges = group.chunk_by(follows).map(|range| match range {
                [(_, first), .., (_, last)] => format!("{first}-{last}"),
                single => single[0].1.to_owned(),
            });
            format!("{}[{}]", group[0].0, Vec::from_iter(ranges).join(","))
        }
    });
    Vec::from_iter(texts).join(",")
}

/// Returns the names in a list, in order. Fails before expanding to more than `names_max`.
pub fn expand(list: &str, names_max: usize) -> Result<Vec<String>, String> {
    let mut names = Vec::new();
    for pattern in split(list) {
        let expanded = expand_pattern(pattern, names_max - names.len());
        names.extend(expanded.ok_or_else(|| format!("expected at most {names_max} names, such as gpu[01-04,07]"))?);
    }
    Ok(names)
}

/// Longer than any host name. It bounds the memory of an expansion.
const NAME_BYTES_MAX: usize = 255;

fn expand_pattern(mut pattern: &str, names_max: usize) -> Option<Vec<String>> {
    let mut names = vec![String::new()];
    while !pattern.is_empty() {
        let (text, rest) = pattern.split_at(pattern.find('[').unwrap_or(pattern.len()));
        let (parts, rest) = match text {
            "" => {
                let (ranges, rest) = rest[1..].split_once(']')?;
                (numbers(ranges, names_max)?, rest)
            }
            _ if text.contains(']') => return None,
            _ => (vec![text.to_owned()], rest),
        };
        let longest = |texts: &[String]| texts.iter().map(String::len).max().unwrap_or(0);
        if names.len() * parts.len() > names_max || longest(&names) + longest(&parts) > NAME_BYTES_MAX {
            return None;
        }
        let joined = names
            .iter()
            .flat_map(|name| parts.iter().map(move |part| format!("{name}{part}")));
        (names, pattern) = (joined.collect(), rest);
    }
    Some(names)
}

/// Expands `01-04,07`. The first number of a range sets its width.
fn numbers(ranges: &str, count_max: usize) -> Option<Vec<String>> {
    let mut numbers = Vec::new();
    for range in ranges.split(',').map(str::trim) {
        let (first, last) = range.split_once('-').unwrap_or((range, range));
        let (width, range) = (first.len(), first.parse::<u64>().ok()?..=last.parse().ok()?);
        if range.is_empty()
            || width > NAME_BYTES_MAX
            || range.end() - range.start() >= (count_max - numbers.len()) as u64
        {
            return None;
        }
        numbers.extend(range.map(|number| format!("{number:0width$}")));
    }
    Some(numbers)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lists_expand_as_in_slurm() {
        for (list, names) in [
            ("login", "login"),
            ("gpu[08-10,7],a b", "gpu08 gpu09 gpu10 gpu7 a b"),
            ("r[1-2]n[9-10]-ib,", "r1n9-ib r1n10-ib r2n9-ib r2n10-ib"),
            ("", ""),
        ] {
            assert_eq!(expand(list, 6).map(|found| found.join(" ")), Ok(names.to_owned()));
        }
    }

    #[test]
    fn a_compressed_list_keeps_its_order() {
        for list in [
            "n1",
            "n[1-2]",
            "n[2,1]",
            "gpu[08-10,7],a,b",
            "n[9-10],m1",
            "10.0.0.[1-3]",
            "",
        ] {
            assert_eq!(compress(&expand(list, 9).unwrap()), list);
        }
    }

    #[test]
    fn malformed_and_long_lists_are_rejected() {
        for list in [
            "a[1",
            "a1]",
            "a[]",
            "a[2-1]",
            "a[x]",
            "a[1-7]",
            "a[1-3]b[1-3]",
            "a[1-6],b",
            "a[0-18446744073709551615]",
        ] {
            assert!(expand(list, 6).is_err(), "{list}");
        }
    }
}
