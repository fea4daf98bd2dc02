//! Aligns the cells of tables by their width in a terminal, where a character may take two columns
//! or none.

use std::fmt::Alignment;

use unicode_width::UnicodeWidthStr as _;

/// The width of each column: that of its heading or its widest cell.
pub(crate) fn widths(headings: &[&str], rows: &[Vec<String>]) -> Vec<usize> {
    let width = |(column, heading): (usize, &&str)| {
        let cells = rows.iter().filter_map(|row| row.get(column));
        cells.fold(heading.width(), |widest, cell| widest.max(cell.width()))
    };
    headings.iter().enumerate().map(width).collect()
}

/// Pads each cell to the width of its column.
pub(crate) fn align(
    cells: &[impl AsRef<str>],
    widths: &[usize],
    alignment: Alignment,
) -> Vec<String> {
    let cells = cells.iter().zip(widths);
    Vec::from_iter(cells.map(|(cell, &width)| pad(cell.as_ref(), width, alignment)))
}

pub(crate) fn pad(text: &str, width: usize, alignment: Alignment) -> String {
    let spaces = width.saturating_sub(text.width());
    let before = match alignment {
        Alignment::Left => 0,
        Alignment::Center => spaces / 2,
        Alignment::Right => spaces,
    };
    [&" ".repeat(before), text, &" ".repeat(spaces - before)].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cells_are_aligned_by_their_width_in_a_terminal() {
        let rows = [vec!["東京".to_owned(), "e\u{301}".to_owned()], vec![]];
        let widths = widths(&["A", "NAME"], &rows);
        assert_eq!(widths, [4, 4]);
        for (alignment, expected) in [
            (Alignment::Left, "東京|e\u{301}   "),
            (Alignment::Center, "東京| e\u{301}  "),
            (Alignment::Right, "東京|   e\u{301}"),
        ] {
            assert_eq!(align(&rows[0], &widths, alignment).join("|"), expected);
        }
    }
}
