//! An invoice as one printable page that loads nothing and runs no script.

use holdfast_base::text::plain;
use holdfast_client::wire::report::Invoice;

use super::text::{self, COLUMNS};
use crate::report::sheet::Column;
use crate::report::words::{amount, day};

/// The Content Security Policy. The page repeats it, because a saved file has no headers.
pub(in crate::report) const POLICY: &str = "default-src 'none'; style-src 'unsafe-inline'";

const STYLE: &str = include_str!("invoice.css");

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

fn row(tag: &str, cells: impl IntoIterator<Item = impl AsRef<str>>) -> String {
    let cells = cells.into_iter().zip(COLUMNS).map(|(cell, column)| {
        let class = if matches!(column, Column::Number(_)) {
            " class=\"n\""
        } else {
            ""
        };
        format!("<{tag}{class}>{}</{tag}>", escape(cell.as_ref()))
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

pub(in crate::report) fn page(invoice: &Invoice) -> String {
    let (heading, number, currency) = (text::heading(invoice), escape(&invoice.number), &invoice.currency);
    let parties = party("From", &invoice.seller) + &party("Bill to", text::buyer(invoice));
    let issued = match invoice.is_final {
        true => format!("<br>Issued {}", day(invoice.month.end().0)),
        false => String::new(),
    };
    let (period, tenant) = (text::period(invoice), escape(invoice.tenant.as_str()));
    let head = row("th", COLUMNS.map(Column::title));
    let lines = invoice.lines.iter().map(|line| row("td", text::cells(line, currency)));
    let lines: String = lines.collect();
    let (totals, account) = (
        sums(text::totals(invoice), currency),
        sums(text::account(invoice), currency),
    );
    let notes = text::notes(invoice).into_iter();
    let notes: String = notes.map(|note| format!("<p>{}</p>\n", escape(&note))).collect();
    format!(
        r#"<!DOCTYPE html>
<html lang="en">
<head>
<meta charset="utf-8">
<meta http-equiv="Content-Security-Policy" content="{POLICY}">
<meta name="viewport" content="width=device-width, initial-scale=1">
<title>{heading} {number}</title>
<style>
{STYLE}</style>
</head>
<body>
<h1>{heading} <small>{number}</small></h1>
<table class="parties"><tr>{parties}<td><h2>Period</h2>{period}<br>Tenant {tenant}{issued}</td></tr></table>
<table class="lines">
<thead>{head}</thead>
<tbody>
{lines}</tbody>
</table>
{totals}
<section>
<h2>Account</h2>
{account}
</section>
{notes}</body>
</html>
"#
    )
}
