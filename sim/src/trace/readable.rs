//! Makes the debug output of core's types fit a terminal.

use quorate_core::NodeId;

/// The types that wrap one number, which is clear without their names.
const NUMBERS: [&str; 6] = [
    "V2Index(",
    "Index(",
    "Term(",
    "WriteSeq(",
    "RequestId(",
    "WatchId(",
];

/// Calls each member `n0`, `n1` and so on, by its position in `ids`, and each entry `INDEX@TERM`.
pub(crate) fn simplify(text: &str, ids: &[NodeId]) -> String {
    let mut text = text.to_owned();
    for (node_index, id) in ids.iter().enumerate() {
        for name in [format!("{id:?}"), format!("n{id}"), id.to_string()] {
            text = text.replace(&name, &format!("n{node_index}"));
        }
    }
    for start in NUMBERS {
        text = replace_between(&text, start, ")", |it| {
            Some(it.parse::<u64>().ok()?.to_string())
        });
    }
    replace_between(&text, "LogId { term: ", " }", |fields| {
        let (term, index) = fields.split_once(", index: ")?;
        Some(format!("{index}@{term}"))
    })
}

/// Replaces each part from `start` through the next `end`, if `convert` accepts what is between.
fn replace_between(
    text: &str,
    start: &str,
    end: &str,
    convert: fn(&str) -> Option<String>,
) -> String {
    let mut parts = text.split(start);
    let mut result = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        match part
            .split_once(end)
            .and_then(|(inner, rest)| Some((convert(inner)?, rest)))
        {
            Some((converted, rest)) => result.extend([converted.as_str(), rest]),
            None => result.extend([start, part]),
        }
    }
    result
}

/// Cuts `text` to `width` characters.
pub(crate) fn clip(text: &str, width: usize) -> String {
    if text.chars().count() <= width {
        return text.to_owned();
    }
    text.chars().take(width - 1).chain(['…']).collect()
}

/// Breaks `text` at spaces into lines of at most `width` characters.
pub(crate) fn wrap(text: &str, width: usize) -> Vec<String> {
    let mut lines = Vec::new();
    for paragraph in text.lines() {
        let mut line = String::new();
        for word in paragraph.split(' ').map(|word| clip(word, width)) {
            if line.len() + word.len() > width && !line.is_empty() {
                lines.push(line.trim_end().to_owned());
                line.clear();
            }
            line.extend([word.as_str(), " "]);
        }
        lines.push(line.trim_end().to_owned());
    }
    lines
}

/// Lays out rows of cells in columns.
pub(crate) fn align(rows: &[Vec<String>]) -> Vec<String> {
    let width = |column| {
        rows.iter()
            .filter_map(|row| row.get(column))
            .map(String::len)
            .max()
    };
    let pad = |(column, cell): (usize, &String)| format!("{cell:0$}", width(column).unwrap_or(0));
    let line = |row: &Vec<String>| Vec::from_iter(row.iter().enumerate().map(pad)).join("  ");
    rows.iter()
        .map(|row| line(row).trim_end().to_owned())
        .collect()
}
