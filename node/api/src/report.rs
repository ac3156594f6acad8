//! Invoices, usage and availability: read from the ledger, built by pure functions, and rendered in several formats.
//!
//! A closed month's invoice depends only on that month's records and on earlier totals, so every replica returns the same bytes.

mod days;
pub(crate) mod endpoint;
mod invoice;
mod ledger;
mod sheet;
mod sla;
mod totals;
mod usage;

use holdfast_client::wire::report::Period;
pub use holdfast_client::words;
use holdfast_proto::id::TenantId;
use holdfast_proto::time::Timestamp;
use holdfast_storage::machine::state::State;
use serde::Deserialize;

use self::ledger::Ledger;
pub(crate) use self::ledger::{sum, unreadable};
pub(crate) use self::usage::grouping_names;
use crate::problem::Failure;

/// How a report is rendered.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Format {
    /// JSON.
    #[default]
    Json,
    /// Text for a terminal.
    Table,
    /// CSV for a spreadsheet.
    Csv,
    /// A printable page.
    Html,
    /// CSV by FOCUS 1.2, the FinOps billing schema.
    Focus,
    /// An hledger journal.
    Hledger,
}

/// Which invoice to render, and how.
#[derive(Debug, Clone)]
pub struct InvoiceRequest {
    pub tenant: TenantId,
    pub period: Period,
    pub currency: Option<String>,
    pub explain: bool,
    pub format: Format,
}

/// Returns an invoice's number and its text. Blocks on the disk.
pub fn render_invoice(state: &State, now: Timestamp, request: &InvoiceRequest) -> Result<(String, String), Failure> {
    let source = invoice::Source::read(&Ledger::open(state, now)?, request)?;
    let (invoice, settings) = (source.invoice(request.explain), &source.settings);
    let text = match request.format {
        Format::Json => json(&invoice),
        Format::Table => invoice::text::table(&invoice, settings),
        Format::Csv => sheet::with_bom(invoice::text::csv(&invoice, settings), &settings.policy),
        Format::Html => invoice::html::page(&invoice, settings),
        Format::Focus => invoice::focus::csv(&invoice, settings),
        Format::Hledger => invoice::journal::journal(&invoice, settings, &source.entries),
    };
    Ok((invoice.number, text))
}

/// Returns an invoice's number and its PDF file, whatever the request's `format`. Blocks on the disk.
fn render_pdf(state: &State, now: Timestamp, request: &InvoiceRequest) -> Result<(String, Vec<u8>), Failure> {
    let mut source = invoice::Source::read(&Ledger::open(state, now)?, request)?;
    // No PDF was ever issued in the earlier layout.
    source.settings.is_concise = true;
    let invoice = source.invoice(false);
    let file = invoice::pdf::file(&invoice, &source.settings);
    Ok((invoice.number, file))
}

fn json(value: &impl serde::Serialize) -> String {
    serde_json::to_string(value).expect("reports have only text keys") + "\n"
}

#[cfg(test)]
mod tests;
