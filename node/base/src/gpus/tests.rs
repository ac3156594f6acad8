use super::*;

fn read(text: &str) -> Result<(u32, Vec<String>), String> {
    text.parse()
        .map(|devices: Devices| (devices.count, devices.models.iter().map(ToString::to_string).collect()))
}

#[test]
fn parses_supported_formats() {
    for (text, count, models) in [
        ("8xh100", 8, vec!["h100"]),
        ("1xH100", 1, vec!["h100"]),
        ("4x(a100|h100)", 4, vec!["a100", "h100"]),
        ("4xa100,h100", 4, vec!["a100", "h100"]),
        ("2xany", 2, vec![]),
        ("1xrtx-4090", 1, vec!["rtx-4090"]),
        ("1024xany", 1024, vec![]),
        ("H100:8", 8, vec!["h100"]),
        ("gpu:h100:8", 8, vec!["h100"]),
        ("gpu:2", 2, vec![]),
        ("h100", 1, vec!["h100"]),
        ("1XH100", 1, vec!["h100"]),
        (" 8 × H100 ", 8, vec!["h100"]),
        ("2xANY", 2, vec![]),
        ("4090", 1, vec!["4090"]),
        ("4090d:2", 2, vec!["4090d"]),
        ("rtx4090", 1, vec!["rtx4090"]),
        ("1xRTX 4090", 1, vec!["rtx-4090"]),
        ("1xNVIDIA A100-SXM4-80GB", 1, vec!["nvidia-a100-sxm4-80gb"]),
        ("2x(A100_40GB | L40S)", 2, vec!["a100-40gb", "l40s"]),
        ("a100:1g.10gb:2", 2, vec!["a100-1g-10gb"]),
        ("1x7900xtx", 1, vec!["7900xtx"]),
        ("8xh100,2x48xh", 8, vec!["h100", "2x48xh"]),
        ("2xa100:1g.10gb", 2, vec!["a100-1g-10gb"]),
        ("1xh100-pcie:1g.10gb+me", 1, vec!["h100-pcie-1g-10gb-me"]),
        ("1x(h100|a100):3g.40GB", 1, vec!["h100-3g-40gb", "a100-3g-40gb"]),
    ] {
        assert_eq!(
            read(text),
            Ok((count, models.into_iter().map(str::to_owned).collect())),
            "{text}"
        );
    }
}

#[test]
fn parses_elastic_ranges() {
    let devices: Devices = "2-8xh100".parse().unwrap();
    assert_eq!((devices.count, devices.most), (2, Some(8)));
    for text in [
        "8-2xh100",
        "2-2xh100",
        "2-xh100",
        "-8xh100",
        "2-8-9xh100",
        "1-2xh100:40%",
    ] {
        assert!(read(text).is_err(), "{text}");
    }
}

#[test]
fn multiple_requests_are_rejected() {
    for text in ["2xh100,2xt4", "4x(a100|2xh100)", "h100:2,t4:2", "h100,2xt4"] {
        let error = read(text).unwrap_err();
        assert!(error.contains("one request per lease"), "{error}");
    }
}

#[test]
fn parses_fractional_gpus() {
    for (text, milli) in [
        ("1xa100:40%", 400),
        ("a100:40%", 400),
        ("1xany:12.5%", 125),
        ("1x(a100|h100):0.1%", 1),
        ("1xh100:99.9%", 999),
    ] {
        let devices: Devices = text.parse().unwrap();
        assert_eq!((devices.count, devices.share_milli), (1, Some(milli)), "{text}");
        assert!(text.ends_with(&percent(milli)));
    }
}

#[test]
fn errors_include_the_position() {
    for (text, expected) in [
        ("8", "at character 1: a number alone is ambiguous: write 8xany"),
        ("8 h100", "at character 1: missing x between count and model: 8xh100;"),
        ("h100:0", "at character 6: the count must be 1 to 1024"),
        ("8h100", "at character 1: missing x between count and model: 8xh100;"),
        (
            "1rtx4090",
            "at character 1: missing x between count and model: 1xrtx4090;",
        ),
        ("0xh100", "at character 1: the count must be 1 to 1024"),
        ("4x(a100|h100", "at character 3: unclosed parenthesis"),
        ("4x(a100|h/100)", "at character 9: "),
        ("4x(a100|H100|h100)", "at character 14: h100 is listed twice"),
        ("8xa||b", "at character 5: "),
        ("2xa100:40%", "at character 8: a fractional GPU requires a count of 1"),
        ("1xa100:", "at character 8: the fraction must be 0.1% to 99.9%"),
        ("2xany:1g.10gb", "at character 3: a MIG profile requires a model"),
        ("1xa100:40", "at character 8: the fraction must be 0.1% to 99.9%"),
        ("1xa100:0%", "at character 8: the fraction must be 0.1% to 99.9%"),
        ("1xa100:0.0%", "at character 8: the fraction must be 0.1% to 99.9%"),
        ("1xa100:100%", "at character 8: the fraction must be 0.1% to 99.9%"),
        ("1xa100:-4%", "at character 8: the fraction must be 0.1% to 99.9%"),
        ("1xa100:4.25%", "at character 8: the fraction must be 0.1% to 99.9%"),
        ("1xa100:99999999%", "at character 8: the fraction must be 0.1% to 99.9%"),
        ("1xa/100:40%", "at character 3: "),
    ] {
        let error = read(text).unwrap_err();
        assert!(error.starts_with(expected), "{text}: {error}");
    }
}

#[test]
fn out_of_range_and_malformed_requests_are_rejected() {
    for text in [
        "0xh100",
        "1025xany",
        "2147483648xany",
        "4294967296xany",
        "9223372036854775807xany",
        "18446744073709551616xany",
        "-1xany",
        "+1xany",
        "xany",
    ] {
        assert!(read(text).unwrap_err().contains("1 to 1024"), "{text}");
    }
    for text in [
        "",
        "8",
        "8xh100\0",
        "8x\u{1b}[2J",
        "8x(a100|h100",
        "8x",
        "8xa||b",
        "8xä",
        &format!("1x{}", "a".repeat(10_000)),
    ] {
        let error = read(text).unwrap_err();
        assert!(
            error.contains("such as 8xh100") && !error.contains(['\0', '\u{1b}']) && error.len() < 400,
            "{text:?}: {error}"
        );
    }
}
