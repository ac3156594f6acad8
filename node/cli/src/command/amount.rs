//! Amounts on the command line: money, percentages, CPU and sizes.

use clap::{ArgMatches, Command};
use holdfast_base::decimal::Decimal;
use holdfast_base::money::Money;
#[doc(hidden)]
pub use holdfast_base::size::gpu_mib as card_memory;
pub use holdfast_base::size::{gpu_mib as gpu_memory, host_mib as memory};
use holdfast_client::Client;
use holdfast_client::wire::cluster::TariffView;
pub(super) use holdfast_proto::billing::display::rounded;

use super::error::CliError;
use super::terminal::Console;

/// The value name of every argument that takes money.
const MONEY: &str = "AMOUNT";

/// Parses money into micro-units. The command line's currencies are checked separately, because that takes the tariff.
///
/// # Errors
/// A message that names the cause and gives an example.
pub fn money(text: &str) -> Result<u64, String> {
    text.parse().map(|money: Money| money.micros)
}

/// Rejects any amount on the command line that is in another currency than the tariff's.
pub(super) fn check_currencies(
    command: &Command,
    given: &ArgMatches,
    console: &mut Console<'_>,
) -> Result<(), CliError> {
    if let Some((name, given)) = given.subcommand()
        && let Some(command) = command.find_subcommand(name)
    {
        return check_currencies(command, given, console);
    }
    let takes_money = command
        .get_arguments()
        .filter(|arg| arg.get_value_names().is_some_and(|names| names == [MONEY]));
    let values = takes_money
        .filter_map(|arg| given.get_raw(arg.get_id().as_str()))
        .flatten();
    for text in values.filter_map(|value| value.to_str()) {
        let Ok(money) = text.parse::<Money>() else { continue };
        // Such as `.90`, which is what a shell leaves of an unquoted `$2.90`.
        if text.starts_with('.') && text.len() == 3 {
            console.note(&format!(
                "warning: reading {text} as 0{text}; a shell turns an unquoted $2{text} into {text}"
            ));
        }
        if money.names_currency() {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            let read = async { Ok::<TariffView, CliError>(console.client()?.get("/v1/tariff").await?.body) };
            let view = runtime.map_err(CliError::Io)?.block_on(read)?;
            money.check(&view.tariff.currency).map_err(CliError::Usage)?;
        }
    }
    Ok(())
}

/// Returns the tariff's currency for display; empty if it cannot be read.
pub(super) async fn currency(client: &Client) -> String {
    let view = client.get::<TariffView>("/v1/tariff").await;
    view.map(|view| view.body.tariff.currency).unwrap_or_default()
}

/// Parses a percentage into parts per million. Only 0 may omit the sign, because 0.2 could be 20% or 0.2%.
pub(super) fn ppm(text: &str) -> Result<u32, String> {
    let expected = "expected a percentage with its sign and at most four decimals, such as 20% or 8.875%";
    let (number, sign) = Decimal::prefix(text.trim()).map_err(|why| format!("{why}; {expected}"))?;
    let is_percent = matches!(sign.trim(), "%" | "％") || (sign.is_empty() && number.is_zero());
    let ppm = number.exactly(10_000).filter(|_| is_percent).ok_or(expected)?;
    Ok(ppm.try_into().unwrap_or(u32::MAX))
}

/// Formats parts per million, such as `8.875%`.
pub(super) fn percent(ppm: u32) -> String {
    format!("{}%", f64::from(ppm) / 10_000.0)
}

/// Parses a size into bytes. `GB` is decimal, as in prices; `GiB` is binary.
pub(super) fn bytes(text: &str) -> Result<u64, String> {
    let expected = "expected a size with its unit, such as 200GB or 1.5TiB";
    let (number, unit) = Decimal::prefix(text.trim()).map_err(|why| format!("{why}; {expected}"))?;
    let unit = unit.trim().to_ascii_lowercase();
    let (prefix, rest) = unit.split_at_checked(1).ok_or(expected)?;
    let scale = match ("bkmgt".find(prefix), rest) {
        (Some(0), "") => 1,
        (Some(power @ 1..), "" | "b") => 1_000_u64.pow(power as u32),
        (Some(power @ 1..), "i" | "ib") => 1_024_u64.pow(power as u32),
        _ => return Err(expected.to_owned()),
    };
    number.times(scale).ok_or_else(|| "size is too large".to_owned())
}

/// Parses a CPU amount such as `4`, `0.5` or `500m` into millicores.
///
/// # Errors
/// Returns a message with the expected format.
pub fn cpu(text: &str) -> Result<u32, String> {
    let milli = match text.strip_suffix('m') {
        Some(milli) => scaled(milli, 1),
        None => scaled(text, 1_000),
    };
    milli.ok_or_else(|| "expected a number of cores, such as 4, 0.5 or 500m".to_owned())
}

/// Parses TFLOPS, such as `34` or `9.7`, into GFLOPS.
///
/// # Errors
/// Returns a message with the expected format.
pub fn tflops(text: &str) -> Result<u32, String> {
    scaled(text, 1_000).ok_or_else(|| "expected a number of TFLOPS, such as 34 or 9.7".to_owned())
}

fn scaled(text: &str, unit: u64) -> Option<u32> {
    let (number, _) = Decimal::prefix(text).ok().filter(|(_, rest)| rest.is_empty())?;
    number.exactly(unit)?.try_into().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentages_sizes_and_rounded_amounts_are_exact() {
        assert_eq!(
            ["8.875%", "20 %", "0", "0.0001%"].map(ppm),
            [88_750, 200_000, 0, 1].map(Ok)
        );
        assert_eq!([88_750, 200_000, 1].map(percent), ["8.875%", "20%", "0.0001%"]);
        assert!(
            ["20", "0.2", "-1%", "8,5%", "0.00001%", "%"]
                .iter()
                .all(|text| ppm(text).is_err())
        );
        assert_eq!(
            ["1.5GB", "2 GiB", "3m", "7B"].map(bytes),
            [1_500_000_000, 2 << 30, 3_000_000, 7].map(Ok)
        );
        assert!(
            ["5", "-1GB", "1,5GB", "5é", "5bb", "99999999TB"]
                .iter()
                .all(|text| bytes(text).is_err())
        );
        let shown = ["USD", "JPY", "KWD"].map(|currency| rounded(12_345_600, currency));
        assert_eq!(shown, ["12.35", "12", "12.346"]);
    }

    #[test]
    fn cores_are_exact_to_a_thousandth() {
        assert_eq!(["4", "0.5", ".5", "500m"].map(cpu), [4_000, 500, 500, 500].map(Ok));
        for text in ["", "m", "0.5m", "-1", "5000000", "1.0001", "1,5"] {
            assert!(cpu(text).is_err(), "{text}");
        }
    }
}
