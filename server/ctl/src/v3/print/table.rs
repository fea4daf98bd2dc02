//! The `table` format: centered headings and right-aligned cells in an ASCII frame.

use super::Text;

pub(super) fn write(text: &mut Text, headings: &[&str], rows: &[Vec<String>]) {
    let width = |(column, heading): (usize, &&str)| {
        let cells = rows.iter().filter_map(|row| row.get(column));
        let widths = cells.map(|cell| cell.chars().count());
        widths.fold(heading.len(), usize::max)
    };
    let widths: Vec<usize> = headings.iter().enumerate().map(width).collect();
    let rule: String = widths.iter().map(|it| "-".repeat(it + 2) + "+").collect();
    let line = |cells: Vec<String>| format!("| {} |", cells.join(" | "));

    text.line(format_args!("+{rule}"));
    let centered = headings.iter().zip(&widths);
    let centered = centered.map(|(heading, &width)| format!("{heading:^width$}"));
    text.line(line(centered.collect()));
    text.line(format_args!("+{rule}"));
    for row in rows {
        let cells = row.iter().zip(&widths);
        let cells = cells.map(|(cell, &width)| format!("{cell:>width$}"));
        text.line(line(cells.collect()));
    }
    text.line(format_args!("+{rule}"));
}
