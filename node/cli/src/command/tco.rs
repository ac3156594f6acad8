//! `holdfast tco`: renting under each plan against owning.

use clap::{Args, ValueEnum};
use holdfast_base::money::Money;
use holdfast_client::credentials::CredentialsError;
use holdfast_client::wire::pricing::{Comparison, PlanCost};
use holdfast_model::tco::{self, Assumptions, BreakEven, Owning, Rate, Renting};
use holdfast_proto::billing::display;
use holdfast_proto::billing::money::WHOLE_PPM;
use holdfast_proto::billing::month::STANDARD_MONTH;
use holdfast_proto::catalog::{self, GpuModel};
use holdfast_proto::id::Name;
use holdfast_proto::lease::Plan;
use holdfast_proto::rejection::Rejection;
use serde::Serialize;
use serde_json::json;

use super::amount::{self, rounded};
use super::error::CliError;
use super::quote::plan_name;
use super::render;
use super::resource::Devices;
use super::show::money;
use super::terminal::Console;

const TCO_HELP: &str = "\
The defaults are round assumptions in USD, not market data: replace them with your own figures. Rental rates are the
cluster's if one is configured and has the model, and otherwise those of the built-in catalog. Tax, financing, storage and
the work lost to spot preemption are left out.

  holdfast tco 8xh100 --years 4 --utilization 60% --cooling liquid --purchase 32000";

/// The currency of the catalog and of the default amounts.
const DEFAULT_CURRENCY: &str = "USD";
/// The default purchase price, in hours at the catalog's on-demand price.
const PURCHASE_HOURS: u64 = 12_000;

/// Arguments of `holdfast tco`. Amounts are `PRICE` rather than `AMOUNT`, whose currency check needs a cluster.
#[derive(Debug, Args)]
#[command(after_help = TCO_HELP)]
pub struct TcoArgs {
    /// GPUs of one model, such as 8xh100.
    #[arg(value_name = "GPUS", default_value = "8xh100")]
    devices: Devices,
    /// Length of the comparison.
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=30))]
    years: u32,
    /// Share of the time in which the GPUs are busy.
    #[arg(long, alias = "utilisation", value_name = "PERCENT", default_value = "70%", value_parser = fraction)]
    utilization: f64,
    /// Purchase price per GPU, with its share of the server and network [default: 12,000 hours at the catalog's price].
    #[arg(long, value_name = "PRICE")]
    purchase: Option<Money>,
    /// Share of the purchase price that is recovered at the end.
    #[arg(long, value_name = "PERCENT", default_value = "10%", value_parser = fraction)]
    resale: f64,
    /// Power of a busy GPU [default: the catalog's power limit].
    #[arg(long, value_name = "WATTS", value_parser = watts)]
    gpu_power: Option<u32>,
    /// Power of an idle GPU [default: the catalog's].
    #[arg(long, value_name = "WATTS", value_parser = watts)]
    idle_power: Option<u32>,
    /// Power of the rest of the server, per GPU [default: half that of a busy GPU].
    #[arg(long, value_name = "WATTS", value_parser = watts)]
    server_power: Option<u32>,
    /// Electricity price per kWh [default: 0.12].
    #[arg(long, value_name = "PRICE")]
    electricity: Option<Money>,
    /// Cooling, which sets the PUE: 1.5 for air, 1.15 for liquid.
    #[arg(long, value_enum, default_value = "air")]
    cooling: Cooling,
    /// Power usage effectiveness, from 1 to 5.
    #[arg(long, conflicts_with = "cooling", value_parser = pue)]
    pue: Option<f64>,
    /// Hosting price per kW of peak IT power and month, without electricity [default: 150].
    #[arg(long, value_name = "PRICE")]
    hosting: Option<Money>,
    /// Staff and maintenance per GPU and year [default: 500].
    #[arg(long, value_name = "PRICE")]
    staff: Option<Money>,
    /// Rental rate per GPU and hour, such as on-demand=2.50, spot=1, or 12=1.80 for a 12-month commitment; repeatable.
    #[arg(long, value_name = "PLAN=PRICE", value_parser = rate)]
    rate: Vec<(Rate, Money)>,
    /// Use the catalog's rates even if a cluster is configured.
    #[arg(long)]
    catalog: bool,
    /// Tenant whose discount applies.
    #[arg(long, conflicts_with = "catalog")]
    tenant: Option<Name>,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum Cooling {
    Air,
    Liquid,
}

