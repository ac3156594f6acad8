//! Amounts on the command line: money, CPU and memory.

use clap::{ArgMatches, Command};
use holdfast_base::decimal::Decimal;
use holdfast_base::money::Money;
pub use holdfast_base::size::{gpu_mib as card_memory, host_mib as memory};
use holdfast_client::wire::cluster::TariffView;

use super::console::Console;
use super::error::CliError;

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
        if text.starts_with('.') && text.len() == 3 {
            console.tell(&format!(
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

/// Reads a number of cores into thousandths: `4`, `0.5`, or `500m`.
///
/// # Errors
/// A text that says what is right.
pub fn cpu(text: &str) -> Result<u32, String> {
    let milli = match text.strip_suffix('m') {
        Some(milli) => scaled(milli, 1),
        None => scaled(text, 1_000),
    };
    milli.ok_or_else(|| "expected a number of cores, such as 4, 0.5 or 500m".to_owned())
}

/// Reads a speed in TFLOPS into GFLOPS: `34`, `9.7`.
///
/// # Errors
/// A text that says what is right.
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
    fn cores_are_exact_to_a_thousandth() {
        assert_eq!(["4", "0.5", ".5", "500m"].map(cpu), [4_000, 500, 500, 500].map(Ok));
        for text in ["", "m", "0.5m", "-1", "5000000", "1.0001", "1,5"] {
            assert!(cpu(text).is_err(), "{text}");
        }
    }
}
