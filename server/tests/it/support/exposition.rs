//! Reads metrics, with a parser for Prometheus text format 0.0.4 that is stricter than Prometheus.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use crate::support::client::Client;

/// The integer value of a server's series, including its exact labels.
pub(crate) async fn metric(address: SocketAddr, series: &str) -> u64 {
    let mut client = Client::connect(address).await;
    let metrics = client.get("/metrics").await;
    metrics.metric(series).expect(series).parse().expect(series)
}

/// The output of `/metrics`, by metric family.
#[derive(Debug, Default)]
pub(crate) struct Exposition(BTreeMap<String, Family>);

#[derive(Debug)]
struct Family {
    kind: String,
    samples: Vec<Sample>,
}

#[derive(Clone, Debug)]
struct Sample {
    name: String,
    labels: BTreeMap<String, String>,
    value: f64,
}

impl Exposition {
    /// # Panics
    ///
    /// If a line is malformed. The message includes the line.
    pub(crate) fn parse(text: &str) -> Self {
        assert!(text.ends_with('\n'), "the text ends with a newline");
        let mut all = Self::default();
        let mut help_name = None;
        let mut family_name = String::new();
        let mut seen = BTreeSet::new();
        for line in text.lines() {
            if let Some(rest) = line.strip_prefix("# HELP ") {
                let (name, help) = rest.split_once(' ').expect(line);
                assert!(!help.is_empty(), "{line}");
                help_name = Some(name);
            } else if let Some(rest) = line.strip_prefix("# TYPE ") {
                let (name, kind) = rest.split_once(' ').expect(line);
                assert_eq!(help_name.take(), Some(name), "{line}");
                assert!(["counter", "gauge", "histogram"].contains(&kind), "{line}");
                let family = Family {
                    kind: kind.to_owned(),
                    samples: Vec::new(),
                };
                name.clone_into(&mut family_name);
                assert!(
                    all.0.insert(family_name.clone(), family).is_none(),
                    "{line}"
                );
            } else {
                let sample = Sample::parse(line);
                assert!(
                    seen.insert((sample.name.clone(), sample.labels.clone())),
                    "{line}"
                );
                let family = all.0.get_mut(&family_name).expect(line);
                assert!(family.accepts(&family_name, &sample), "{line}");
                family.samples.push(sample);
            }
        }
        for (name, family) in &all.0 {
            assert!(
                !family.samples.is_empty(),
                "{name} is described, and has no sample"
            );
            family.check_buckets(name);
        }
        all
    }

    pub(crate) fn kind(&self, name: &str) -> Option<&str> {
        self.0.get(name).map(|family| family.kind.as_str())
    }

    /// The values of the samples called `name` that have at least these labels.
    pub(crate) fn values(&self, name: &str, labels: &[(&str, &str)]) -> Vec<f64> {
        let has = |sample: &&Sample| {
            let mut labels = labels.iter();
            labels.all(|&(name, value)| sample.labels.get(name).is_some_and(|v| v == value))
        };
        let samples = self.samples(name).filter(has);
        samples.map(|sample| sample.value).collect()
    }

    /// Asserts that the name and labels of each line select one sample, with the line's value.
    #[track_caller]
    pub(crate) fn assert_samples(&self, lines: &[&str]) {
        for line in lines {
            let sample = Sample::parse(line);
            let labels = Vec::from_iter(sample.labels.iter().map(|(k, v)| (&**k, &**v)));
            assert_eq!(self.values(&sample.name, &labels), [sample.value], "{line}");
        }
    }

    /// The label names of the samples called `name`, or `None` if there is no such sample.
    pub(crate) fn labels(&self, name: &str) -> Option<BTreeSet<&str>> {
        let mut samples = self.samples(name).peekable();
        samples.peek()?;
        let labels = samples.flat_map(|sample| sample.labels.keys());
        Some(labels.map(String::as_str).collect())
    }

    fn samples(&self, name: &str) -> impl Iterator<Item = &Sample> {
        let samples = self.0.values().flat_map(|family| &family.samples);
        samples.filter(move |sample| sample.name == name)
    }
}

impl Family {
    fn accepts(&self, name: &str, sample: &Sample) -> bool {
        let suffix = sample.name.strip_prefix(name);
        match self.kind.as_str() {
            "histogram" => matches!(suffix, Some("_bucket" | "_sum" | "_count")),
            "counter" => suffix == Some("") && sample.value >= 0.0,
            _ => suffix == Some(""),
        }
    }

    fn check_buckets(&self, name: &str) {
        let mut series = BTreeMap::<_, Vec<(f64, f64)>>::new();
        for sample in &self.samples {
            let mut labels = sample.labels.clone();
            if let Some(end) = labels.remove("le") {
                let end = end.parse().expect("a number");
                series.entry(labels).or_default().push((end, sample.value));
            }
        }
        assert_eq!(series.is_empty(), self.kind != "histogram", "{name}");
        for (labels, buckets) in series {
            let is_cumulative = buckets.is_sorted_by(|a, b| a.0 < b.0 && a.1 <= b.1);
            assert!(is_cumulative, "{name} {labels:?}: {buckets:?}");
            let count = format!("{name}_count");
            let mut samples = self.samples.iter();
            let count = samples.find(|sample| sample.name == count && sample.labels == labels);
            let count = count.map(|sample| (f64::INFINITY, sample.value));
            assert_eq!(buckets.last().copied(), count, "{name} {labels:?}");
        }
    }
}

impl Sample {
    fn parse(line: &str) -> Self {
        let (series, value) = line.rsplit_once(' ').expect(line);
        let (name, mut rest) = match series.split_once('{') {
            Some((name, rest)) => (name, rest.strip_suffix('}').expect(line)),
            None => (series, ""),
        };
        assert!(is_name(name), "{line}");
        let mut labels = BTreeMap::new();
        while !rest.is_empty() {
            let (name, after) = rest.split_once("=\"").expect(line);
            assert!(is_name(name) && !name.contains(':'), "{line}");
            let (value, after) = quoted(after).expect(line);
            assert!(labels.insert(name.to_owned(), value).is_none(), "{line}");
            rest = match after.strip_prefix(',') {
                Some(next) => next,
                None if after.is_empty() => after,
                None => panic!("{line}"),
            };
        }
        Self {
            name: name.to_owned(),
            labels,
            value: value.parse().expect(line),
        }
    }
}

fn is_name(text: &str) -> bool {
    let is_part = |c: char| c.is_ascii_alphanumeric() || matches!(c, '_' | ':');
    text.chars().all(is_part) && text.starts_with(|c: char| !c.is_ascii_digit())
}

/// Unescapes a label value up to its closing quote, and returns it with the remaining text.
fn quoted(text: &str) -> Option<(String, &str)> {
    let mut value = String::new();
    let mut characters = text.char_indices();
    while let Some((at, character)) = characters.next() {
        match character {
            '"' => return Some((value, &text[at + 1..])),
            '\\' => value.push(match characters.next()?.1 {
                'n' => '\n',
                same @ ('\\' | '"') => same,
                _ => return None,
            }),
            other => value.push(other),
        }
    }
    None
}
