//! The cost of owning and of renting GPUs, as a pure function of the assumptions.
//!
//! Both are linear in utilization, so they cross at most once. Money is not discounted, and tax is left out on both sides.

use holdfast_proto::billing::money::less;
use holdfast_proto::billing::policy::Policy;
use holdfast_proto::catalog::{self, GpuModel};
use holdfast_proto::lease::Plan;
use serde::Serialize;

const HOURS_PER_MONTH: f64 = 730.0;

/// Everything that the result depends on, except the rental rates. Amounts and watts are per GPU.
#[derive(Debug, Clone, Serialize)]
pub struct Assumptions {
    /// How many GPUs are bought or rented.
    pub gpus: u32,
    /// The period compared.
    pub years: u32,
    /// The share of the time in which the GPUs are busy, 0 to 1.
    pub utilisation: f64,
    /// With its share of the server and network.
    pub purchase_micros: u64,
    /// The share of the purchase price that is recovered at the end.
    pub resale: f64,
    /// Power when busy.
    pub gpu_watts: u32,
    /// Power when idle.
    pub idle_watts: u32,
    /// The rest of the server, busy or not.
    pub server_watts: u32,
    /// Charged on facility power.
    pub electricity_micros_per_kwh: u64,
    /// Facility power over IT power.
    pub pue: f64,
    /// Charged on peak IT power.
    pub hosting_micros_per_kw_month: u64,
    /// Staff and maintenance.
    pub staff_micros_per_year: u64,
}

/// A way to rent.
#[derive(Debug, Clone, Copy, Serialize)]
pub struct Rate {
    /// On-demand, spot or reserved.
    pub plan: Plan,
    /// The term of a commitment, which is billed used or not and renewed until the period is covered.
    pub months: Option<u32>,
    /// The price after discounts.
    pub micros_per_gpu_hour: u64,
}

impl Rate {
    /// A commitment if it has `months`, and otherwise billed by use.
    pub fn new(plan: Plan, months: Option<u32>, micros_per_gpu_hour: u64) -> Self {
        Self {
            plan,
            months,
            micros_per_gpu_hour,
        }
    }
}

/// Returns a new cluster's rates for a GPU model.
pub fn catalog_rates(gpu: &GpuModel) -> Vec<Rate> {
    let (model, tariff) = (gpu.model_name(), catalog::first_tariff());
    let listed = tariff.prices.iter().filter(|price| price.model == model);
    let metered = listed.map(|price| Rate::new(price.plan, None, price.micros_per_device_hour));
    let terms = Policy::default().commitments.into_iter();
    let terms = terms.map(|term| {
        Rate::new(
            Plan::Reserved,
            Some(term.months),
            less(gpu.micros_per_hour, term.discount_ppm),
        )
    });
    metered.chain(terms).collect()
}

/// The cost of owning all GPUs for the whole period.
#[derive(Debug, Serialize)]
pub struct Owning {
    /// Paid at the start.
    pub purchase_micros: u64,
    /// Recovered at the end.
    pub resale_micros: u64,
    /// At the assumed utilization.
    pub electricity_micros: u64,
    /// Without electricity.
    pub hosting_micros: u64,
    /// Staff and maintenance.
    pub staff_micros: u64,
    /// All costs less the resale value.
    pub total_micros: u64,
}

/// The cost of renting them.
#[derive(Debug, Serialize)]
pub struct Renting {
    /// The plan and its price.
    #[serde(flatten)]
    pub rate: Rate,
    /// At the assumed utilization.
    pub total_micros: u64,
    /// When owning is cheaper than this plan.
    #[serde(flatten)]
    pub break_even: BreakEven,
}

/// At which utilizations owning is cheaper than renting.
#[derive(Debug, Clone, Copy, PartialEq, Serialize)]
#[serde(
    rename_all = "kebab-case",
    tag = "owning_is_cheaper",
    content = "break_even_utilisation"
)]
pub enum BreakEven {
    /// Above this utilization, 0 to 1.
    Above(f64),
    /// Below this utilization: a commitment's cost is fixed, while an owner's electricity rises with use.
    Below(f64),
    /// At any utilization.
    Always,
    /// At no utilization.
    Never,
}