fn fraction(text: &str) -> Result<f64, String> {
    let ppm = Some(amount::ppm(text)?).filter(|ppm| *ppm <= WHOLE_PPM);
    Ok(f64::from(ppm.ok_or("must be at most 100%")?) / f64::from(WHOLE_PPM))
}

fn watts(text: &str) -> Result<u32, String> {
    let watts = text.trim_end_matches(['W', 'w']).trim().parse().ok();
    let watts = watts.filter(|watts| *watts <= 100_000);
    watts.ok_or_else(|| "expected whole watts up to 100000, such as 700".to_owned())
}

fn pue(text: &str) -> Result<f64, String> {
    let pue = text.parse().ok().filter(|pue| (1.0..=5.0).contains(pue));
    pue.ok_or_else(|| "expected a number from 1 to 5, such as 1.3".to_owned())
}

fn rate(text: &str) -> Result<(Rate, Money), String> {
    let expected = "expected on-demand=PRICE, spot=PRICE, or MONTHS=PRICE with 1 to 360 months";
    let (plan, price) = text.split_once('=').ok_or(expected)?;
    let (plan, months) = match &*plan.trim().to_ascii_lowercase() {
        "on-demand" | "on_demand" => (Plan::OnDemand, None),
        "spot" => (Plan::Spot, None),
        months => {
            let months = months.parse().ok().filter(|months| (1..=360).contains(months));
            (Plan::Reserved, Some(months.ok_or(expected)?))
        }
    };
    let price: Money = price.parse()?;
    Ok((Rate::new(plan, months, price.micros), price))
}

/// Rental rates, and where they come from.
#[derive(Debug, Serialize)]
struct Rates {
    model: Name,
    currency: String,
    /// `cluster` or `catalog`.
    source: &'static str,
    /// Whether `--rate` replaces or adds some.
    overridden: bool,
    #[serde(skip)]
    rates: Vec<Rate>,
}

#[derive(Debug, Serialize)]
struct Report {
    #[serde(flatten)]
    rates: Rates,
    assumptions: Assumptions,
    owning: Owning,
    renting: Vec<Renting>,
}

pub(super) fn tco(args: &TcoArgs, console: &mut Console<'_>) -> Result<(), CliError> {
    let ([model], None, None) = (&args.devices.models[..], args.devices.most, args.devices.share_milli) else {
        let why = "tco needs a fixed number of whole GPUs of one model, such as 8xh100";
        return Err(CliError::Usage(why.to_owned()));
    };
    let mut rates = match cluster_rates(args, model, console)? {
        Some(rates) => rates,
        None => catalog_rates(model).map_err(CliError::Usage)?,
    };
    for (rate, price) in &args.rate {
        rates.overridden = true;
        price.check(&rates.currency).map_err(CliError::Usage)?;
        rates
            .rates
            .retain(|old| (old.plan, old.months) != (rate.plan, rate.months));
        rates.rates.push(*rate);
    }
    rates.rates.sort_by_key(|rate| (rate.months, rate.plan));
    let assumptions = assumptions(args, &rates).map_err(CliError::Usage)?;
    let compared = tco::compare(&assumptions, &rates.rates);
    let (owning, renting) = compared.ok_or_else(|| CliError::Usage("the total is too large to count".to_owned()))?;
    let report = Report {
        rates,
        assumptions,
        owning,
        renting,
    };
    console.show(&report, |console, report| {
        table(console, report) + &format_assumptions(report)
    })
}

