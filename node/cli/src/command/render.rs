//! Formats tables, times and sizes for the terminal.
//!
//! Tables and field lists sanitize untrusted text, so that it cannot move the cursor, change colours, hide other text
//! or break the layout.

use comfy_table::{ContentArrangement, Table, presets};
pub use holdfast_base::text::plain;
use jiff::Timestamp;
use jiff::tz::TimeZone;
use unicode_width::UnicodeWidthStr;

/// Longer cells are truncated with an ellipsis. Any reason for a pending lease fits; narrow terminals wrap it.
const CELL_CHARS_MAX: usize = 200;

/// Sanitizes and truncates a table cell. An empty cell becomes `-`.
pub fn cell(text: &str) -> String {
    let mut shown: String = plain(text).chars().take(CELL_CHARS_MAX).collect();
    if text.chars().nth(CELL_CHARS_MAX).is_some() {
        shown.pop();
        shown.push('…');
    }
    if shown.is_empty() { "-".to_owned() } else { shown }
}

/// Formats a borderless table that fits `width` columns.
pub fn table(width: u16, head: &[&str], rows: impl IntoIterator<Item = Vec<String>>) -> String {
    let mut table = Table::new();
    table
        .load_style(presets::NOTHING)
        .set_content_arrangement(ContentArrangement::Dynamic)
        .set_width(width.max(40));
    table.set_header(head.iter().map(|title| title.to_uppercase()));
    for row in rows {
        table.add_row(row.iter().map(|text| cell(text)));
    }
    table.trim_fmt() + "\n"
}

/// A resource's owner, and whether it is shared; empty if neither applies.
pub(super) fn owner(owner: Option<&str>, is_shared: bool) -> String {
    Vec::from_iter(owner.into_iter().chain(is_shared.then_some("(shared)"))).join(" ")
}

/// A table with an owner column after the name and the tenant, if any row has an [`owner`].
pub(super) fn owned_table(
    width: u16,
    head: &[&str],
    rows: impl Iterator<Item = Vec<String>>,
    owners: impl Iterator<Item = String> + Clone,
) -> String {
    if owners.clone().all(|owner| owner.is_empty()) {
        return table(width, head, rows);
    }
    let rows = rows.zip(owners).map(|(mut row, owner)| {
        row.insert(2, owner);
        row
    });
    table(width, &[&head[..2], &["owner"], &head[2..]].concat(), rows)
}

/// Formats Unix milliseconds as a local time with its UTC offset.
pub fn timestamp(ms: u64, zone: &TimeZone) -> String {
    let instant = i64::try_from(ms)
        .ok()
        .and_then(|ms| Timestamp::from_millisecond(ms).ok());
    match instant {
        Some(instant) => instant
            .to_zoned(zone.clone())
            .strftime("%Y-%m-%d %H:%M:%S %:z")
            .to_string(),
        None => "out of range".to_owned(),
    }
}

/// Formats a duration in its two largest units, such as `1d1h`.
pub fn duration(ms: u64) -> String {
    let parts = [
        (ms / 86_400_000, "d"),
        (ms / 3_600_000 % 24, "h"),
        (ms / 60_000 % 60, "m"),
        (ms / 1_000 % 60, "s"),
    ];
    let shown: Vec<String> = parts
        .iter()
        .skip_while(|(amount, _)| *amount == 0)
        .take(2)
        .filter(|(amount, _)| *amount > 0)
        .map(|(amount, unit)| format!("{amount}{unit}"))
        .collect();
    if shown.is_empty() {
        "0s".to_owned()
    } else {
        shown.join("")
    }
}

/// Formats aligned name-value pairs, one per line, omitting empty values.
pub fn fields(pairs: &[(&str, String)]) -> String {
    let widest = pairs.iter().map(|(name, _)| name.width()).max().unwrap_or(0);
    pairs
        .iter()
        .filter(|(_, value)| !value.is_empty())
        .map(|(name, value)| format!("{name}{}  {}\n", " ".repeat(widest - name.width()), plain(value)))
        .collect()
}

/// Joins arguments into a shell command, quoting them where needed.
pub fn command(words: &[String]) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "_-./:=@%+,".contains(c);
    let quoted = |word: &String| match !word.is_empty() && word.chars().all(is_plain) {
        true => word.clone(),
        false => format!("'{}'", word.replace('\'', "'\\''")),
    };
    words.iter().map(quoted).collect::<Vec<_>>().join(" ")
}

/// Returns an enum variant's name as a flag value.
pub fn flag_value(value: &impl clap::ValueEnum) -> String {
    let possible = value.to_possible_value();
    possible.map(|word| word.get_name().to_owned()).unwrap_or_default()
}

