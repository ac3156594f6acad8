//! Sets rows of text on A4 pages, and writes them as a PDF file.

use std::collections::BTreeSet;
use std::io::Write;

use flate2::Compression;
use flate2::write::ZlibEncoder;
use pdf_writer::types::TextRenderingMode;
use pdf_writer::{Content, Filter, Name, Pdf, Rect, Ref, Str, TextStr};

use super::font::{self, Font, Glyph};

/// All lengths are in points.
const PAGE: (f32, f32) = (595.0, 842.0);
const MARGIN: f32 = 48.0;
/// The width between the margins.
pub(super) const WIDTH: f32 = PAGE.0 - 2.0 * MARGIN;
/// Rows end above this, which leaves room for the footer.
const BOTTOM: f32 = 62.0;
const FOOTER: f32 = 36.0;
const LINE_SPACING: f32 = 1.4;
/// The space above and below a row's text.
const PADDING: f32 = 3.5;

/// How text is drawn.
#[derive(Debug, Clone, Copy)]
pub(super) struct Style {
    pub(super) size: f32,
    /// From 0 for black to 1 for white.
    pub(super) gray: f32,
    pub(super) is_bold: bool,
}

/// The horizontal place of a cell, from the left margin.
#[derive(Debug, Clone, Copy)]
pub(super) struct Span {
    pub(super) left: f32,
    pub(super) width: f32,
    pub(super) is_right_aligned: bool,
}

/// Cells side by side, each broken into lines.
#[derive(Debug, Clone)]
pub(super) struct Row {
    cells: Vec<(Span, Vec<String>)>,
    style: Style,
    /// The gray of a line below it.
    rule: Option<f32>,
}

impl Row {
    pub(super) fn new(style: Style, cells: impl IntoIterator<Item = (Span, impl AsRef<str>)>) -> Self {
        let cells = cells
            .into_iter()
            .map(|(span, text)| (span, font::wrap(text.as_ref(), style.size, span.width)));
        Self {
            cells: cells.collect(),
            style,
            rule: None,
        }
    }

    pub(super) fn ruled(self, gray: f32) -> Self {
        let rule = Some(gray);
        Self { rule, ..self }
    }

    fn lines(&self) -> usize {
        self.cells.iter().map(|(_, lines)| lines.len()).max().unwrap_or(0)
    }

    pub(super) fn height(&self) -> f32 {
        self.lines() as f32 * self.style.size * LINE_SPACING + 2.0 * PADDING
    }
}

/// A document that is being filled from the top.
pub(super) struct Pages {
    finished: Vec<Content>,
    page: Content,
    /// The top of the free space.
    y: f32,
    /// Only these are declared, because some viewers ask for a language pack when they see a CJK font.
    fonts: BTreeSet<Font>,
    /// Repeated at the top of each further page.
    pub(super) header: Option<Row>,
}

impl Pages {
    pub(super) fn new() -> Self {
        Self {
            finished: Vec::new(),
            page: Content::new(),
            y: PAGE.1 - MARGIN,
            fonts: BTreeSet::new(),
            header: None,
        }
    }

    pub(super) fn skip(&mut self, height: f32) {
        self.y -= height;
    }

    /// Starts a new page unless `height` fits on this one. Something taller than half a page is split instead.
    pub(super) fn reserve(&mut self, height: f32) {
        if self.y - height < BOTTOM && height < PAGE.1 / 2.0 {
            self.finished.push(std::mem::replace(&mut self.page, Content::new()));
            self.y = PAGE.1 - MARGIN;
            if let Some(header) = self.header.clone() {
                self.add(&header);
            }
        }
    }

    pub(super) fn add(&mut self, row: &Row) {
        let step = row.style.size * LINE_SPACING;
        self.reserve(row.height());
        self.y -= PADDING;
        for at in 0..row.lines() {
            self.reserve(step);
            self.draw_line(row, at);
            self.y -= step;
        }
        self.y -= PADDING;
        if let Some((gray, (first, _))) = row.rule.zip(row.cells.first()) {
            self.page.set_stroke_gray(gray).set_line_width(0.5);
            self.page
                .move_to(MARGIN + first.left, self.y)
                .line_to(MARGIN + WIDTH, self.y)
                .stroke();
        }
    }

