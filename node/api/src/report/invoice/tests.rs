//! One invoice with every kind of entry. The billing suite checks its samples with hledger and focus-validator.

#![allow(clippy::unwrap_used)]

use holdfast_proto::billing::policy::{Language, Policy};
use holdfast_proto::billing::zone::UtcOffset;
use holdfast_proto::id::{Cursor, LeaseId};
use holdfast_proto::lease::Plan;
use holdfast_proto::time::Span;

use super::*;
use crate::testing::name;

const MONTH: Month = Month(57 * 12);
const HOUR: u64 = 3_600_000;
const MARKUP: &str = "=1+1; date:x <script>alert(\"&\")</script> \u{202e}| (a)";

fn gpus(subject: Subject, label: &str, plan: Plan, gpu_milli: u32) -> Item {
    Item {
        project: Some(name("vision")),
        subject,
        label: label.parse().ok(),
        plan: Some(plan),
        models: vec![name("h100")],
        gpu_milli,
        discount_ppm: 100_000,
        ..Item::account(name("研发部"), "USD".to_owned())
    }
}

#[rustfmt::skip]
fn source() -> Source {
    let lease = |index| Subject::Lease(LeaseId::from_index(index));
    let train = gpus(lease(12), "train", Plan::OnDemand, 8_000);
    let (probe, sweep) = (gpus(lease(100), "", Plan::OnDemand, 500), gpus(lease(40), "sweep", Plan::Spot, 1_000));
    let reservation = gpus(Subject::Reservation("reservation-7".parse().unwrap()), "", Plan::Reserved, 4_000);
    let (reserved_lease, account) = (gpus(lease(50), "", Plan::Reserved, 4_000), Item::account(name("研发部"), "USD".to_owned()));
    // Item, kind, quantity, rate, the subject's amount so far, amount.
    let rows = [
        (&account, Kind::Payment, 0, 0, 0, -500_000_000),
        (&train, Kind::Gpu, 10 * HOUR + 700, 21_240_000, 0, 212_404_130),
        (&train, Kind::Gpu, 5 * HOUR + 700, 21_240_000, 212_404_130, 106_204_130),
        (&train, Kind::Grace, 50_000, 21_240_000, 318_608_260, 295_000),
        (&train, Kind::SlaCredit, 0, 0, 0, -31_860_826),
        (&train, Kind::Storage, 120_500_000_000, 20_000, 0, 2_410_000),
        (&train, Kind::Transfer, 640_000_000_000, 10_000, 0, 6_400_000),
        (&probe, Kind::Gpu, 37_000, 1_327_500, 0, 13_644),
        (&probe, Kind::Minimum, 23_000, 1_327_500, 13_644, 8_481),
        (&sweep, Kind::Gpu, HOUR / 4, 1_125_000, 0, 281_250),
        (&sweep, Kind::Gpu, HOUR / 4, 1_440_000, 281_250, 360_000),
        (&sweep, Kind::SpotCredit, 0, 0, 641_250, -641_250),
        (&reserved_lease, Kind::Gpu, 3 * HOUR, 0, 0, 0),
        (&reservation, Kind::Reservation, 12 * HOUR, 6_372_000, 0, 76_464_000),
        (&reservation, Kind::Cancellation, 0, 0, 76_464_000, 30_585_600),
        (&account, Kind::Refund, 0, 0, 0, -12_500_000),
        (&account, Kind::Adjustment, 0, 0, 0, 40_000_000),
        (&account, Kind::Payout, 0, 0, 0, 5_000_000),
        (&account, Kind::Rounding, 0, 0, 0, -4_159),
        (&account, Kind::Tax, 0, 0, 0, 81_780_000),
    ];
    let entries = (1..).zip(rows).map(|(day, (item, kind, quantity, unit_micros, prior, amount))| {
        let (from, is_time) = (MONTH.start().plus(Span(day * 24 * HOUR)), unit_micros > 20_000 || kind == Kind::Gpu);
        let at = |sub| Cursor { index: day * 100, sub };
        let until = if is_time { from.plus(Span(quantity)) } else { from };
        let mut entry = Entry { from, quantity, unit_micros, ..Entry::new(item.clone(), MONTH, kind, until, prior, amount) };
        (entry.opened_at, entry.posted_at) = (is_time.then(|| at(0)), Some(at(1)));
        match kind {
            Kind::Payment | Kind::Payout => entry.reference = format!("wire-{day}"),
            Kind::Adjustment => (entry.reference, entry.note) = ("-2+3".to_owned(), MARKUP.to_owned()),
            Kind::Refund => (entry.from, entry.until) = (Month(MONTH.0 - 1).start(), MONTH.start()),
            _ => {}
        }
        entry
    });
    let (seller, buyer) = ("Example GPU Ltd\n1 Example Road".to_owned(), "=研发部 <b>\n2 Example Street".to_owned());
    Source {
        head: InvoiceHead { tenant: name("研发部"), month: MONTH, seller, buyer, tax_name: "VAT".to_owned(), tax_ppm: 190_000 },
        currency: "USD".to_owned(),
        other_currencies: vec!["EUR".to_owned()],
        entries: entries.collect(),
        opening_balance_micros: -20_000_000,
        as_of_ms: None,
        is_open: false,
        is_rebuilt: false,
        settings: InvoiceSettings { policy: Policy::default(), start_ms: MONTH.start().0, end_ms: MONTH.end().0, is_concise: false },
        rates: Vec::new(),
        numbers: BTreeMap::new(),
    }
}

