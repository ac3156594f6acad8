//! The fonts of a PDF invoice, and which of them draws each character.
//!
//! They are standard fonts that PDF viewers supply, so neither the binary nor the file contains one.

use pdf_writer::types::{CidFontType, FontFlags, SystemInfo};
use pdf_writer::{Name, Pdf, Rect, Ref, Str};

/// Stands in for a character that no font has.
const MISSING: char = '□';
/// The code of the first glyph in both Helvetica encodings.
const FIRST_CODE: u8 = b' ';
/// The width of every CJK glyph, in thousandths of the font size like all widths here.
const FULL_WIDTH: u16 = 1_000;

/// Helvetica's widths from space to tilde.
#[rustfmt::skip]
const ASCII_WIDTHS: [u16; 95] = [
    278, 278, 355, 556, 556, 889, 667, 191, 333, 333, 389, 584, 278, 333, 278, 278, 556, 556, 556, 556, 556, 556, 556,
    556, 556, 556, 278, 278, 584, 584, 584, 556, 1015, 667, 667, 722, 722, 667, 611, 778, 722, 278, 500, 667, 556, 833,
    722, 778, 667, 778, 722, 667, 611, 722, 667, 944, 667, 667, 611, 278, 278, 278, 469, 556, 333, 556, 556, 500, 556,
    556, 278, 556, 556, 222, 222, 500, 222, 833, 556, 556, 556, 556, 333, 500, 278, 556, 500, 722, 500, 500, 500, 334,
    260, 334, 584,
];

