//! Detects misspelled flags and quoting mistakes, to suggest a fix in error messages.

use strsim::osa_distance;

use super::table::{self, Flag};

pub(super) fn near(name: &str) -> Option<&'static Flag> {
    let name = name.to_ascii_lowercase().replace('_', "-");
    table::find(closest(&name, table::all().map(|flag| flag.name))?)
}

/// The one of `known` that the unknown `name` most likely means.
pub fn closest<'a>(name: &str, known: impl Iterator<Item = &'a str>) -> Option<&'a str> {
    // Allow one edit per four letters. More than that is probably a different word. Swapping two
    // adjacent letters is one edit.
    let edits_max = name.len() / 4;
    // Comparing the lengths first keeps a very long name cheap.
    let similar = known.filter(|it| it.len().abs_diff(name.len()) <= edits_max);
    let closest = similar.min_by_key(|it| osa_distance(name, it))?;
    (osa_distance(name, closest) <= edits_max).then_some(closest)
}

/// Like [`near`], but only for a typo of one or two letters, which cannot be another word.
pub(super) fn misspelled(name: &str) -> Option<&'static Flag> {
    near(name).filter(|flag| osa_distance(&name.replace('_', "-"), flag.name) <= 2)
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

#[cfg(test)]
mod tests {
    use super::*;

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
