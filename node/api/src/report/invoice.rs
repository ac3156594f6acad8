//! Builds an invoice from a month's entries.

pub(super) mod focus;
pub(super) mod html;
pub(super) mod journal;
pub(super) mod pdf;
pub(super) mod settings;
pub(super) mod text;

use std::collections::{BTreeMap, BTreeSet};

use axum::http::StatusCode;
use holdfast_client::wire::report::{Invoice, InvoiceGpuHours, InvoiceLine, InvoicePayment, InvoiceTax};
use holdfast_proto::billing::ledger::{Entry, InvoiceHead, Item, Kind, Record, Subject};
use holdfast_proto::billing::money::{round, scale, tax};
use holdfast_proto::billing::month::Month;
use holdfast_proto::billing::tax::TaxRate;
use holdfast_proto::id::TenantId;
use holdfast_proto::time::Timestamp;
use holdfast_storage::machine::billing::tally::{Band, Sums, Tally};

use self::settings::InvoiceSettings;
use super::InvoiceRequest;
use super::ledger::{Ledger, Scope, sum};
use crate::problem::Failure;

/// Everything that an invoice depends on.
pub(super) struct Source {
    head: InvoiceHead,
    currency: String,
    other_currencies: Vec<String>,
    /// In the order of their posting.
    pub(super) entries: Vec<Entry>,
    opening_balance_micros: i64,
    /// Set for a draft.
    as_of_ms: Option<u64>,
    /// The month is open, so its rounding and tax are not posted.
    is_open: bool,
    /// The month precedes the ledger, so its entries were rebuilt from retained events.
    is_rebuilt: bool,
    pub(super) settings: InvoiceSettings,
    /// The tax on each entry; empty for a month that is taxed as a whole.
    rates: Vec<TaxRate>,
    /// The consecutive numbers of this invoice and of the tenant's earlier ones in its currency.
    numbers: BTreeMap<Month, String>,
}

/// Returns the month that starts at `start_ms` in the billing time zone. Adding a day covers any UTC offset.
fn month_from(start_ms: u64) -> Month {
    Month::of(Timestamp(start_ms.saturating_add(86_400_000)))
}

impl Source {
    /// Reads the invoice's data from the ledger and the billing state (`books`). Blocks on the disk.
    pub(super) fn read(ledger: &Ledger<'_>, request: &InvoiceRequest) -> Result<Self, Failure> {
        let (tenant, month, books) = (
            &request.tenant,
            ledger.resolve_started(request.period)?,
            &ledger.state.books,
        );
        let scope = Scope {
            tenant: Some(tenant.clone()),
            project: None,
        };
        let (mut entries, mut head) = (Vec::new(), unclosed_head(ledger, tenant, month));
        ledger.visit(month, &scope, |record| match record {
            Record::Entry(entry) => entries.push(entry),
            Record::Invoice(closed) => head = closed,
            Record::Lease(_) | Record::Owner(_) | Record::Parent(_) => {}
        })?;
        let used: BTreeSet<&str> = entries.iter().map(|entry| entry.item.currency.as_str()).collect();
        let earlier = books
            .statements()
            .filter(|(of, owner, ..)| *of < month && *owner == tenant);
        let earlier: Vec<(&str, i64)> = earlier
            .map(|(_, _, currency, totals)| (currency, totals.posted_micros))
            .collect();
        // The tariff can change, so only the open month may depend on it.
        let current = (month == ledger.month).then(|| ledger.state.currency(ledger.state.cluster.tariff));
        let by_preference = (current.filter(|current| used.contains(current)).into_iter())
            .chain(used.iter().copied())
            .chain(current)
            .chain(earlier.iter().rev().map(|(currency, _)| *currency));
        let currency = choose_currency(by_preference, request, month)?;
        let others = used.into_iter().filter(|other| *other != currency);
        let other_currencies = others.map(str::to_owned).collect();
        entries.retain(|entry| entry.item.currency == currency);
        let posted = earlier.iter().filter(|(of, _)| *of == currency);
        let taxed = entries.iter().filter(|_| books.is_tallied(month));
        let number = |of| Some((of, books.invoice_number(of, tenant, &currency)?.to_owned()));
        let months = books.first_month().unwrap_or(month).0..=month.0;
        Ok(Self {
            settings: InvoiceSettings::of(ledger.state, month),
            rates: taxed.map(|entry| books.tax_on(entry)).collect(),
            numbers: months.map(Month).filter_map(number).collect(),
            head,
            other_currencies,
            entries,
            opening_balance_micros: sum(posted.map(|(_, micros)| *micros)).saturating_neg(),
            currency,
            as_of_ms: (!books.is_closed(month)).then_some(ledger.now.0),
            is_open: month == ledger.month,
            is_rebuilt: Some(month) < books.first_month(),
        })
    }

