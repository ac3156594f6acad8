//! Reads routing counts from CSV.

use super::SLOTS_MAX;
use crate::{LineError, sheet};

const LAYERS_MAX: usize = 1_024;
/// Thousands separators that spreadsheets use.
const SEPARATORS: [char; 7] = [',', '.', ' ', '\'', '’', '\u{a0}', '\u{202f}'];
/// Labels of a last column or row that adds up the others.
const TOTALS: [&str; 4] = ["total", "totals", "sum", "grand total"];

/// Tokens routed to each expert, a row for each layer.
#[derive(Debug, Clone, PartialEq)]
pub struct Loads(pub(super) Vec<Vec<f64>>);

fn is_number(cell: &str) -> bool {
    cell.trim().replace(SEPARATORS, "").parse::<f64>().is_ok()
}

fn is_total(cell: &str) -> bool {
    TOTALS.contains(&&*cell.trim().to_lowercase())
}

fn is_layer(name: &str) -> bool {
    name.trim().to_lowercase().starts_with("layer")
}

/// Whether the cells are 0, 1, 2, …, the default header of a pandas or NumPy export.
fn is_index_header(cells: &[String]) -> bool {
    cells.len() > 2
        && cells
            .iter()
            .zip(0..)
            .all(|(cell, at)| cell.trim().parse() == Ok(f64::from(at)))
}

fn is_header(cells: &[String]) -> bool {
    let is_text = |cells: &[String]| !cells.iter().any(|cell| is_number(cell));
    let cells = cells
        .split_last()
        .filter(|(last, _)| is_total(last))
        .map_or(cells, |(_, rest)| rest);
    is_text(cells) || is_index_header(cells) || (is_text(&cells[..1]) && is_index_header(&cells[1..]))
}

/// Whether every cell with this separator has it between groups of thousands. Otherwise, it may be a decimal mark.
fn groups_thousands(rows: &[sheet::Row], separator: char) -> bool {
    let cells = rows.iter().flat_map(|(_, cells)| cells).map(|cell| cell.trim());
    cells
        .filter(|cell| is_number(cell))
        .filter_map(|cell| cell.split_once(separator))
        .all(|(first, rest)| {
            let mut groups = rest.split(separator);
            let is_digits = |group: &str| group.bytes().all(|byte| byte.is_ascii_digit());
            let digits = |group: &str| group.find(['.', ',']).unwrap_or(group.len());
            (1..=3).contains(&first.len())
                && is_digits(first)
                && !first.starts_with('0')
                && groups.all(|group| digits(group) == 3 && is_digits(&group[..3]))
        })
}

/// Counts the leading label columns and trailing total columns. Fails if either could be an expert's column.
fn label_and_total_columns(names: &[String], rows: &[sheet::Row]) -> Result<(usize, usize), LineError> {
    let has_label = names.first().is_some_and(|name| name.is_empty() || is_layer(name));
    let has_total = names.last().is_some_and(|name| is_total(name));
    let (line, cells) = &rows[0];
    // A shorter header may be a title, which says nothing about the columns.
    let must_match = has_total || (has_label && names[0] != "layer");
    if cells.len() < names.len() || (must_match && cells.len() > names.len()) {
        let what = format!(
            "{} cells, but the header has {}; name and fill every column",
            cells.len(),
            names.len()
        );
        return Err(LineError::new(*line, what));
    }
    let indices = rows.iter().filter_map(|(_, cells)| cells[0].trim().parse::<f64>().ok());
    let is_index = indices.chain([LAYERS_MAX as f64]).is_sorted();
    if names.first().is_some_and(String::is_empty) && !is_index {
        return Err(LineError::new(
            *line,
            "the unnamed first column does not number the layers; name it `layer` or after its expert",
        ));
    }
    Ok((usize::from(has_label), usize::from(has_total)))
}

