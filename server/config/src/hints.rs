//! Detects misspelled flags and quoting mistakes, to suggest a fix in error messages.

use super::table::{self, Flag};

pub(super) fn near(name: &str) -> Option<&'static Flag> {
    let name = name.to_ascii_lowercase().replace('_', "-");
    table::find(closest(&name, table::all().map(|flag| flag.name))?)
}

/// The one of `known` that the unknown `name` most likely means.
pub fn closest<'a>(name: &str, known: impl Iterator<Item = &'a str>) -> Option<&'a str> {
    // Allow one edit per four letters. More than that is probably a different word.
    let edits_max = name.len() / 4;
    // Comparing the lengths first keeps a very long name cheap.
    let similar = known.filter(|it| it.len().abs_diff(name.len()) <= edits_max);
    let closest = similar.min_by_key(|it| edit_distance(name, it))?;
    (edit_distance(name, closest) <= edits_max).then_some(closest)
}

/// Like [`near`], but only for a typo of one or two letters, which cannot be another word.
pub(super) fn misspelled(name: &str) -> Option<&'static Flag> {
    near(name).filter(|flag| edit_distance(&name.replace('_', "-"), flag.name) <= 2)
}

pub(super) fn quoting_mistake(value: &str, is_path: bool) -> Option<String> {
    const QUOTES: [char; 2] = ['"', '\''];

    let unexpanded = value.match_indices('$').map(|(at, _)| &value[at..]);
    let unexpanded = unexpanded.into_iter().find(|rest| {
        let next = rest[1..].chars().next();
        next.is_some_and(|next| matches!(next, '{' | '(') || next.is_ascii_uppercase())
    });
    if let Some(variable) = unexpanded {
        let end = variable.find(['}', ')', ',', ':', '/']);
        let variable = end.map_or(variable, |end| {
            variable[..=end].trim_end_matches([',', ':', '/'])
        });
        Some(format!("the variable {variable} was not expanded"))
    } else if value.starts_with(QUOTES) || value.ends_with(QUOTES) {
        Some("the value includes literal quotes; remove them".to_owned())
    } else if value.ends_with('\r') {
        Some(
            "the value ends in a carriage return; convert its file to Unix line endings".to_owned(),
        )
    } else if is_path && value.starts_with('~') {
        Some("~ was not expanded; use an absolute path".to_owned())
    } else {
        None
    }
}

/// The edit distance, counting insertions, deletions, substitutions and adjacent transpositions.
fn edit_distance(one: &str, other: &str) -> usize {
    let (one, other) = (one.as_bytes(), other.as_bytes());
    let mut row_before_last = Vec::new();
    let mut last_row: Vec<_> = (0..=other.len()).collect();
    for (row, a) in one.iter().enumerate() {
        let mut current_row = vec![row + 1];
        for (column, b) in other.iter().enumerate() {
            let change = last_row[column] + usize::from(a != b);
            let mut least = change
                .min(last_row[column + 1] + 1)
                .min(current_row[column] + 1);
            if row > 0 && column > 0 && *a == other[column - 1] && one[row - 1] == *b {
                least = least.min(row_before_last[column - 1] + 1);
            }
            current_row.push(least);
        }
        row_before_last = std::mem::replace(&mut last_row, current_row);
    }
    last_row[other.len()]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn edit_distance_counts_each_kind_of_edit() {
        for (one, other, expected) in [
            ("", "abc", 3),
            ("name", "name", 0),
            ("nmae", "name", 1),
            ("data", "data-dir", 4),
            ("ca", "abc", 3),
            ("kitten", "sitting", 3),
        ] {
            assert_eq!(edit_distance(one, other), expected, "{one} {other}");
            assert_eq!(edit_distance(other, one), expected, "{other} {one}");
        }
    }

    #[test]
    fn only_similar_names_are_suggested() {
        let near = |name| near(name).map(|flag| flag.name);
        assert_eq!(near("nmae"), Some("name"));
        assert_eq!(near("DATA_DIR"), Some("data-dir"));
        assert_eq!(near("listen-clients-url"), Some("listen-client-urls"));
        // Unrelated `ETCD_*` variables that Kubernetes and container images set.
        for other in [
            "port",
            "service-host",
            "port-2379-tcp",
            "ver",
            "endpoints",
            "unsupported-arch",
        ] {
            assert_eq!(near(other), None, "{other}");
        }
    }
}
