//! Seeded property tests for the parsers of typed values and files.

use std::collections::BTreeMap;

use holdfast_proto::id::Name;
use holdfast_proto::limits::{CAP_MICROS_MAX, LEASE_DEVICES_MAX};
use holdfast_proto::time::Span;
use proptest::prelude::*;
use proptest::sample::select;
use proptest::test_runner::RngSeed;

use crate::gpus::Devices;
use crate::moment::Moment;
use crate::money::Money;
use crate::{document, duration, gpus, moment, size};

/// Text that is close enough to a value to get deep into a parser.
const NEARLY_VALID: &str =
    r"([0-9]{1,3}|[0-9]{20,45}|[.,:/ ()|%+$-]|[xXhmsMG×€元\x00\x1b]|ms|iB|pm|any|gpu|h100|USD|1g\.10gb|\PC){0,9}";

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 1_000,
        rng_seed: RngSeed::Fixed(1),
        failure_persistence: None,
        ..ProptestConfig::default()
    })]

    #[test]
    fn any_text_gives_a_value_or_a_short_printable_message(text in NEARLY_VALID) {
        let errors = [
            duration::parse(&text).err(),
            moment::parse(&text).err(),
            size::host_mib(&text).err(),
            size::gpu_mib(&text).err(),
            text.parse::<Money>().err(),
            text.parse::<Devices>().err(),
            gpus::model(&text).err(),
        ];
        for error in errors.iter().flatten() {
            prop_assert!(error.len() < 400 && error.contains("such as") && !error.contains(char::is_control), "{error:?}");
        }
    }

    #[test]
    fn a_printed_span_parses_back(ms: u64) {
        prop_assert_eq!(duration::parse(&Span(ms).to_string()), Ok(Span(ms)));
    }

    #[test]
    fn all_spellings_of_a_duration_agree(d in 0..400_u64, h in 0..24_u64, m in 0..60_u64, s in 0..60_u64) {
        let seconds = ((d * 24 + h) * 60 + m) * 60 + s;
        for text in [
            format!("{d}d{h}h{m}m{s}s"),
            format!("{s}SEC {m}Min {h}H {d}D"),
            format!("{d} days, {h} hours, {m} minutes and {s} seconds"),
            format!("{d}-{h:02}:{m:02}:{s:02}"),
            format!("{}:{m:02}:{s:02}", d * 24 + h),
            format!("{seconds}.000s"),
        ] {
            prop_assert_eq!(duration::parse(&text), Ok(Span(seconds * 1_000)), "{}", text);
        }
        prop_assert_eq!(duration::parse(&format!("{h}.{m:02}h")), Ok(Span((h * 100 + m) * 36_000)));
        let ambiguous = duration::parse(&format!("{h}:{m:02}"));
        prop_assert!(ambiguous.unwrap_err().contains("ambiguous"));
    }

    #[test]
    fn all_spellings_of_a_time_agree(year in 1970..3000_i16, month in 1..=12_i8, day in 1..=28_i8, h in 0..24_i8, m in 0..60_i8) {
        let at = jiff::civil::date(year, month, day).at(h, m, 0, 0);
        for clock in ["%H:%M", "%H:%M:%S", "%-H:%M", "%-I:%M%P", "%I:%M %p"] {
            let parse = |format: &str| moment::parse(&at.strftime(format).to_string());
            prop_assert_eq!(parse(clock), Ok(Moment::Next(at.time())), "{}", clock);
            for date in ["%Y-%m-%d ", "%Y-%m-%dT", "%Y/%m/%d ", "%Y/%-m/%-d "] {
                prop_assert_eq!(parse(&format!("{date}{clock}")), Ok(Moment::On(at)), "{}{}", date, clock);
            }
        }
    }

    #[test]
    fn sizes_scale_by_their_unit(gib in 1..1_000_000_u32, unit in " ?[Gg][Bb]?", binary in " ?[Gg][Ii][Bb]?") {
        prop_assert_eq!(size::host_mib(&format!("{gib}{unit}")), Ok(gib * 1024));
        prop_assert_eq!(size::host_mib(&format!("{gib}.25{binary}")), Ok(gib * 1024 + 256));
        prop_assert_eq!(size::gpu_mib(&format!("{gib}{binary}")), Ok(gib * 1024));
        let decimal_mib = size::gpu_mib(&format!("{gib}{unit}")).map(u64::from);
        prop_assert_eq!(decimal_mib, Ok((u64::from(gib) * 1_000_000_000) >> 20));
    }

    #[test]
    fn money_is_exact_and_a_decimal_comma_is_never_guessed(
        micros in 0..=CAP_MICROS_MAX,
        (before, after) in select(&[("", ""), ("$", ""), ("", " USD"), ("usd ", "")]),
        comma in "[0-9]{1,4},[0-9]{1,4}",
    ) {
        let money: Money = format!("{before}{}.{:06}{after}", micros / 1_000_000, micros % 1_000_000).parse().unwrap();
        prop_assert_eq!((money.micros, money.check("USD")), (micros, Ok(())));
        prop_assert_eq!(money.check("EUR").is_err(), money.names_currency());
        let ambiguous = format!("{before}{comma}{after}").parse::<Money>();
        prop_assert!(ambiguous.unwrap_err().contains("ambiguous"));
    }

    #[test]
    fn all_spellings_of_a_gpu_request_agree(count in 1..=LEASE_DEVICES_MAX, model in "[a-w][a-z]{0,3}[0-9]{1,4}(-[a-z0-9]{1,4}){0,2}") {
        let expected = Devices { count, most: None, models: vec![model.parse().unwrap()], share_milli: None };
        let product_name = model.to_uppercase().replace('-', " ");
        for text in [
            format!("{count}x{model}"),
            format!("{count} X {product_name}"),
            format!("{product_name}:{count}"),
            format!("gpu:{model}:{count}"),
        ] {
            prop_assert_eq!(text.parse(), Ok(expected.clone()), "{}", text);
        }
    }

    #[test]
    fn a_valid_model_name_keeps_its_spelling(name in "[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?") {
        prop_assert_eq!(gpus::model(&name), Ok(name.parse::<Name>().unwrap()));
    }

    #[test]
    fn a_document_reads_the_same_however_it_was_saved(
        values in prop::collection::btree_map("[a-z]{1,8}", "[a-z 研发é]{0,8}", 1..5),
        end in select(&["\n", "\r\n", "\r"]),
        encoding in 0..4,
    ) {
        let saved = |text: &str| {
            let marked = format!("\u{feff}{}", text.replace('\n', end));
            match encoding {
                0 => marked.as_bytes()[3..].to_vec(),
                1 => marked.into_bytes(),
                2 => marked.encode_utf16().flat_map(u16::to_le_bytes).collect(),
                _ => marked.encode_utf16().flat_map(u16::to_be_bytes).collect(),
            }
        };
        let toml: String = values.iter().map(|(key, value)| format!("{key} = '{value}'\n")).collect();
        prop_assert_eq!(document::from_toml(&saved(&toml)), Ok(values.clone()));
        let json = serde_json::to_string_pretty(&values).unwrap();
        prop_assert_eq!(document::from_json(&saved(&json)), Ok(values.clone()));
        let error = document::from_toml::<BTreeMap<String, String>>(&saved(&format!("{toml}key_9 = 1"))).unwrap_err();
        prop_assert_eq!((error.line, error.key.as_deref()), (values.len() + 1, Some("key_9")));
    }
}