    pub(super) fn invoice(&self, explain: bool) -> Invoice {
        let (head, currency) = (self.head.clone(), self.currency.clone());
        let (tally, policy) = (self.tally(), &self.settings.policy);
        let (bands, sums) = (tally.bands(), tally.sums(&currency));
        let mut lines = self.lines(bands.len() > 1, explain);
        lines.extend(self.closing_lines(sums));
        let of_kind = |kind: Kind| self.entries.iter().filter(move |entry| entry.kind == kind);
        let total_micros = sum(lines.iter().map(|line| line.amount_micros));
        let subtotal_micros = sum(lines.iter().map(|line| line.rounded_micros));
        let tax_micros = match self.is_open {
            true if bands.is_empty() => tax(subtotal_micros, head.tax_ppm, &currency),
            true => sums.tax_micros,
            false => sum(of_kind(Kind::Tax).map(|entry| entry.amount_micros)),
        };
        let gross_micros = subtotal_micros.saturating_add(tax_micros);
        let is_payment = |entry: &&Entry| entry.is_settlement();
        let payments: Vec<_> = self.entries.iter().filter(is_payment).map(payment).collect();
        let paid = sum(payments.iter().map(|payment| payment.amount_micros));
        let closing_balance_micros = sum([self.opening_balance_micros, paid, gross_micros.saturating_neg()]);
        let debt = round(closing_balance_micros.saturating_neg(), &currency);
        let itemised = bands.iter().filter(|band| bands.len() > 1 || band.rate.included);
        Invoice {
            number: self.number(head.month),
            taxes: itemised.map(|band| tax_of(band, &currency)).collect(),
            time_zone: policy.time_zone.clone().unwrap_or_default(),
            seller_tax_id: policy.seller_tax_id.clone().unwrap_or_default(),
            buyer_tax_id: policy.tenant_tax_ids.get(&head.tenant).cloned().unwrap_or_default(),
            is_credit_note: policy.credit_notes && gross_micros < 0,
            due: self
                .settings
                .due(gross_micros, debt)
                .filter(|_| self.as_of_ms.is_none()),
            tenant: head.tenant,
            month: head.month,
            currency,
            other_currencies: self.other_currencies.clone(),
            is_final: self.as_of_ms.is_none(),
            is_rebuilt: self.is_rebuilt,
            as_of_ms: self.as_of_ms,
            seller: head.seller,
            buyer: head.buyer,
            lines,
            total_micros,
            subtotal_micros,
            tax_name: head.tax_name,
            tax_ppm: if let [band] = bands {
                band.rate.ppm
            } else {
                head.tax_ppm
            },
            tax_micros,
            gross_micros,
            opening_balance_micros: self.opening_balance_micros,
            payments,
            closing_balance_micros,
        }
    }

    /// Returns a month's consecutive invoice number, or else one derived from the month, tenant and currency.
    fn number(&self, month: Month) -> String {
        let derived = format!("{month}-{}-{}", self.head.tenant, self.currency);
        let number = self.numbers.get(&month);
        number.map_or(derived.trim_end_matches('-'), String::as_str).to_owned()
    }

