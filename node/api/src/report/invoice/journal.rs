//! An invoice's ledger entries as an hledger journal.
//!
//! It has no opening balance, so the journals of several tenants and months can be concatenated.

use std::collections::BTreeSet;

use holdfast_base::text::plain;
use holdfast_client::wire::report::Invoice;
use holdfast_proto::billing::ledger::{Book, Entry, Kind, Subject};

use super::settings::InvoiceSettings;
use super::text::{heading, reversal};
use crate::report::words::{self, annotated, decimal, title_for};

/// Names contain no spaces, colons or semicolons, so they are valid parts of an account name.
fn account(book: &Book) -> String {
    match book {
        Book::Tenant(tenant) => format!("assets:receivable:{tenant}"),
        Book::Revenue(kind) => format!("revenue:{}", words::key(*kind)),
        Book::Tax => "liabilities:tax".to_owned(),
        Book::Cash => "assets:cash".to_owned(),
    }
}

pub(in crate::report) fn journal(invoice: &Invoice, settings: &InvoiceSettings, entries: &[Entry]) -> String {
    let currency = &invoice.currency;
    let mut text = format!("; {} {}\n", heading(invoice, settings), invoice.number);
    if !entries.is_empty() {
        text += &format!("\ncommodity 1000.000000 {currency}\n");
    }
    let books: BTreeSet<Book> = entries.iter().flat_map(Entry::postings).map(|(book, _)| book).collect();
    text.extend(books.iter().map(|book| format!("account {}\n", account(book))));
    // Entries posted at the month's end are dated on its last day.
    let date = |entry: &Entry| entry.until.0.clamp(settings.start_ms, settings.end_ms - 1);
    let mut entries: Vec<&Entry> = entries.iter().collect();
    entries.sort_by_key(|entry| date(entry));
    for entry in entries {
        let subject = match entry.item.subject {
            _ if let Some(volume) = entry.item.volume() => format!("{volume} "),
            Subject::Lease(lease) => format!("{lease} "),
            Subject::Reservation(reservation) => format!("{reservation} "),
            Subject::Account => String::new(),
        };
        let stored = entry.item.volume().filter(|_| entry.kind == Kind::Storage);
        let title_for = stored.map_or(title_for(entry.kind, entry.item.gpu_milli), |volume| {
            words::storage_title(volume.kind)
        });
        let description = reversal(&entry.reference, &entry.note, settings)
            .unwrap_or_else(|| annotated(settings.translate(title_for), &entry.reference, &entry.note));
        // A semicolon would start a comment, in which text can become tags.
        let description = plain(&description).replace(';', ",");
        // In hledger, `*` marks a cleared transaction and `!` a pending one.
        let mark = if invoice.is_final || entry.posted_at.is_some() {
            '*'
        } else {
            '!'
        };
        text += &format!(
            "\n{} {mark} {} | {subject}{description}",
            settings.day(date(entry)),
            invoice.tenant
        );
        text.extend(entry.posted_at.map(|at| format!("  ; event:{at}")));
        for (book, micros) in entry.postings() {
            text += &format!("\n    {}  {} {currency}", account(&book), decimal(micros, 6, 6));
        }
        text.push('\n');
    }
    text
}
