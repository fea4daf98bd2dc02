//! The `table` format: centered headings and right-aligned cells in a frame.

use std::fmt::Alignment;

use super::Text;
use crate::columns::{align, widths};

pub(super) fn write(text: &mut Text, headings: &[&str], rows: &[Vec<String>]) {
    let widths = widths(headings, rows);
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
    text.line(line(align(headings, &widths, Alignment::Center)));
    text.line(rule(middle));
    for row in rows {
        text.line(line(align(row, &widths, Alignment::Right)));
    }
    text.line(rule(bottom));
}