    /// Sums the invoice lines by tax rate, one `Band` for each.
    fn tally(&self) -> Tally {
        let (mut tally, taxed) = (Tally::default(), self.entries.iter().zip(&self.rates));
        for (entry, rate) in taxed.filter(|(entry, _)| entry.kind.is_line()) {
            tally.add(*rate, entry);
        }
        tally
    }

    fn lines(&self, has_several_rates: bool, explain: bool) -> Vec<InvoiceLine> {
        let (policy, mut groups) = (&self.settings.policy, BTreeMap::<_, Vec<&Entry>>::new());
        for (index, entry) in self
            .entries
            .iter()
            .enumerate()
            .filter(|(_, entry)| entry.kind.is_line())
        {
            let rate = self.rates.get(index).copied().unwrap_or_default();
            // Each correction has a reference and a note of its own.
            let key = (
                entry.item.subject,
                entry.kind,
                entry.unit_micros,
                &entry.reference,
                rate,
            );
            groups.entry(key).or_default().push(entry);
        }
        let lines = groups.into_iter().map(|((_, kind, .., rate), entries)| {
            let refunds = entries.iter().filter(|_| policy.credit_notes && kind == Kind::Refund);
            let corrected = refunds
                .map(|entry| month_from(entry.from.0))
                .filter(|month| *month < self.head.month);
            let is_time = matches!(kind, Kind::Gpu | Kind::Grace | Kind::Minimum | Kind::Reservation);
            InvoiceLine {
                tax_ppm: has_several_rates.then_some(rate.ppm),
                tax_included: rate.included,
                gpu_hours: (policy.gpu_hours && is_time && entries[0].item.gpu_milli > 0).then(|| gpu_hours(&entries)),
                corrects: corrected.map(|month| self.number(month)).collect(),
                ..line(&entries, explain)
            }
        });
        lines.collect()
    }

    /// Returns the rounding and included-tax lines, which reconcile the other lines' rounded amounts with the subtotal.
    /// Their exact amount is zero.
    fn closing_lines(&self, sums: Sums) -> impl Iterator<Item = InvoiceLine> {
        let amounts = [
            (Kind::Rounding, sums.rounding_micros),
            (Kind::IncludedTax, -sums.included_micros),
        ];
        amounts
            .into_iter()
            .filter(|(_, micros)| *micros != 0)
            .map(|(kind, rounded_micros)| {
                let item = Item::account(self.head.tenant.clone(), self.currency.clone());
                let entry = Entry::new(item, self.head.month, kind, Timestamp(self.settings.end_ms), 0, 0);
                InvoiceLine {
                    from_ms: self.settings.start_ms,
                    rounded_micros,
                    ..line(&[&entry], false)
                }
            })
    }
}

fn tax_of(band: &Band, currency: &str) -> InvoiceTax {
    let sums = band.sums(currency);
    InvoiceTax {
        ppm: band.rate.ppm,
        included: band.rate.included,
        net_micros: sums.net_micros,
        tax_micros: sums.tax_micros,
    }
}

/// Returns the invoice header for a month without a stored one: the current settings for the open month, and blanks for
/// any other.
fn unclosed_head(ledger: &Ledger<'_>, tenant: &TenantId, month: Month) -> InvoiceHead {
    let (policy, is_open) = (ledger.state.current_policy(), month == ledger.month);
    let setting = |text: &str| if is_open { text.to_owned() } else { String::new() };
    InvoiceHead {
        tenant: tenant.clone(),
        month,
        seller: setting(&policy.seller),
        buyer: setting(&ledger.state.books.account(tenant).address),
        tax_name: setting(&policy.tax_name),
        tax_ppm: if is_open { policy.tax_of(tenant) } else { 0 },
    }
}

/// Returns the requested currency if it is among the known ones, or else the first of them.
fn choose_currency<'a>(
    mut known: impl Iterator<Item = &'a str> + Clone,
    request: &InvoiceRequest,
    month: Month,
) -> Result<String, Failure> {
    let Some(requested) = &request.currency else {
        return Ok(known.next().unwrap_or_default().to_owned());
    };
    if known.clone().any(|currency| currency == requested) {
        return Ok(requested.clone());
    }
    let mut detail = format!("tenant {} has no invoice in {requested} for {month}", request.tenant);
    let others = Vec::from_iter(known.collect::<BTreeSet<_>>());
    if !others.is_empty() {
        detail += &format!("; use {}", others.join(" or "));
    }
    Err(Failure::new(StatusCode::NOT_FOUND, "invoice-unknown", detail))
}