    fn draw_line(&mut self, row: &Row, at: usize) {
        for (span, lines) in &row.cells {
            let Some(text) = lines.get(at) else { continue };
            let indent = match span.is_right_aligned {
                true => span.width - font::width(text, row.style.size),
                false => 0.0,
            };
            self.draw(text, MARGIN + span.left + indent, self.y - row.style.size, row.style);
        }
    }

    fn draw(&mut self, text: &str, x: f32, y: f32, style: Style) {
        // The standard CJK fonts have no bold face, so bold text is outlined.
        let mode = match style.is_bold {
            true => TextRenderingMode::FillStroke,
            false => TextRenderingMode::Fill,
        };
        let page = &mut self.page;
        page.set_fill_gray(style.gray)
            .set_stroke_gray(style.gray)
            .set_line_width(style.size / 36.0);
        page.begin_text().set_text_rendering_mode(mode).next_line(x, y);
        let glyphs = Vec::from_iter(text.chars().map(|letter| (letter, Glyph::of(letter))));
        for run in glyphs.chunk_by(|(_, a), (_, b)| (a.font, a.is_missing) == (b.font, b.is_missing)) {
            let (first, mut codes) = (&run[0].1, Vec::new());
            run.iter().for_each(|(_, glyph)| glyph.encode(&mut codes));
            self.fonts.insert(first.font);
            page.set_font(first.font.name(), style.size);
            if first.is_missing {
                // Copying and searching still find the text behind the boxes.
                let actual = String::from_iter(run.iter().map(|(letter, _)| *letter));
                page.begin_marked_content_with_properties(Name(b"Span"))
                    .properties()
                    .actual_text(TextStr(&actual));
                page.show(Str(&codes)).end_marked_content();
            } else {
                page.show(Str(&codes));
            }
        }
        page.end_text();
    }

    /// Returns the file. `footer` gets a page's number and the number of pages.
    pub(super) fn finish(mut self, title: &str, language: &str, footer: impl Fn(usize, usize) -> Row) -> Vec<u8> {
        let mut contents = std::mem::take(&mut self.finished);
        contents.push(std::mem::replace(&mut self.page, Content::new()));
        let (mut pdf, mut next, count) = (Pdf::new(), Ref::new(1), contents.len());
        let (tree, mut pages) = (next.bump(), Vec::new());
        pdf.catalog(next.bump()).pages(tree).lang(TextStr(language));
        pdf.document_info(next.bump()).title(TextStr(title));
        for (at, content) in contents.into_iter().enumerate() {
            (self.page, self.y) = (content, FOOTER);
            self.draw_line(&footer(at + 1, count), 0);
            let drawn = std::mem::replace(&mut self.page, Content::new()).finish();
            let (page, stream) = (next.bump(), next.bump());
            pdf.stream(stream, &deflate(&drawn)).filter(Filter::FlateDecode);
            pdf.page(page).parent(tree).contents(stream);
            pages.push(page);
        }
        let fonts = Vec::from_iter(
            self.fonts
                .iter()
                .map(|font| (font.name(), font.write(&mut pdf, &mut next))),
        );
        pdf.pages(tree)
            .kids(pages)
            .count(i32::try_from(count).unwrap_or(i32::MAX))
            .media_box(Rect::new(0.0, 0.0, PAGE.0, PAGE.1))
            .resources()
            .fonts()
            .pairs(fonts);
        pdf.finish()
    }
}

fn deflate(bytes: &[u8]) -> Vec<u8> {
    let mut encoder = ZlibEncoder::new(Vec::new(), Compression::default());
    let deflated = encoder.write_all(bytes).and_then(|()| encoder.finish());
    deflated.expect("writing to memory cannot fail")
}