/// Helvetica's other letters and signs, ordered by character, with their glyph names and widths.
#[rustfmt::skip]
const LATIN: &[(char, &str, u16)] = &[
    ('¡', "exclamdown", 333), ('¢', "cent", 556), ('£', "sterling", 556), ('¥', "yen", 556), ('§', "section", 556),
    ('©', "copyright", 737), ('ª', "ordfeminine", 370), ('«', "guillemotleft", 556), ('®', "registered", 737),
    ('°', "degree", 400), ('±', "plusminus", 584), ('²', "twosuperior", 333), ('³', "threesuperior", 333),
    ('µ', "mu", 556), ('·', "periodcentered", 278), ('º', "ordmasculine", 365), ('»', "guillemotright", 556),
    ('½', "onehalf", 834), ('¿', "questiondown", 611), ('À', "Agrave", 667), ('Á', "Aacute", 667),
    ('Â', "Acircumflex", 667), ('Ã', "Atilde", 667), ('Ä', "Adieresis", 667), ('Å', "Aring", 667), ('Æ', "AE", 1000),
    ('Ç', "Ccedilla", 722), ('È', "Egrave", 667), ('É', "Eacute", 667), ('Ê', "Ecircumflex", 667),
    ('Ë', "Edieresis", 667), ('Ì', "Igrave", 278), ('Í', "Iacute", 278), ('Î', "Icircumflex", 278),
    ('Ï', "Idieresis", 278), ('Ð', "Eth", 722), ('Ñ', "Ntilde", 722), ('Ò', "Ograve", 778), ('Ó', "Oacute", 778),
    ('Ô', "Ocircumflex", 778), ('Õ', "Otilde", 778), ('Ö', "Odieresis", 778), ('×', "multiply", 584),
    ('Ø', "Oslash", 778), ('Ù', "Ugrave", 722), ('Ú', "Uacute", 722), ('Û', "Ucircumflex", 722),
    ('Ü', "Udieresis", 722), ('Ý', "Yacute", 667), ('Þ', "Thorn", 667), ('ß', "germandbls", 611), ('à', "agrave", 556),
    ('á', "aacute", 556), ('â', "acircumflex", 556), ('ã', "atilde", 556), ('ä', "adieresis", 556),
    ('å', "aring", 556), ('æ', "ae", 889), ('ç', "ccedilla", 500), ('è', "egrave", 556), ('é', "eacute", 556),
    ('ê', "ecircumflex", 556), ('ë', "edieresis", 556), ('ì', "igrave", 278), ('í', "iacute", 278),
    ('î', "icircumflex", 278), ('ï', "idieresis", 278), ('ð', "eth", 556), ('ñ', "ntilde", 556), ('ò', "ograve", 556),
    ('ó', "oacute", 556), ('ô', "ocircumflex", 556), ('õ', "otilde", 556), ('ö', "odieresis", 556),
    ('÷', "divide", 584), ('ø', "oslash", 611), ('ù', "ugrave", 556), ('ú', "uacute", 556), ('û', "ucircumflex", 556),
    ('ü', "udieresis", 556), ('ý', "yacute", 500), ('þ', "thorn", 556), ('ÿ', "ydieresis", 500), ('Ā', "Amacron", 667),
    ('ā', "amacron", 556), ('Ă', "Abreve", 667), ('ă', "abreve", 556), ('Ą', "Aogonek", 667), ('ą', "aogonek", 556),
    ('Ć', "Cacute", 722), ('ć', "cacute", 500), ('Č', "Ccaron", 722), ('č', "ccaron", 500), ('Ď', "Dcaron", 722),
    ('ď', "dcaron", 643), ('Đ', "Dcroat", 722), ('đ', "dcroat", 556), ('Ē', "Emacron", 667), ('ē', "emacron", 556),
    ('Ė', "Edotaccent", 667), ('ė', "edotaccent", 556), ('Ę', "Eogonek", 667), ('ę', "eogonek", 556),
    ('Ě', "Ecaron", 667), ('ě', "ecaron", 556), ('Ğ', "Gbreve", 778), ('ğ', "gbreve", 556), ('Ģ', "Gcommaaccent", 778),
    ('ģ', "gcommaaccent", 556), ('Ī', "Imacron", 278), ('ī', "imacron", 278), ('Į', "Iogonek", 278),
    ('į', "iogonek", 222), ('İ', "Idotaccent", 278), ('ı', "dotlessi", 278), ('Ķ', "Kcommaaccent", 667),
    ('ķ', "kcommaaccent", 500), ('Ĺ', "Lacute", 556), ('ĺ', "lacute", 222), ('Ļ', "Lcommaaccent", 556),
    ('ļ', "lcommaaccent", 222), ('Ľ', "Lcaron", 556), ('ľ', "lcaron", 299), ('Ł', "Lslash", 556), ('ł', "lslash", 222),
    ('Ń', "Nacute", 722), ('ń', "nacute", 556), ('Ņ', "Ncommaaccent", 722), ('ņ', "ncommaaccent", 556),
    ('Ň', "Ncaron", 722), ('ň', "ncaron", 556), ('Ō', "Omacron", 778), ('ō', "omacron", 556),
    ('Ő', "Ohungarumlaut", 778), ('ő', "ohungarumlaut", 556), ('Œ', "OE", 1000), ('œ', "oe", 944),
    ('Ŕ', "Racute", 722), ('ŕ', "racute", 333), ('Ŗ', "Rcommaaccent", 722), ('ŗ', "rcommaaccent", 333),
    ('Ř', "Rcaron", 722), ('ř', "rcaron", 333), ('Ś', "Sacute", 667), ('ś', "sacute", 500), ('Ş', "Scedilla", 667),
    ('ş', "scedilla", 500), ('Š', "Scaron", 667), ('š', "scaron", 500), ('Ť', "Tcaron", 611), ('ť', "tcaron", 317),
    ('Ū', "Umacron", 722), ('ū', "umacron", 556), ('Ů', "Uring", 722), ('ů', "uring", 556),
    ('Ű', "Uhungarumlaut", 722), ('ű', "uhungarumlaut", 556), ('Ų', "Uogonek", 722), ('ų', "uogonek", 556),
    ('Ÿ', "Ydieresis", 667), ('Ź', "Zacute", 611), ('ź', "zacute", 500), ('Ż', "Zdotaccent", 611),
    ('ż', "zdotaccent", 500), ('Ž', "Zcaron", 611), ('ž', "zcaron", 500), ('Ș', "Scommaaccent", 667),
    ('ș', "scommaaccent", 500), ('Ț', "Tcommaaccent", 611), ('ț', "tcommaaccent", 278), ('–', "endash", 556),
    ('—', "emdash", 1000), ('‘', "quoteleft", 222), ('’', "quoteright", 222), ('‚', "quotesinglbase", 222),
    ('“', "quotedblleft", 333), ('”', "quotedblright", 333), ('„', "quotedblbase", 333), ('•', "bullet", 350),
    ('…', "ellipsis", 1000), ('€', "Euro", 556), ('™', "trademark", 1000),
];

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Font {
    Ascii,
    Latin,
    /// Also has traditional characters, kana, Greek and Cyrillic.
    Chinese,
    Korean,
}