fn payment(entry: &Entry) -> InvoicePayment {
    InvoicePayment {
        at_ms: entry.until.0,
        amount_micros: entry.amount_micros.saturating_neg(),
        reference: entry.reference.clone(),
        note: match entry.kind {
            Kind::TrialCredit => super::words::title(entry.kind).to_owned(),
            _ => entry.note.clone(),
        },
        posted_at: entry.posted_at,
    }
}

/// Divides a line's rate among its GPUs.
fn gpu_hours(entries: &[&Entry]) -> InvoiceGpuHours {
    let gpu_milli_max = entries.iter().map(|entry| entry.item.gpu_milli).fold(0, u32::max);
    // Entries at the same rate differ in GPU count only if the rate is zero, or after a move to another model.
    let milli = |entry: &Entry| {
        if entry.unit_micros == 0 {
            entry.item.gpu_milli
        } else {
            gpu_milli_max
        }
    };
    let times = entries
        .iter()
        .map(|entry| scale(entry.quantity, milli(entry).into(), 1_000));
    InvoiceGpuHours {
        gpu_ms: times.fold(0, u64::saturating_add),
        unit_micros: scale(entries[0].unit_micros, 1_000, gpu_milli_max.into()),
    }
}

/// Adds up the entries of one line; there is at least one.
fn line(entries: &[&Entry], explain: bool) -> InvoiceLine {
    let (first, item, all) = (entries[0], &entries[0].item, || entries.iter().copied());
    let models: BTreeSet<_> = all().flat_map(|entry| &entry.item.models).collect();
    let volume = item.volume().map(|volume| volume.kind);
    // A refund stores its tax rate in `quantity` and `unit_micros`, so do not show them as usage.
    let metered = |value| if first.kind == Kind::Refund { 0 } else { value };
    InvoiceLine {
        kind: first.kind,
        lease: item.lease(),
        reservation: match item.subject {
            Subject::Reservation(reservation) => Some(reservation),
            _ => None,
        },
        label: item.label.clone(),
        project: item.project.clone(),
        plan: item.plan,
        models: models.into_iter().filter(|_| volume.is_none()).cloned().collect(),
        gpu_milli: all().map(|entry| entry.item.gpu_milli).fold(0, u32::max),
        discount_ppm: item.discount_ppm,
        from_ms: all().map(|entry| entry.from.0).fold(u64::MAX, u64::min),
        until_ms: all().map(|entry| entry.until.0).fold(0, u64::max),
        quantity: all().map(|entry| metered(entry.quantity)).fold(0, u64::saturating_add),
        unit_micros: metered(first.unit_micros),
        amount_micros: sum(all().map(|entry| entry.amount_micros)),
        rounded_micros: sum(all().map(|entry| entry.rounded_micros)),
        reference: first.reference.clone(),
        note: first.note.clone(),
        entries: all().filter(|_| explain).map(Into::into).collect(),
        events_command: explain.then(|| events_command(first)),
        tax_ppm: None,
        tax_included: false,
        gpu_hours: None,
        corrects: Vec::new(),
        volume,
    }
}

/// Returns the command that prints the events of a line, from those of its first entry on.
///
/// It uses the `events` alias of `event list`, because the bytes of a closed invoice must not change.
fn events_command(first: &Entry) -> String {
    let filter = match first.item.lease() {
        Some(lease) => format!("--lease {lease}"),
        None => format!("--tenant {} --topic billing", first.item.tenant),
    };
    match first.opened_at.or(first.posted_at) {
        Some(at) => format!("holdfast events {filter} --after {}", at.index.saturating_sub(1)),
        None => format!("holdfast events {filter}"),
    }
}

#[cfg(test)]
mod tests;