/// The same entries with every setting, prices that include tax, and a refund at an earlier rate.
fn chinese() -> Source {
    let mut source = source();
    let policy = &mut source.settings.policy;
    (policy.language, policy.time_zone) = (Some(Language::Zh), Some("Asia/Shanghai".to_owned()));
    policy.utc_offsets = vec![UtcOffset {
        from: Timestamp(0),
        seconds: 8 * 3_600,
    }];
    (policy.due_days, policy.credit_notes, policy.gpu_hours) = (Some(30), true, true);
    policy.seller_tax_id = Some("91110000000000000X".to_owned());
    policy.tenant_tax_ids.insert(name("研发部"), "<i>".to_owned());
    source.settings.start_ms -= 8 * HOUR;
    source.settings.end_ms -= 8 * HOUR;
    source.numbers = [
        (Month(MONTH.0 - 1), "HF-0007".to_owned()),
        (MONTH, "HF-0012".to_owned()),
    ]
    .into();
    let rate = |entry: &Entry| match entry.kind {
        Kind::Refund => TaxRate {
            ppm: 130_000,
            included: false,
        },
        _ => TaxRate {
            ppm: 60_000,
            included: true,
        },
    };
    source.rates = source.entries.iter().map(rate).collect();
    source.entries.last_mut().unwrap().amount_micros = 25_070_000 - 1_620_000;
    source
}

#[test]
fn lines_add_up_and_balance_matches_postings() {
    let mut source = source();
    let invoice = source.invoice(false);
    // Each of its two entries alone would round down.
    assert_eq!(invoice.lines[0].rounded_micros, 318_610_000);
    assert_eq!(invoice.lines.len(), 15);
    assert_eq!(
        (invoice.total_micros, invoice.subtotal_micros, invoice.gross_micros),
        (430_424_159, 430_420_000, 512_200_000)
    );
    let posted = sum(source.entries.iter().map(|entry| entry.amount_micros));
    assert_eq!(invoice.closing_balance_micros, invoice.opening_balance_micros - posted);

    source
        .entries
        .retain(|entry| !matches!(entry.kind, Kind::Tax | Kind::Rounding));
    source.is_open = true;
    assert_eq!(source.invoice(false), invoice, "a draft foretells what closing posts");
}

#[test]
fn every_format_matches_its_sample() {
    let (source, chinese) = (source(), chinese());
    let (invoice, settings) = (source.invoice(false), &source.settings);
    for (file, rendered) in [
        ("invoice.txt", text::table(&source.invoice(true), settings)),
        ("invoice.html", html::page(&invoice, settings)),
        ("invoice.csv", text::csv(&invoice, settings)),
        ("focus.csv", focus::csv(&invoice, settings)),
        ("invoice.journal", journal::journal(&invoice, settings, &source.entries)),
        (
            "invoice-zh.txt",
            text::table(&chinese.invoice(false), &chinese.settings),
        ),
        (
            "invoice-zh.html",
            html::page(&chinese.invoice(false), &chinese.settings),
        ),
        ("focus-zh.csv", focus::csv(&chinese.invoice(false), &chinese.settings)),
    ] {
        let path = format!("{}/src/report/invoice/samples/{file}", env!("CARGO_MANIFEST_DIR"));
        if std::env::var_os("UPDATE_DOCS").is_some() {
            std::fs::write(&path, &rendered).unwrap();
        }
        assert_eq!(
            rendered,
            std::fs::read_to_string(path).unwrap(),
            "UPDATE_DOCS=1 rewrites {file}"
        );
    }
}

#[test]
fn html_page_escapes_markup() {
    let mut source = source();
    (source.head.seller, source.head.tax_name) = (MARKUP.to_owned(), MARKUP.to_owned());
    source.entries[0].note = MARKUP.to_owned();
    let page = html::page(&source.invoice(false), &source.settings);
    assert_eq!(page.matches("&lt;script&gt;alert(\"&amp;\")").count(), 4);
    assert!(
        !["<script", "<b>", "\u{202e}"]
            .iter()
            .any(|markup| page.contains(markup))
    );
    assert!(page.contains("<td>Total</td><td class=\"n\">512.20 USD</td>"));
}

#[test]
fn a_concise_invoice_omits_empty_lines_and_columns_except_in_csv() {
    let mut source = source();
    source.entries.iter_mut().for_each(|entry| entry.item.project = None);
    let invoice = source.invoice(false);
    let render = |settings: &InvoiceSettings| [text::table, html::page, text::csv].map(|to| to(&invoice, settings));
    let [old_table, old_page, old_csv] = render(&source.settings);
    assert!(old_table.contains("lease-50") && old_page.contains("lease-50") && old_page.contains("Project"));
    source.settings.is_concise = true;
    let [table, page, csv] = render(&source.settings);
    for text in [&table, &page] {
        assert!(text.contains("8 × H100") && text.contains("512.20"), "{text}");
        assert!(
            !["lease-50", "Project", "Tenant"].iter().any(|word| text.contains(word)),
            "{text}"
        );
    }
    assert_eq!(csv, old_csv);
    assert!(text::table(&source.invoice(true), &source.settings).contains("4 × H100, reserved"));
}