/// Returns `None` if the catalog is to be used instead.
fn cluster_rates(args: &TcoArgs, model: &Name, console: &mut Console<'_>) -> Result<Option<Rates>, CliError> {
    let is_optional = args.tenant.is_none() && console.address.is_none();
    let client = match console.client() {
        _ if args.catalog => return Ok(None),
        Err(CliError::Credentials(CredentialsError::Absent | CredentialsError::NoFolder)) if is_optional => {
            return Ok(None);
        }
        client => client?,
    };
    let request = json!({ "tenant": args.tenant, "devices": 1, "models": [model], "duration_ms": STANDARD_MONTH });
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let comparison: Comparison = match runtime
        .map_err(CliError::Io)?
        .block_on(client.query("/v1/quotes/compare", &request))
    {
        Ok(response) => response.body,
        Err(error) => {
            let rejection = error.problem().and_then(|problem| problem.rejection.as_ref());
            if matches!(rejection, Some(Rejection::ModelUnknown { .. })) && args.tenant.is_none() {
                return Ok(None);
            }
            console.note("hint: --catalog compares without a cluster");
            return Err(error.into());
        }
    };
    // A plain reservation lasts at most a month, so it is excluded from a comparison over years.
    let is_long_term = |cost: &&PlanCost| cost.plan != Plan::Reserved || cost.months.is_some();
    let plans = comparison.plans.iter().filter(is_long_term);
    Ok(Some(Rates {
        model: comparison.plans.first().map_or(model, |cost| &cost.model).clone(),
        rates: plans
            .map(|cost| Rate::new(cost.plan, cost.months, cost.micros_per_hour))
            .collect(),
        currency: comparison.currency,
        source: "cluster",
        overridden: false,
    }))
}

/// Returns the rates of a new cluster.
fn catalog_rates(model: &Name) -> Result<Rates, String> {
    let known = catalog::find(catalog::resolve(model, &[]).as_str()).map_err(|error| error.to_string())?;
    Ok(Rates {
        rates: tco::catalog_rates(known),
        model: known.model_name(),
        currency: catalog::first_tariff().currency,
        source: "catalog",
        overridden: false,
    })
}

fn assumptions(args: &TcoArgs, Rates { model, currency, .. }: &Rates) -> Result<Assumptions, String> {
    let known = catalog::find(model.as_str()).ok();
    let from_catalog = |flag: &str, field: fn(&GpuModel) -> u64| {
        known
            .map(field)
            .ok_or_else(|| format!("{flag} is required, because the catalog has no {model}"))
    };
    let price = |flag: &str, given: &Option<Money>, default: Result<u64, String>| match given {
        Some(given) => given
            .check(currency)
            .map(|()| given.micros)
            .map_err(|why| format!("{flag}: {why}")),
        None if currency == DEFAULT_CURRENCY => default,
        None => Err(format!(
            "{flag} is required, because the cluster bills in {currency} and the defaults of --purchase, --electricity, \
             --hosting and --staff are in {DEFAULT_CURRENCY}"
        )),
    };
    let power = |flag, given: Option<u32>, field| {
        given.map_or_else(|| from_catalog(flag, field).map(|mw| (mw / 1_000) as u32), Ok)
    };
    let gpu_watts = power("--gpu-power", args.gpu_power, |model| model.power_limit_mw.into())?;
    let idle_watts = power("--idle-power", args.idle_power, |model| model.power_idle_mw.into())?;
    if idle_watts > gpu_watts {
        return Err(format!(
            "--idle-power is {idle_watts} W, above the {gpu_watts} W of --gpu-power"
        ));
    }
    let purchase = from_catalog("--purchase", |model| model.micros_per_hour * PURCHASE_HOURS);
    Ok(Assumptions {
        gpus: args.devices.count,
        years: args.years,
        utilisation: args.utilization,
        purchase_micros: price("--purchase", &args.purchase, purchase)?,
        resale: args.resale,
        gpu_watts,
        idle_watts,
        server_watts: args.server_power.unwrap_or(gpu_watts / 2),
        electricity_micros_per_kwh: price("--electricity", &args.electricity, Ok(120_000))?,
        pue: args.pue.unwrap_or(match args.cooling {
            Cooling::Air => 1.5,
            Cooling::Liquid => 1.15,
        }),
        hosting_micros_per_kw_month: price("--hosting", &args.hosting, Ok(150_000_000))?,
        staff_micros_per_year: price("--staff", &args.staff, Ok(500_000_000))?,
    })
}

