//! Fits the columns of a table into the width of a terminal.
//!
//! Invariant: a number or a duration is shown whole or not at all, because "28s" cut from "2m 28s" looks like
//! a valid value. A table that is redrawn drops columns ([`fit`]), and one that is printed once continues on
//! the next line ([`fold`]). Only free text is shortened, and it then ends with an ellipsis ([`clip`]).

use unicode_width::UnicodeWidthStr as _;

/// The number of spaces between two columns.
pub(super) const GAP: u16 = 2;
/// The number of digits of the largest `u64`.
const NUMBER_DIGITS_MAX: usize = 20;

/// A column that is shown: its index in each row, its title, and its width in terminal cells.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Placed {
    pub(super) index: usize,
    pub(super) title: &'static str,
    pub(super) width: usize,
}

/// Which columns of a table give way on a narrow terminal.
#[derive(Debug)]
pub(super) struct Priorities {
    /// The title of the free-text column that is shortened instead of dropped.
    pub(super) flexible: &'static str,
    /// The titles of the other columns, most important first.
    pub(super) ranking: &'static [&'static str],
}

/// Chooses the columns that fit into `available` cells, in their original order. All but the flexible one
/// get their full width. That one is sure of a third of the line, and also gets what is left over.
pub(super) fn fit(columns: &[Placed], priorities: &Priorities, available: usize) -> Vec<Placed> {
    let find = |title: &str| columns.iter().find(|column| column.title == title).copied();
    let flexible = find(priorities.flexible);
    let reserved = flexible.map_or(0, |column| column.width.min(available / 3));
    let mut spare = available - reserved;
    let mut placed = Vec::new();
    for column in priorities.ranking.iter().copied().filter_map(find) {
        if let Some(rest) = spare.checked_sub(column.width + usize::from(GAP)) {
            spare = rest;
            placed.push(column);
        }
    }
    placed.extend(flexible.map(|column| Placed { width: column.width.min(reserved + spare), ..column }));
    placed.sort_by_key(|column| column.index);
    placed
}

/// Splits `columns` into lines of at most `available` cells, so that the terminal does not break a line
/// inside a value. Lines after the first are indented by [`GAP`]. An oversized column gets its own line.
pub(super) fn fold(columns: Vec<Placed>, available: usize) -> Vec<Vec<Placed>> {
    let mut lines: Vec<Vec<Placed>> = Vec::new();
    let mut used = 0;
    for column in columns {
        let needed = usize::from(GAP) + column.width;
        match lines.last_mut() {
            Some(line) if used + needed <= available => {
                used += needed;
                line.push(column);
            }
            _ => {
                used = if lines.is_empty() { column.width } else { needed };
                lines.push(vec![column]);
            }
        }
    }
    lines
}

/// The number of terminal cells that `text` takes.
pub(super) fn display_width(text: &str) -> usize {
    text.width()
}

/// Shortens `text` to `width` cells, with an ellipsis. A number that the cut would split is left out.
pub(super) fn clip(text: &str, width: usize) -> String {
    if display_width(text) <= width {
        return text.to_owned();
    }
    if width == 0 {
        return String::new();
    }
    let ends = text.char_indices().map(|(end, _)| end);
    let end = ends.take_while(|&end| display_width(&text[..end]) < width).last().unwrap_or_default();
    ellipsize(text, end)
}

/// Replaces what follows the byte offset `end` with an ellipsis, and with it a number that `end` would split.
pub(super) fn ellipsize(text: &str, end: usize) -> String {
    let (kept, rest) = text.split_at(end);
    let is_digit = |character: char| character.is_ascii_digit();
    let whole = kept.trim_end_matches(is_digit);
    // A longer run of digits is data, not a quantity, and may be all that there is to show.
    let splits_number = rest.starts_with(is_digit) && kept.len() - whole.len() < NUMBER_DIGITS_MAX;
    format!("{}…", if splits_number { whole } else { kept })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_least_important_columns_are_dropped_and_only_the_flexible_one_shrinks() {
        let columns = [(0, "NAME", 20), (1, "IN/S", 4), (2, "READY", 7)]
            .map(|(index, title, width)| Placed { index, title, width });
        let priorities = Priorities { flexible: "NAME", ranking: &["READY", "IN/S"] };
        let widths = |available| -> Vec<_> {
            fit(&columns, &priorities, available).iter().map(|column| (column.index, column.width)).collect()
        };
        assert_eq!(widths(80), [(0, 20), (1, 4), (2, 7)]);
        assert_eq!(widths(25), [(0, 10), (1, 4), (2, 7)]);
        assert_eq!(widths(18), [(0, 9), (2, 7)]);
        assert_eq!(widths(5), [(0, 5)]);
    }

    #[test]
    fn clipped_text_has_an_ellipsis_and_no_part_of_a_number() {
        let clipped = [0, 4, 9, 11].map(|width| clip("order 12345", width));
        assert_eq!(clipped, ["", "ord…", "order …", "order 12345"]);
        assert_eq!(clip("日本語", 4), "日…");
    }
}