/// Returns a unit enum variant's name in JSON.
pub fn variant_name(value: &impl serde::Serialize) -> String {
    match serde_json::to_value(value) {
        Ok(serde_json::Value::String(word)) => word,
        _ => String::new(),
    }
}

/// Formats a byte count in binary units.
pub(super) fn size(bytes: u64) -> String {
    match (bytes.max(1).ilog2() / 10).min(4) {
        0 => format!("{bytes} B"),
        power => format!(
            "{:.1} {}iB",
            bytes as f64 / (1_u64 << (10 * power)) as f64,
            ["K", "M", "G", "T"][power as usize - 1]
        ),
    }
}

released_names!(cli::render);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn untrusted_text_has_no_control_characters() {
        let hostile = "a\u{1b}[2J\u{202e}b\n\0\r\u{200b}";
        let shown = plain(hostile);
        assert!(
            shown
                .chars()
                .all(|c| !c.is_control() && c != '\u{202e}' && c != '\u{200b}'),
            "{shown:?}"
        );
    }

    #[test]
    fn tables_stay_aligned_with_texts_of_any_script_and_length() {
        for text in [
            "",
            "é",
            "漢字漢字",
            "\u{1F600}\u{1F600}",
            "مرحبا",
            &"𝕏".repeat(10_000),
            "line\nbreak",
            "tab\there",
        ] {
            let shown = table(
                80,
                &["name", "last"],
                [
                    vec![text.to_owned(), "END".to_owned()],
                    vec!["x".to_owned(), "END".to_owned()],
                ],
            );
            let ends: Vec<&str> = shown.lines().filter(|line| line.contains("END")).collect();
            assert_eq!(ends.len(), 2, "{shown}");
            assert!(shown.lines().count() < 8, "{shown}");
        }
    }

    #[test]
    fn chinese_text_takes_two_columns_a_character() {
        let rows = [("研发部", "END"), ("team-a", "END"), ("机房=北京", "END"), ("x", "END")];
        let padded = ["研发部     END", "team-a     END", "机房=北京  END", "x          END"];
        let shown = fields(&rows.map(|(name, value)| (name, value.to_owned())));
        assert_eq!(shown.lines().collect::<Vec<_>>(), padded);
        let shown = table(
            80,
            &["name", "last"],
            rows.map(|(name, value)| vec![name.to_owned(), value.to_owned()]),
        );
        assert_eq!(shown.lines().skip(1).map(str::trim).collect::<Vec<_>>(), padded);
    }

    #[test]
    fn cells_are_truncated_at_character_boundaries() {
        for length in [1, CELL_CHARS_MAX - 1, CELL_CHARS_MAX, CELL_CHARS_MAX + 1, 10_000] {
            let cut = cell(&"𝕏".repeat(length));
            assert!(cut.chars().count() <= CELL_CHARS_MAX);
        }
    }

    #[test]
    fn timestamps_follow_daylight_saving_time() {
        let zone = TimeZone::get("Europe/Berlin").unwrap_or(TimeZone::UTC);
        let winter = timestamp(1_800_000_000_000, &TimeZone::UTC);
        assert_eq!(winter, "2027-01-15 08:00:00 +00:00");
        if zone != TimeZone::UTC {
            // Half an hour before and after the clocks go forward on 2027-03-28.
            assert_eq!(timestamp(1_806_193_800_000, &zone), "2027-03-28 01:30:00 +01:00");
            assert_eq!(timestamp(1_806_197_400_000, &zone), "2027-03-28 03:30:00 +02:00");
        }
        assert_eq!(timestamp(u64::MAX, &zone), "out of range");
    }

    #[test]
    fn commands_are_shell_quoted() {
        for (words, shown) in [
            (vec!["python3", "train.py", "--lr=0.1"], "python3 train.py --lr=0.1"),
            (vec!["sh", "-c", "echo a; exit 3"], "sh -c 'echo a; exit 3'"),
            (vec!["echo", "", "it's"], "echo '' 'it'\\''s'"),
        ] {
            let words: Vec<String> = words.into_iter().map(str::to_owned).collect();
            assert_eq!(command(&words), shown);
        }
    }

    #[test]
    fn durations_show_their_two_largest_units() {
        for (ms, text) in [
            (0, "0s"),
            (999, "0s"),
            (61_000, "1m1s"),
            (3_600_000, "1h"),
            (90_061_000, "1d1h"),
            (86_400_000, "1d"),
        ] {
            assert_eq!(duration(ms), text);
        }
    }
}
