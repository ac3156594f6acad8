//! An invoice as one printable page that loads nothing and runs no script.

use holdfast_base::text::plain;
use holdfast_client::wire::report::Invoice;

use super::settings::InvoiceSettings;
use super::text::{self, COLUMNS};
use crate::report::sheet::Column;
use crate::report::words::{amount, optional};

/// The Content Security Policy. The page repeats it, because a saved file has no headers.
pub(in crate::report) const POLICY: &str = "default-src 'none'; style-src 'unsafe-inline'";

const STYLE: &str = include_str!("invoice.css");

/// Rules that only some pages have. [`STYLE`] is part of every closed invoice, so it cannot change.
const PAID_STYLE: &str = "mark { background: none; color: #17703a; border: 1.5pt solid; border-radius: 3pt; padding: 1pt 7pt; \
                          margin-left: 3mm; font-size: 12pt; vertical-align: middle; }\n";
const CHINESE_STYLE: &str = ".lines th, .lines td:nth-child(-n+2) { word-break: keep-all; }\n";

fn escape(text: &str) -> String {
    let text = plain(text).replace('&', "&amp;");
    text.replace('<', "&lt;").replace('>', "&gt;")
}

fn party(role: &str, address: &str) -> String {
    let lines: Vec<String> = address.lines().map(escape).collect();
    match lines.is_empty() {
        true => String::new(),
        false => format!("<td><h2>{role}</h2>{}</td>", lines.join("<br>")),
    }
}

fn row(tag: &str, shown: &[usize], cells: &[impl AsRef<str>]) -> String {
    let cells = shown.iter().map(|at| {
        let class = if matches!(COLUMNS[*at], Column::Number(_)) {
            " class=\"n\""
        } else {
            ""
        };
        format!("<{tag}{class}>{}</{tag}>", escape(cells[*at].as_ref()))
    });
    format!("<tr>{}</tr>\n", cells.collect::<String>())
}

fn sums(rows: Vec<(String, i64)>, currency: &str) -> String {
    let rows = rows.into_iter().map(|(name, micros)| {
        let (name, amount) = (
            escape(&name),
            escape(&format!("{} {currency}", amount(micros, currency))),
        );
        format!("<tr><td>{name}</td><td class=\"n\">{amount}</td></tr>\n")
    });
    format!("<table class=\"sums\">\n{}</table>", rows.collect::<String>())
}

pub(in crate::report) fn page(invoice: &Invoice, settings: &InvoiceSettings) -> String {
    let (heading, number, currency) = (
        text::heading(invoice, settings),
        escape(&invoice.number),
        &invoice.currency,
    );
    let parties = text::blocks(invoice, settings)
        .map(|(role, lines)| party(role, &lines))
        .concat();
    let shown = text::shown_columns(invoice, settings);
    let paid = optional(text::paid_mark(invoice, settings).map(|mark| format!("<mark>{mark}</mark> ")));
    let paid_style = if paid.is_empty() { "" } else { PAID_STYLE };
    let (language, language_style) = match settings.is_chinese() {
        // Without a project, the second column is the description, which must wrap.
        true if shown.len() < COLUMNS.len() => ("zh-CN", CHINESE_STYLE.replace("-n+2", "1")),
        true => ("zh-CN", CHINESE_STYLE.to_owned()),
        false => ("en", String::new()),
    };
    let account_title = settings.translate("Account");
    let head = row("th", &shown, &COLUMNS.map(|column| settings.translate(column.title())));
    let lines = text::cells(invoice, settings).map(|cells| row("td", &shown, &cells));
    let mut lines: String = lines.collect();
    if settings.policy.gpu_hours || !invoice.taxes.is_empty() {
        // These descriptions are long enough to wrap.
        lines = lines.replace(" %", "&nbsp;%");
    }
    let (totals, account) = (
        sums(text::totals(invoice, settings), currency),
        sums(text::account(invoice, settings), currency),
    );
    let notes = text::notes(invoice, settings).into_iter();
    let notes: String = notes.map(|note| format!("<p>{}</p>\n", escape(&note))).collect();
    format!(
        r#"<!DOCTYPE html>
<html lang="{language}">
<head>
<meta charset="utf-8">
<meta http-equiv="Content-Security-Policy" content="{POLICY}">
<meta name="viewport" content="width=device-width, initial-scale=1">
<title>{heading} {number}</title>
<style>
{STYLE}{paid_style}{language_style}</style>
</head>
<body>
<h1>{heading} {paid}<small>{number}</small></h1>
<table class="parties"><tr>{parties}</tr></table>
<table class="lines">
<thead>{head}</thead>
<tbody>
{lines}</tbody>
</table>
{totals}
<section>
<h2>{account_title}</h2>
{account}
</section>
{notes}</body>
</html>
"#
    )
}