/// How one character is drawn.
pub(super) struct Glyph {
    pub(super) font: Font,
    code: u16,
    pub(super) width: u16,
    /// No font has the character, so this is a box.
    pub(super) is_missing: bool,
}

impl Glyph {
    pub(super) fn of(letter: char) -> Self {
        let wide = |font, letter: char| (font, letter as u16, FULL_WIDTH);
        let found = match letter {
            ' '..='~' => Some((
                Font::Ascii,
                letter as u16,
                ASCII_WIDTHS[letter as usize - usize::from(FIRST_CODE)],
            )),
            '\u{a0}' | '\u{202f}' => return Self::of(' '),
            _ if let Ok(at) = LATIN.binary_search_by_key(&letter, |glyph| glyph.0) => {
                Some((Font::Latin, u16::from(FIRST_CODE) + at as u16, LATIN[at].2))
            }
            '가'..='힣' => Some(wide(Font::Korean, letter)),
            _ => is_in_gbk(letter).then(|| wide(Font::Chinese, letter)),
        };
        let (font, code, width) = found.unwrap_or(wide(Font::Chinese, MISSING));
        Self {
            font,
            code,
            width,
            is_missing: found.is_none(),
        }
    }

    /// Appends its code to a string in its font's encoding.
    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        let bytes = self.code.to_be_bytes();
        out.extend_from_slice(&bytes[usize::from(matches!(self.font, Font::Ascii | Font::Latin))..]);
    }
}

fn is_in_gbk(letter: char) -> bool {
    // GBK has all of the first range, and looking a character up is slow.
    ('\u{4e00}'..='\u{9fa5}').contains(&letter) || !encoding_rs::GBK.encode(letter.encode_utf8(&mut [0; 4])).2
}

impl Font {
    /// Returns its name in a page's resources.
    pub(super) fn name(self) -> Name<'static> {
        Name(match self {
            Self::Ascii => b"A",
            Self::Latin => b"L",
            Self::Chinese => b"C",
            Self::Korean => b"K",
        })
    }

    /// Writes its objects, with IDs from `next` on, and returns the one that pages refer to.
    pub(super) fn write(self, pdf: &mut Pdf, next: &mut Ref) -> Ref {
        let id = next.bump();
        match self {
            Self::Ascii => {
                let mut font = pdf.type1_font(id);
                font.base_font(Name(b"Helvetica"))
                    .encoding_predefined(Name(b"WinAnsiEncoding"));
            }
            Self::Latin => {
                let names = LATIN.iter().map(|(_, name, _)| Name(name.as_bytes()));
                let mut font = pdf.type1_font(id);
                font.base_font(Name(b"Helvetica"));
                font.encoding_custom().differences().consecutive(FIRST_CODE, names);
            }
            Self::Chinese => write_cjk(pdf, id, next, ["STSong-Light", "UniGB-UTF16-H", "GB1"], 4),
            Self::Korean => write_cjk(pdf, id, next, ["HYSMyeongJo-Medium", "UniKS-UTF16-H", "Korea1"], 2),
        }
        id
    }
}

