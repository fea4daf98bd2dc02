//! Reads the parameters of a query string. The v2 keys API follows Go's rules instead, in
//! `v2::params`.

use std::borrow::Cow;

/// The first value of `name`. A parameter without `=` has an empty one.
pub(crate) fn parameter<'a>(query: Option<&'a str>, name: &str) -> Option<Cow<'a, str>> {
    pairs(query).find_map(|(found, value)| (found == name).then_some(value))
}

/// Whether any value of `name` is `value`.
pub(crate) fn has_parameter(query: Option<&str>, name: &str, value: &str) -> bool {
    pairs(query).any(|pair| pair.0 == name && pair.1 == value)
}

fn pairs(query: Option<&str>) -> form_urlencoded::Parse<'_> {
    form_urlencoded::parse(query.unwrap_or_default().as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_parameter_is_decoded_and_may_repeat() {
        for (query, first, has_value) in [
            (None, None, false),
            (Some("ba=x+y"), None, false),
            (Some("b=1&a"), Some(""), false),
            (Some("%61=x%20y"), Some("x y"), true),
            (Some("a=1&a=x+y"), Some("1"), true),
        ] {
            assert_eq!(parameter(query, "a").as_deref(), first, "{query:?}");
            assert_eq!(has_parameter(query, "a", "x y"), has_value, "{query:?}");
        }
    }
}