impl Loads {
    /// Reads CSV. A header, a first column that it calls `layer` or leaves unnamed, and totals are skipped.
    pub fn parse(bytes: &[u8]) -> Result<Self, LineError> {
        let mut rows = sheet::rows(&sheet::decode(bytes, true)?.0, |cells| {
            cells.len() > 1 && cells[1..].iter().all(|cell| is_number(cell))
        })?;
        let wrong_shape = |line| LineError::new(line, "expected a row for each layer and a column for each expert");
        rows.pop_if(|(_, cells)| is_total(&cells[0]));
        let first = rows.iter().position(|(_, cells)| !is_header(cells));
        let (above, rows) = rows.split_at(first.ok_or_else(|| wrong_shape(1))?);
        let (line, header) = above
            .iter()
            .rfind(|(_, header)| header.len() > 1 && header.iter().any(|name| is_layer(name)))
            .or(above.last())
            .filter(|(_, header)| header.len() > 1)
            .cloned()
            .unwrap_or_default();
        let names: Vec<String> = header.iter().map(|name| name.trim().to_lowercase()).collect();
        // A row for each expert would otherwise pass as a layer of two experts.
        if names
            .iter()
            .any(|name| ["expert", "expert_id", "expert id"].contains(&&**name))
        {
            return Err(wrong_shape(line));
        }
        if names.iter().skip(1).any(|name| is_layer(name)) {
            return Err(LineError::new(line, "only the first column may name the layer"));
        }
        let (labels, totals) = label_and_total_columns(&names, rows)?;
        let grouping: Vec<char> = SEPARATORS
            .into_iter()
            .filter(|one| groups_thousands(rows, *one))
            .collect();
        let load = |(cell, expert): (&String, usize)| {
            let load = cell.trim().replace(&grouping[..], "").replace(',', ".").parse().ok();
            let valid = load.filter(|load| (0.0..=1e18).contains(load));
            valid.ok_or_else(|| {
                format!(
                    "expert {expert}: expected a count from 0 to 1e18, found {:?}",
                    &cell[..cell.floor_char_boundary(40)]
                )
            })
        };
        let count = |cells: &[String]| cells.len().saturating_sub(labels + totals);
        let experts = count(&rows[0].1);
        let read = |((line, cells), layer): (&sheet::Row, usize)| {
            match count(cells) {
                _ if layer >= LAYERS_MAX => Err(format!("more than {LAYERS_MAX} layers")),
                found if !(2..=SLOTS_MAX).contains(&found) => {
                    Err(format!("expected 2 to {SLOTS_MAX} experts, found {found}"))
                }
                found if found != experts => Err(format!("{found} experts, but the first layer has {experts}")),
                _ => cells[labels..].iter().zip(0..experts).map(load).collect(),
            }
            .map_err(|what| LineError::new(*line, what))
        };
        rows.iter().zip(0..).map(read).collect::<Result<_, _>>().map(Self)
    }

    /// The number of layers.
    pub fn layers(&self) -> usize {
        self.0.len()
    }

    /// The experts in each layer.
    pub fn experts(&self) -> usize {
        self.0[0].len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_expert_is_dropped() {
        for (text, expected) in [
            ("layer,a,b,c\n0,5,6,\n", "3 cells, but the header has 4"),
            ("a,b,c,total\n5,6,7,\n", "3 cells, but the header has 4"),
            ("Layer loads, May\n5,6,7\n", "3 cells, but the header has 2"),
            (",b,c\n50,6,7\n40,6,7\n", "the unnamed first column"),
        ] {
            let error = Loads::parse(text.as_bytes()).unwrap_err();
            assert!(error.what.starts_with(expected), "{error}");
        }
    }

    #[test]
    fn layer_numbers_are_never_read_as_loads() {
        let with_units = Loads::parse(b"layer,a,b\nnumber,tokens,tokens\n7,30,40\n").unwrap();
        assert_eq!(with_units.0, [[30.0, 40.0]]);
        let error = Loads::parse(b"a,b,layer\n30,40,7\n").unwrap_err();
        assert!(error.to_string().contains("only the first column"), "{error}");
    }
}