fn write_cjk(pdf: &mut Pdf, id: Ref, next: &mut Ref, [name, encoding, collection]: [&str; 3], supplement: i32) {
    let (glyphs, descriptor, name) = (next.bump(), next.bump(), Name(name.as_bytes()));
    pdf.type0_font(id)
        .base_font(name)
        .encoding_predefined(Name(encoding.as_bytes()))
        .descendant_font(glyphs);
    let info = SystemInfo {
        registry: Str(b"Adobe"),
        ordering: Str(collection.as_bytes()),
        supplement,
    };
    pdf.cid_font(glyphs)
        .subtype(CidFontType::Type0)
        .base_font(name)
        .system_info(info)
        .font_descriptor(descriptor)
        .default_width(FULL_WIDTH.into());
    pdf.font_descriptor(descriptor)
        .name(name)
        .flags(FontFlags::SERIF | FontFlags::SYMBOLIC)
        .bbox(Rect::new(-25.0, -254.0, 1_000.0, 880.0))
        .italic_angle(0.0)
        .ascent(880.0)
        .descent(-120.0)
        .cap_height(880.0)
        .stem_v(93.0);
}

/// Returns the width of a text in points.
pub(super) fn width(text: &str, size: f32) -> f32 {
    text.chars()
        .map(|letter| f32::from(Glyph::of(letter).width))
        .sum::<f32>()
        * size
        / 1_000.0
}

/// Breaks a text into lines of at most `room` points: at its line breaks, at spaces and between CJK characters, and
/// inside a word only if that is longer than a line.
pub(super) fn wrap(text: &str, size: f32, room: f32) -> Vec<String> {
    let mut lines = Vec::new();
    for paragraph in text.lines().map(holdfast_base::text::plain) {
        // The line so far, its width, and the offset at which it may break.
        let (mut line, mut used, mut break_at) = (String::new(), 0.0, 0);
        for letter in paragraph.chars() {
            let advance = f32::from(Glyph::of(letter).width) * size / 1_000.0;
            if letter >= '\u{2e80}' && letter.is_alphanumeric() {
                break_at = line.len();
            }
            while used + advance > room && letter != ' ' && !line.is_empty() {
                let rest = line.split_off(if break_at > 0 { break_at } else { line.len() });
                lines.push(line.trim_end().to_owned());
                (used, break_at) = (width(&rest, size), 0);
                line = rest;
            }
            line.push(letter);
            used += advance;
            if matches!(letter, ' ' | '，') {
                break_at = line.len();
            }
        }
        lines.push(line.trim_end().to_owned());
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_script_has_its_font() {
        assert!(LATIN.is_sorted() && LATIN.len() <= usize::from(u8::MAX - FIRST_CODE));
        for (text, font) in [
            ("a(\\~", Font::Ascii),
            ("éßŁřğ×€", Font::Latin),
            ("账單あアЖΩ，", Font::Chinese),
            ("한글", Font::Korean),
        ] {
            let is_drawn = |glyph: Glyph| glyph.font == font && !glyph.is_missing;
            assert!(text.chars().map(Glyph::of).all(is_drawn), "{text}");
        }
        assert!("😀مก\u{fffd}".chars().all(|letter| Glyph::of(letter).is_missing));
    }

    #[test]
    fn lines_break_between_words_and_never_overflow() {
        for (text, lines) in [
            ("one two three", "one two|three"),
            ("a\r\n\nb", "a||b"),
            ("a WWWWWWWWW", "a|WWWW|WWWW|W"),
            ("一二三四，五", "一二三|四，五"),
        ] {
            assert_eq!(wrap(text, 10.0, 40.0).join("|"), lines);
        }
    }
}
