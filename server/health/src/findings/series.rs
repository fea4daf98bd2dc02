//! Reads series from the text of `/metrics`.

use std::collections::HashMap;
use std::fmt;
use std::ops::Range;

use memchr::{memchr_iter, memchr2};

/// The text of `/metrics`, indexed for the many checks that each read a few of its lines.
#[derive(Debug, Default)]
pub struct MetricsText {
    text: String,
    /// By name, the part of the text from its first sample to its last.
    spans: HashMap<String, Range<usize>>,
}

impl From<String> for MetricsText {
    fn from(text: String) -> Self {
        let (mut spans, mut start) = (HashMap::<String, Range<usize>>::new(), 0);
        for end in memchr_iter(b'\n', text.as_bytes()).chain([text.len()]) {
            let line = &text[start..end];
            if !line.starts_with('#')
                && let Some(length) = memchr2(b'{', b' ', line.as_bytes())
            {
                match spans.get_mut(&line[..length]) {
                    Some(span) => span.end = end,
                    None => drop(spans.insert(line[..length].to_owned(), start..end)),
                }
            }
            start = end + 1;
        }
        Self { text, spans }
    }
}

impl MetricsText {
    /// The lines that hold all samples of a metric, and few others.
    #[must_use]
    pub fn lines_of(&self, name: &str) -> &str {
        self.spans.get(name).map_or("", |it| &self.text[it.clone()])
    }

    /// See [`samples`].
    pub(super) fn samples<'a>(&'a self, name: &'a str) -> impl Iterator<Item = (&'a str, u64)> {
        samples(self.lines_of(name), name)
    }

    /// See [`select`].
    pub(super) fn select<'a>(
        &'a self,
        earlier: &'a str,
        selector: Selector,
    ) -> impl Iterator<Item = (&'a str, f64)> {
        select(self.lines_of(selector.name), earlier, selector)
    }
}

/// The series of one metric whose labels satisfy all matchers. It displays as PromQL.
#[derive(Clone, Copy)]
pub(super) struct Selector {
    pub(super) name: &'static str,
    matchers: &'static [Matcher],
}

pub(super) struct Matcher {
    label: &'static str,
    /// A value that ends in `.*` is a prefix.
    values: &'static [&'static str],
    is_negated: bool,
}

pub(super) const fn all(name: &'static str) -> Selector {
    only(name, &[])
}

pub(super) const fn only(name: &'static str, matchers: &'static [Matcher]) -> Selector {
    Selector { name, matchers }
}

pub(super) const fn one_of(label: &'static str, values: &'static [&'static str]) -> Matcher {
    Matcher {
        label,
        values,
        is_negated: false,
    }
}

pub(super) const fn none_of(label: &'static str, values: &'static [&'static str]) -> Matcher {
    Matcher {
        label,
        values,
        is_negated: true,
    }
}

impl Matcher {
    pub(super) fn matches(&self, labels: &str) -> bool {
        let value = label(labels, self.label);
        let is_found = self.values.iter().any(|it| match it.strip_suffix(".*") {
            Some(prefix) => value.starts_with(prefix),
            None => value == *it,
        });
        is_found != self.is_negated
    }
}

impl fmt::Display for Selector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let matchers = self.matchers.iter().map(|it| {
            let operator = if it.is_negated { "!~" } else { "=~" };
            format!("{}{operator}\"{}\"", it.label, it.values.join("|"))
        });
        match self.matchers {
            [] => f.write_str(self.name),
            _ => write!(
                f,
                "{}{{{}}}",
                self.name,
                Vec::from_iter(matchers).join(", ")
            ),
        }
    }
}

/// The labels and the value of each selected series that is not zero, as most are. If it is in
/// `earlier` too, its value there is subtracted.
pub(super) fn select<'a>(
    metrics: &'a str,
    earlier: &'a str,
    selector: Selector,
) -> impl Iterator<Item = (&'a str, f64)> {
    let lines = metrics.lines().filter(|it| !it.ends_with(" 0"));
    named(lines, earlier, selector.name)
        .filter(move |(labels, _)| selector.matchers.iter().all(|it| it.matches(labels)))
}

fn named<'a>(
    lines: impl Iterator<Item = &'a str>,
    earlier: &'a str,
    name: &'a str,
) -> impl Iterator<Item = (&'a str, f64)> {
    let earlier = Vec::from_iter(earlier.lines().filter(|it| it.starts_with(name)));
    lines.filter_map(move |line| {
        let rest = line
            .strip_prefix(name)
            .filter(|it| it.starts_with(['{', ' ']))?;
        let (labels, value) = rest.rsplit_once(' ')?;
        let series = line.strip_suffix(value)?;
        let before = (earlier.iter()).find_map(|it| it.strip_prefix(series)?.parse::<f64>().ok());
        Some((labels, value.parse::<f64>().ok()? - before.unwrap_or(0.0)))
    })
}

/// The value of a label, which is empty if the series lacks it.
#[must_use]
pub fn label<'a>(labels: &'a str, name: &str) -> &'a str {
    let mut pairs = labels.trim_matches(['{', '}']).split("\",");
    let value = pairs.find_map(|it| it.strip_prefix(name)?.strip_prefix("=\""));
    value.unwrap_or_default().trim_end_matches('"')
}

/// The samples of a metric of integers, each with the value of its first label.
pub fn samples<'a>(metrics: &'a str, name: &'a str) -> impl Iterator<Item = (&'a str, u64)> {
    increases(metrics, "", name)
}

/// The samples of a metric of integers, each with all its labels.
#[expect(clippy::cast_possible_truncation, reason = "the values are integers")]
pub fn series<'a>(metrics: &'a str, name: &'a str) -> impl Iterator<Item = (&'a str, u64)> {
    named(metrics.lines(), "", name).map(|(labels, value)| (labels, value as u64))
}

/// Like [`samples`], less their values in `earlier`.
#[expect(clippy::cast_possible_truncation, reason = "the values are integers")]
pub(super) fn increases<'a>(
    metrics: &'a str,
    earlier: &'a str,
    name: &'a str,
) -> impl Iterator<Item = (&'a str, u64)> {
    let first = |labels: &'a str| labels.split('"').nth(1).unwrap_or_default();
    named(metrics.lines(), earlier, name).map(move |(labels, value)| (first(labels), value as u64))
}