fn percent(fraction: f64) -> String {
    amount::percent((fraction * f64::from(WHOLE_PPM)).round() as u32)
}

fn table(console: &Console<'_>, report: &Report) -> String {
    let (Rates { model, currency, .. }, own, assumed) = (&report.rates, &report.owning, &report.assumptions);
    let amount = |micros| rounded(micros, currency);
    let row = |rent: &Renting| {
        let sign = if rent.total_micros < own.total_micros { '-' } else { '+' };
        vec![
            plan_name(rent.rate.plan, rent.rate.months),
            display::exact(rent.rate.micros_per_gpu_hour, currency),
            amount(rent.total_micros),
            format!("{sign}{}", amount(rent.total_micros.abs_diff(own.total_micros))),
            match rent.break_even {
                BreakEven::Above(share) => format!("above {:.1}% utilization", share * 100.0),
                BreakEven::Below(share) => format!("below {:.1}% utilization", share * 100.0),
                BreakEven::Always => "always".to_owned(),
                BreakEven::Never => "never".to_owned(),
            },
        ]
    };
    let owning = vec![
        "owning".to_owned(),
        String::new(),
        amount(own.total_micros),
        String::new(),
        String::new(),
    ];
    let head = ["plan", "per gpu-hour", "total", "against owning", "owning is cheaper"];
    format!(
        "{}x{model} for {} months at {} utilization, in {currency}, with the {}'s rates{}\n\n{}\n\
         Owning: purchase {} - resale {} + electricity {} + hosting {} + staff {}\n",
        assumed.gpus,
        assumed.years * 12,
        percent(assumed.utilisation),
        report.rates.source,
        if report.rates.overridden { " and --rate" } else { "" },
        render::table(
            console.width,
            &head,
            [owning].into_iter().chain(report.renting.iter().map(row))
        ),
        amount(own.purchase_micros),
        amount(own.resale_micros),
        amount(own.electricity_micros),
        amount(own.hosting_micros),
        amount(own.staff_micros),
    )
}

fn format_assumptions(report: &Report) -> String {
    let (assumed, price) = (&report.assumptions, |micros| money(micros, &report.rates.currency));
    let rows = [
        ("--years", assumed.years.to_string()),
        ("--utilization", percent(assumed.utilisation)),
        (
            "--purchase",
            format!(
                "{} per GPU, with its share of the server",
                price(assumed.purchase_micros)
            ),
        ),
        ("--resale", format!("{} of the purchase price", percent(assumed.resale))),
        ("--gpu-power", format!("{} W", assumed.gpu_watts)),
        ("--idle-power", format!("{} W", assumed.idle_watts)),
        ("--server-power", format!("{} W per GPU", assumed.server_watts)),
        (
            "--electricity",
            format!("{} per kWh", price(assumed.electricity_micros_per_kwh)),
        ),
        ("--pue, --cooling", assumed.pue.to_string()),
        (
            "--hosting",
            format!("{} per kW and month", price(assumed.hosting_micros_per_kw_month)),
        ),
        (
            "--staff",
            format!("{} per GPU and year", price(assumed.staff_micros_per_year)),
        ),
    ];
    format!(
        "\nAssumptions (the defaults are not market data):\n{}\n\
         Tax, financing, storage and the work lost to spot preemption are left out.",
        render::fields(&rows)
    )
}
