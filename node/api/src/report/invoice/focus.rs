//! An invoice as a FOCUS 1.2 dataset (<https://focus.finops.org>): one row per line, and one per tax rate.
//!
//! A reservation is billed as its time passes, so it is usage of a resource and is not amortised over its leases.

use holdfast_client::wire::report::{Invoice, InvoiceLine};
use holdfast_proto::billing::ledger::Kind;
use holdfast_proto::billing::money::{WHOLE_PPM, scale};
use holdfast_proto::billing::policy::Policy;
use holdfast_proto::lease::Plan;

use super::settings::InvoiceSettings;
use super::text;
use crate::report::sheet;
use crate::report::sheet::Column::{self, Number, Text};
use crate::report::words::{self, HOUR_MS, decimal, moment, optional};

/// Quantities have nine decimals and prices six, so a cost with 15 is exactly their product, as FOCUS requires.
const NANO: u64 = 1_000_000_000;

#[rustfmt::skip]
const COLUMNS: [Column<'static>; 45] = [
    // From `account`.
    Text("BillingAccountId"), Text("BillingAccountName"), Text("BillingCurrency"), Text("BillingPeriodStart"),
    Text("BillingPeriodEnd"), Text("InvoiceId"), Text("InvoiceIssuerName"), Text("ProviderName"), Text("PublisherName"),
    Text("PricingCurrency"), Text("ServiceName"), Text("ServiceCategory"), Text("ServiceSubcategory"),
    // From `Charge::cells`.
    Text("ChargeCategory"), Text("ChargeClass"), Text("ChargeDescription"), Text("ChargeFrequency"),
    Text("ChargePeriodStart"), Text("ChargePeriodEnd"),
    Number("BilledCost"), Number("EffectiveCost"), Number("PricingCurrencyEffectiveCost"),
    Number("ContractedCost"), Number("ListCost"),
    // From `resource`.
    Text("SubAccountId"), Text("SubAccountName"), Text("ResourceId"), Text("ResourceName"), Text("ResourceType"),
    // From `MeteredLine::cells`.
    Text("PricingCategory"), Number("PricingQuantity"), Text("PricingUnit"), Number("ConsumedQuantity"), Text("ConsumedUnit"),
    Number("ContractedUnitPrice"), Number("PricingCurrencyContractedUnitPrice"),
    Number("ListUnitPrice"), Number("PricingCurrencyListUnitPrice"), Text("SkuId"), Text("SkuPriceId"), Text("SkuMeter"),
    // From `csv`; the first two are always null.
    Text("SkuPriceDetails"), Text("CommitmentDiscountStatus"), Text("x_Kind"), Text("x_Plan"),
];

/// The columns that every row has. Costs have 15 decimals.
struct Charge {
    category: &'static str,
    corrects: bool,
    description: String,
    period_ms: (u64, u64),
    billed_micros: i64,
    contracted: i128,
    list: i128,
}

impl Charge {
    fn cells(self) -> [String; 11] {
        // A period has whole seconds and an exclusive end.
        let (start, end) = (self.period_ms.0, self.period_ms.1.max(self.period_ms.0 + 1));
        let frequency = if matches!(self.category, "Usage" | "Tax") {
            "Usage-Based"
        } else {
            "One-Time"
        };
        [
            self.category.to_owned(),
            optional(self.corrects.then_some("Correction")),
            self.description,
            frequency.to_owned(),
            moment(start),
            moment(end.next_multiple_of(1_000)),
            decimal(self.billed_micros, 6, 2),
            decimal(self.billed_micros, 6, 2),
            decimal(self.billed_micros, 6, 2),
            decimal(self.contracted, 15, 2),
            decimal(self.list, 15, 2),
        ]
    }
}

/// A metered line, per GPU or per GB.
struct MeteredLine {
    unit: &'static str,
    nanos: u64,
    contracted_micros: u64,
    list_micros: u64,
    sku: String,
}

impl MeteredLine {
    fn of(line: &InvoiceLine) -> Option<Self> {
        words::unit(line.kind)?;
        let bytes = |unit| Self {
            unit,
            nanos: line.quantity,
            contracted_micros: line.unit_micros,
            list_micros: line.unit_micros,
            sku: words::key(line.kind).to_owned(),
        };
        // A lease without GPUs counts as one unit.
        let (milli, unit, sku) = match line.gpu_milli {
            0 => (1_000, "Hours", "cpu".to_owned()),
            milli => (
                milli.into(),
                "GPU-Hours",
                format!("gpu:{}", words::models(&line.models)),
            ),
        };
        let contracted_micros = scale(line.unit_micros, 1_000, milli);
        let undiscounted = WHOLE_PPM.saturating_sub(line.discount_ppm);
        Some(match line.kind {
            Kind::Storage => bytes("GB-Months"),
            Kind::Transfer => bytes("GB"),
            _ => Self {
                unit,
                nanos: scale(line.quantity, milli * (NANO / 1_000), HOUR_MS),
                contracted_micros,
                list_micros: scale(contracted_micros, WHOLE_PPM.into(), undiscounted.into()),
                sku,
            },
        })
    }