/// Returns the cost of owning, and of renting at each rate; `None` if an amount is too large to count.
pub fn compare(assumed: &Assumptions, rates: &[Rate]) -> Option<(Owning, Vec<Renting>)> {
    let (gpus, years) = (f64::from(assumed.gpus), f64::from(assumed.years));
    let gpu_hours = gpus * years * 12.0 * HOURS_PER_MONTH;
    let kw = |watts: u32| f64::from(watts) / 1_000.0;
    let (idle_kw, peak_kw) = (
        kw(assumed.idle_watts) + kw(assumed.server_watts),
        kw(assumed.gpu_watts) + kw(assumed.server_watts),
    );
    let electricity = |utilization: f64| {
        let mean_kw = idle_kw + (peak_kw - idle_kw) * utilization;
        mean_kw * assumed.pue * gpu_hours * assumed.electricity_micros_per_kwh as f64
    };
    let purchase = gpus * assumed.purchase_micros as f64;
    let resale = purchase * assumed.resale;
    let hosting = gpus * peak_kw * years * 12.0 * assumed.hosting_micros_per_kw_month as f64;
    let staff = gpus * years * assumed.staff_micros_per_year as f64;
    let own = |utilization| purchase - resale + hosting + staff + electricity(utilization);
    let renting = |rate: &Rate| {
        let rent = |utilization: f64| {
            let billed = rate.months.map_or(gpu_hours * utilization, |term| {
                gpus * f64::from((assumed.years * 12).next_multiple_of(term)) * HOURS_PER_MONTH
            });
            billed * rate.micros_per_gpu_hour as f64
        };
        Some(Renting {
            rate: *rate,
            total_micros: round_micros(rent(assumed.utilisation))?,
            break_even: break_even(rent(0.0) - own(0.0), rent(1.0) - own(1.0)),
        })
    };
    let owning = Owning {
        purchase_micros: round_micros(purchase)?,
        resale_micros: round_micros(resale)?,
        electricity_micros: round_micros(electricity(assumed.utilisation))?,
        hosting_micros: round_micros(hosting)?,
        staff_micros: round_micros(staff)?,
        total_micros: round_micros(own(assumed.utilisation))?,
    };
    Some((owning, rates.iter().map(renting).collect::<Option<_>>()?))
}

/// Interpolates the utilization at which the saving from owning is zero, given that saving at 0 % and 100 %.
fn break_even(idle: f64, busy: f64) -> BreakEven {
    match (idle > 0.0, busy > 0.0) {
        (true, true) => BreakEven::Always,
        (false, false) => BreakEven::Never,
        (false, true) => BreakEven::Above((idle / (idle - busy)).abs()),
        (true, false) => BreakEven::Below(idle / (idle - busy)),
    }
}

fn round_micros(micros: f64) -> Option<u64> {
    (micros < i64::MAX as f64).then(|| micros.round() as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    const UNIT: u64 = 1_000_000;

    /// Per GPU and year: 9,000 of depreciation, 1,200 of hosting, 500 of staff, and 525.60 (idle) to 1,314 of electricity.
    fn assumed() -> Assumptions {
        Assumptions {
            gpus: 2,
            years: 3,
            utilisation: 0.5,
            purchase_micros: 30_000 * UNIT,
            resale: 0.1,
            gpu_watts: 700,
            idle_watts: 100,
            server_watts: 300,
            electricity_micros_per_kwh: UNIT / 10,
            pue: 1.5,
            hosting_micros_per_kw_month: 100 * UNIT,
            staff_micros_per_year: 500 * UNIT,
        }
    }

    #[test]
    fn owning_adds_up() {
        let (own, _) = compare(&assumed(), &[]).unwrap();
        let parts = [
            own.purchase_micros,
            own.resale_micros,
            own.hosting_micros,
            own.staff_micros,
        ];
        assert_eq!(parts, [60_000, 6_000, 7_200, 3_000].map(|amount| amount * UNIT));
        assert_eq!(
            (own.electricity_micros, own.total_micros),
            (5_518_800_000, 69_718_800_000)
        );
    }

    #[test]
    fn each_plan_has_its_total_and_break_even() {
        // Per GPU and year, owning costs 11,225.60 when idle and 788.40 more at full utilization.
        for (months, cents_per_hour, total_thousandths, expected) in [
            (None, 300, 78_840_000, BreakEven::Above(11_225.6 / (26_280.0 - 788.4))),
            (None, 100, 26_280_000, BreakEven::Never),
            (None, 0, 0, BreakEven::Never),
            (Some(12), 200, 105_120_000, BreakEven::Always),
            (
                Some(36),
                130,
                68_328_000,
                BreakEven::Below((11_388.0 - 11_225.6) / 788.4),
            ),
            // Two terms of 24 months cover the three years.
            (
                Some(24),
                100,
                70_080_000,
                BreakEven::Below((11_680.0 - 11_225.6) / 788.4),
            ),
        ] {
            let rate = Rate {
                plan: months.map_or(Plan::OnDemand, |_| Plan::Reserved),
                months,
                micros_per_gpu_hour: cents_per_hour * UNIT / 100,
            };
            let rent = compare(&assumed(), &[rate]).unwrap().1.remove(0);
            assert_eq!(rent.total_micros, total_thousandths * 1_000, "{rate:?}");
            assert_eq!(
                format!("{:.9?}", rent.break_even),
                format!("{expected:.9?}"),
                "{rate:?}"
            );
            if let BreakEven::Above(utilization) | BreakEven::Below(utilization) = rent.break_even {
                let (own, rent) = compare(
                    &Assumptions {
                        utilisation: utilization,
                        ..assumed()
                    },
                    &[rate],
                )
                .unwrap();
                assert!(own.total_micros.abs_diff(rent[0].total_micros) <= 1, "{rate:?}");
            }
        }
    }

    #[test]
    fn overflow_returns_none() {
        assert!(
            compare(
                &Assumptions {
                    gpus: u32::MAX,
                    ..assumed()
                },
                &[]
            )
            .is_none()
        );
    }
}
