//! Reads series from the text of `/metrics`.

/// The labels and the value of each series that matches a selector, such as `name{a=~"b|c.*"}`. If
/// the series is in `earlier` too, its value there is subtracted.
pub(super) fn select<'a>(
    metrics: &'a str,
    earlier: &'a str,
    selector: &'a str,
) -> impl Iterator<Item = (&'a str, f64)> {
    let (name, matchers) = selector.split_once('{').unwrap_or((selector, ""));
    metrics.lines().filter_map(move |line| {
        let rest = line.strip_prefix(name)?;
        let (labels, value) = rest.rsplit_once(' ')?;
        let mut matchers = matchers.split_terminator([',', '}']);
        if !rest.starts_with(['{', ' ']) || !matchers.all(|it| matches(labels, it)) {
            return None;
        }
        let series = line.strip_suffix(value)?;
        let before = (earlier.lines()).find_map(|it| it.strip_prefix(series)?.parse::<f64>().ok());
        Some((labels, value.parse::<f64>().ok()? - before.unwrap_or(0.0)))
    })
}

/// The only regular expressions are alternatives of literal texts, each of which may end in `.*`.
fn matches(labels: &str, matcher: &str) -> bool {
    let (operation, pattern) = matcher.trim().split_once('"').unwrap_or_default();
    let value = label(labels, operation.trim_end_matches(['=', '!', '~']));
    let mut alternatives = pattern.trim_end_matches('"').split('|');
    let is_found = alternatives.any(|it| match it.strip_suffix(".*") {
        Some(prefix) => value.starts_with(prefix),
        None => value == it,
    });
    is_found != operation.contains('!')
}

/// The value of a label, which is empty if the series lacks it.
pub(super) fn label<'a>(labels: &'a str, name: &str) -> &'a str {
    let mut pairs = labels.trim_matches(['{', '}']).split("\",");
    let value = pairs.find_map(|it| it.strip_prefix(name)?.strip_prefix("=\""));
    value.unwrap_or_default().trim_end_matches('"')
}

/// The samples of a metric of integers, each with the value of its first label.
pub fn samples<'a>(metrics: &'a str, name: &'a str) -> impl Iterator<Item = (&'a str, u64)> {
    increases(metrics, "", name)
}

/// Like [`samples`], less their values in `earlier`.
#[expect(clippy::cast_possible_truncation, reason = "the values are integers")]
pub(super) fn increases<'a>(
    metrics: &'a str,
    earlier: &'a str,
    name: &'a str,
) -> impl Iterator<Item = (&'a str, u64)> {
    let first = |labels: &'a str| labels.split('"').nth(1).unwrap_or_default();
    select(metrics, earlier, name).map(move |(labels, value)| (first(labels), value as u64))
}