    fn cost(&self, micros: u64) -> i128 {
        i128::from(self.nanos).saturating_mul(micros.into())
    }

    fn cells(self, line: &InvoiceLine) -> [String; 12] {
        let is_spot = line.plan == Some(Plan::Spot) && self.unit == "GPU-Hours";
        let consumed = if line.kind == Kind::Minimum { 0 } else { self.nanos };
        let list_price = decimal(self.list_micros, 6, 2);
        [
            if is_spot { "Dynamic" } else { "Standard" }.to_owned(),
            decimal(self.nanos, 9, 1),
            self.unit.to_owned(),
            decimal(consumed, 9, 1),
            self.unit.to_owned(),
            decimal(self.contracted_micros, 6, 2),
            decimal(self.contracted_micros, 6, 2),
            list_price.clone(),
            list_price.clone(),
            self.sku.clone(),
            format!("{}:{list_price}", self.sku),
            self.unit.to_owned(),
        ]
    }
}

fn account(invoice: &Invoice, settings: &InvoiceSettings) -> Vec<String> {
    let name = |address: &str| {
        address
            .lines()
            .map(str::trim)
            .find(|line| !line.is_empty())
            .map(str::to_owned)
    };
    let seller = name(&invoice.seller).unwrap_or_else(|| "Holdfast".to_owned());
    vec![
        invoice.tenant.to_string(),
        name(&invoice.buyer).unwrap_or_else(|| invoice.tenant.to_string()),
        invoice.currency.clone(),
        moment(settings.start_ms),
        moment(settings.end_ms),
        optional(invoice.is_final.then_some(&invoice.number)),
        seller.clone(),
        seller.clone(),
        seller,
        invoice.currency.clone(),
        "GPU rental".to_owned(),
        "Compute".to_owned(),
        "Other (Compute)".to_owned(),
    ]
}

fn resource(line: &InvoiceLine) -> [String; 5] {
    let project = optional(line.project.as_ref());
    let kind = line.lease.map(|_| "Lease").or(line.reservation.map(|_| "Reservation"));
    let volume = line
        .volume
        .zip(line.label.as_ref())
        .map(|(kind, name)| format!("{kind}/{name}"));
    [
        project.clone(),
        project,
        volume.unwrap_or_else(|| text::subject(line)),
        optional(line.label.as_ref()),
        optional(kind.or(line.volume.map(|_| "Volume"))),
    ]
}

pub(in crate::report) fn csv(invoice: &Invoice, settings: &InvoiceSettings) -> String {
    // Programs read this format, so it is always in English.
    let settings = &InvoiceSettings {
        policy: Policy::default(),
        ..*settings
    };
    let account = account(invoice, settings);
    let (mut rows, mut contracted, mut list) = (Vec::new(), 0_i128, 0_i128);
    for line in &invoice.lines {
        let (metered, billed) = (
            MeteredLine::of(line),
            i128::from(line.rounded_micros) * i128::from(NANO),
        );
        let charge = Charge {
            category: match line.kind {
                _ if metered.is_some() => "Usage",
                Kind::Cancellation | Kind::Adjustment | Kind::Rounding | Kind::IncludedTax => "Adjustment",
                _ => "Credit",
            },
            corrects: line.kind == Kind::Refund && line.from_ms < settings.start_ms,
            // Some readers take only ASCII.
            description: text::description(line, invoice, settings).replace(" × ", " x "),
            period_ms: (line.from_ms, line.until_ms),
            billed_micros: line.rounded_micros,
            contracted: metered
                .as_ref()
                .map_or(billed, |metered| metered.cost(metered.contracted_micros)),
            list: metered
                .as_ref()
                .map_or(billed, |metered| metered.cost(metered.list_micros)),
        };
        (contracted, list) = (
            contracted.saturating_add(charge.contracted),
            list.saturating_add(charge.list),
        );
        let metered = metered.map(|metered| metered.cells(line)).unwrap_or_default();
        let extra = ["", "", words::key(line.kind), words::plan(line.plan)].map(str::to_owned);
        rows.push([&account[..], &charge.cells(), &resource(line), &metered, &extra].concat());
    }
    for (description, band) in text::taxes(invoice, settings) {
        // FOCUS derives a tax row's contracted and list costs from those of the taxed charges. Those totals apply only
        // when there is one tax rate, added on top of prices.
        let tax = |cost: i128| match invoice.taxes.is_empty() {
            true => (cost / i128::from(WHOLE_PPM)).saturating_mul(band.ppm.into()),
            false => i128::from(band.tax_micros) * i128::from(NANO),
        };
        let charge = Charge {
            category: "Tax",
            corrects: false,
            description,
            period_ms: (settings.start_ms, settings.end_ms),
            billed_micros: band.tax_micros,
            contracted: tax(contracted),
            list: tax(list),
        };
        let mut row = [&account[..], &charge.cells()].concat();
        row.resize(COLUMNS.len() - 2, String::new());
        row.extend([words::key(Kind::Tax).to_owned(), String::new()]);
        rows.push(row);
    }
    sheet::csv(&COLUMNS, rows)
}
