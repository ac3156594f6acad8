//! An invoice as a PDF file, with the wording and the order of its HTML page.

mod font;
mod pages;

use holdfast_client::wire::report::Invoice;

use self::pages::{Pages, Row, Span, Style, WIDTH};
use super::settings::InvoiceSettings;
use super::text::{self, COLUMNS};
use crate::report::sheet::Column;
use crate::report::words::amount;

const BODY: Style = Style {
    size: 9.0,
    gray: 0.1,
    is_bold: false,
};
const TITLE: Style = Style {
    size: 20.0,
    is_bold: true,
    ..BODY
};
const LINE: Style = Style { size: 8.0, ..BODY };
const LABEL: Style = Style { gray: 0.4, ..LINE };
const TOTAL: Style = Style { is_bold: true, ..BODY };
const LIGHT_RULE: f32 = 0.82;

/// The space between columns, in points.
const GAP: f32 = 9.0;
/// The space between sections.
const SECTION_GAP: f32 = 16.0;
/// Columns wrap beyond this width, so that the description keeps some room.
const COLUMN_WIDTH_MAX: f32 = 0.16 * WIDTH;

fn span(from: f32, until: f32, is_right_aligned: bool) -> Span {
    Span {
        left: from * WIDTH,
        width: (until - from) * WIDTH,
        is_right_aligned,
    }
}

pub(in crate::report) fn file(invoice: &Invoice, settings: &InvoiceSettings) -> Vec<u8> {
    let (mut pages, heading) = (Pages::new(), text::heading(invoice, settings));
    let paid = text::paid_mark(invoice, settings).unwrap_or_default();
    pages.add(&Row::new(
        TITLE,
        [(span(0.0, 0.7, false), heading), (span(0.7, 1.0, true), paid)],
    ));
    pages.add(&Row::new(BODY, [(span(0.0, 1.0, false), &invoice.number)]).ruled(BODY.gray));
    pages.skip(SECTION_GAP);

    let places = [span(0.0, 0.3, false), span(0.33, 0.62, false), span(0.65, 1.0, false)];
    let blocks = text::blocks(invoice, settings);
    let blocks = || {
        places
            .into_iter()
            .zip(blocks.iter().filter(|(_, lines)| !lines.is_empty()))
    };
    pages.add(&Row::new(LABEL, blocks().map(|(place, (role, _))| (place, role))));
    pages.add(&Row::new(BODY, blocks().map(|(place, (_, lines))| (place, lines))));
    pages.skip(SECTION_GAP);

    add_lines(&mut pages, invoice, settings);
    add_sums(&mut pages, None, &text::totals(invoice, settings), &invoice.currency);
    let account = text::account(invoice, settings);
    add_sums(
        &mut pages,
        Some(settings.translate("Account")),
        &account,
        &invoice.currency,
    );
    for note in text::notes(invoice, settings) {
        pages.add(&Row::new(LABEL, [(span(0.0, 1.0, false), note)]));
    }

    let title = format!("{heading} {}", invoice.number);
    let language = if settings.is_chinese() { "zh-CN" } else { "en" };
    pages.finish(&title, language, |page, count| {
        let place = settings.fill("Page {} of {}", &[&page.to_string(), &count.to_string()]);
        Row::new(
            LABEL,
            [(span(0.0, 0.75, false), &title), (span(0.75, 1.0, true), &place)],
        )
    })
}

/// Adds the table of charges. Each column is as wide as its content, and the description gets the rest.
fn add_lines(pages: &mut Pages, invoice: &Invoice, settings: &InvoiceSettings) {
    let (shown, rows) = (
        text::shown_columns(invoice, settings),
        Vec::from_iter(text::cells(invoice, settings)),
    );
    let titles = COLUMNS.map(|column| settings.translate(column.title()));
    let fixed_width = |at: usize| {
        let cells = rows.iter().map(|row| row[at].as_str()).chain([titles[at]]);
        let widest = cells.map(|cell| font::width(cell, LINE.size)).fold(0.0, f32::max);
        (COLUMNS[at].title() != "Description").then_some((widest + 1.0).min(COLUMN_WIDTH_MAX))
    };
    let widths = Vec::from_iter(shown.iter().map(|at| fixed_width(*at)));
    let rest = WIDTH - widths.iter().flatten().map(|width| width + GAP).sum::<f32>();
    let (mut columns, mut left) = (Vec::new(), 0.0);
    for (&at, width) in shown.iter().zip(widths) {
        let (width, is_right_aligned) = (width.unwrap_or(rest), matches!(COLUMNS[at], Column::Number(_)));
        columns.push((
            at,
            Span {
                left,
                width,
                is_right_aligned,
            },
        ));
        left += width + GAP;
    }
    let header = Row::new(LABEL, columns.iter().map(|&(at, span)| (span, titles[at]))).ruled(LABEL.gray);
    pages.reserve(3.0 * header.height());
    pages.add(&header);
    pages.header = Some(header);
    for row in &rows {
        pages.add(&Row::new(LINE, columns.iter().map(|&(at, span)| (span, &row[at]))).ruled(LIGHT_RULE));
    }
    pages.header = None;
    pages.skip(GAP);
}

/// Adds amounts on the right, on one page if they fit. The last one is their result.
fn add_sums(pages: &mut Pages, title: Option<&str>, sums: &[(String, i64)], currency: &str) {
    let (names, figures) = (span(0.4, 0.78, false), span(0.8, 1.0, true));
    let mut rows = Vec::from_iter(title.map(|title| Row::new(LABEL, [(names, title)])));
    for (at, (name, micros)) in sums.iter().enumerate() {
        let (left, figure) = (sums.len() - at, format!("{} {currency}", amount(*micros, currency)));
        let row = Row::new(
            if left == 1 { TOTAL } else { BODY },
            [(names, name), (figures, &figure)],
        );
        rows.push(if left == 2 { row.ruled(BODY.gray) } else { row });
    }
    pages.reserve(rows.iter().map(Row::height).sum());
    rows.iter().for_each(|row| pages.add(row));
    pages.skip(SECTION_GAP);
}
