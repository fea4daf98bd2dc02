//! The `table` format: centered headings and right-aligned cells in a frame.

use super::Text;

pub(super) fn write(text: &mut Text, headings: &[&str], rows: &[Vec<String>]) {
    let width = |(column, heading): (usize, &&str)| {
        let cells = rows.iter().filter_map(|row| row.get(column));
        let widths = cells.map(|cell| cell.chars().count());
        widths.fold(heading.len(), usize::max)
    };
    let widths: Vec<usize> = headings.iter().enumerate().map(width).collect();
    let (across, down, [top, middle, bottom]) = if text.is_3_7 {
        (
            "─",
            '│',
            [["┌", "┬", "┐"], ["├", "┼", "┤"], ["└", "┴", "┘"]],
        )
    } else {
        ("-", '|', [["+"; 3]; 3])
    };
    let dashes: Vec<String> = widths.iter().map(|it| across.repeat(it + 2)).collect();
    let rule = |[left, joint, right]: [&str; 3]| format!("{left}{}{right}", dashes.join(joint));
    let line = |cells: Vec<String>| format!("{down} {} {down}", cells.join(&format!(" {down} ")));

    text.line(rule(top));
    let centered = headings.iter().zip(&widths);
    let centered = centered.map(|(heading, &width)| format!("{heading:^width$}"));
    text.line(line(centered.collect()));
    text.line(rule(middle));
    for row in rows {
        let cells = row.iter().zip(&widths);
        let cells = cells.map(|(cell, &width)| format!("{cell:>width$}"));
        text.line(line(cells.collect()));
    }
    text.line(rule(bottom));
}
