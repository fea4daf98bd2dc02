//! Parses a YAML or TOML configuration file into one tree, as leniently as etcd reads YAML.

use std::fmt;

use serde::de::{self, DeserializeSeed, MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer};
use serde_norway::Value;

/// The size limit for a file.
pub(super) const BYTES_MAX: u64 = 256 << 10;

/// The most `[` and `{` in YAML. The parser's time grows with the square of their nesting, which is
/// known only after parsing, since they may be quoted.
const BRACKETS_MAX: usize = 256;

/// The most keys and values in YAML, with its aliases expanded.
const VALUES_MAX: usize = 4096;

type Entries = Vec<(String, Node)>;

/// A value in the file. Unlike [`Value`], a mapping may repeat a key.
#[derive(Debug, PartialEq, Deserialize)]
#[serde(untagged)]
pub(super) enum Node {
    List(Vec<Self>),
    Mapping(#[serde(deserialize_with = "entries")] Entries),
    Scalar(Value),
}

impl Node {
    pub(super) fn text(&self) -> Option<String> {
        match self {
            Self::Scalar(Value::Null) => Some(String::new()),
            Self::Scalar(Value::Bool(value)) => Some(value.to_string()),
            Self::Scalar(Value::Number(value)) => Some(value.to_string()),
            // A block scalar ends in a line feed.
            Self::Scalar(Value::String(value)) => Some(value.trim_end_matches('\n').to_owned()),
            Self::Scalar(Value::Sequence(_) | Value::Mapping(_) | Value::Tagged(_)) => None,
            Self::Mapping(entries) => entries.is_empty().then(String::new),
            Self::List(items) => {
                let items: Option<Vec<_>> = items.iter().map(Self::text).collect();
                items.map(|items| items.join(","))
            }
        }
    }

    /// The entries of a mapping, with YAML's `<<` merges resolved. An empty value has none.
    pub(super) fn entries(&self) -> Option<Vec<(&str, &Self)>> {
        let Self::Mapping(entries) = self else {
            return self.text()?.is_empty().then(Vec::new);
        };
        let entries = entries.iter().map(|(key, value)| (key.as_str(), value));
        let (merges, mut own): (Vec<_>, Vec<_>) = entries.partition(|&(key, _)| key == "<<");
        for (_, merged) in merges {
            let sources = match merged {
                Self::List(sources) => sources.as_slice(),
                Self::Mapping(_) | Self::Scalar(_) => std::slice::from_ref(merged),
            };
            for source in sources {
                let mut inherited = source.entries()?;
                inherited.retain(|(key, _)| own.iter().all(|(known, _)| known != key));
                own.extend(inherited);
            }
        }
        Some(own)
    }
}

fn entries<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Entries, D::Error> {
    struct InOrder;

    impl<'de> Visitor<'de> for InOrder {
        type Value = Entries;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("a mapping")
        }

        fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Self::Value, A::Error> {
            std::iter::from_fn(|| map.next_entry().transpose()).collect()
        }
    }

    deserializer.deserialize_map(InOrder)
}

/// Parses YAML. Empty documents, such as a trailing `---` leaves, are skipped.
pub(super) fn parse_yaml(text: &str) -> Result<Node, String> {
    const EMPTY: Node = Node::Scalar(Value::Null);
    check_size(text)?;
    let mut found = None;
    for document in serde_norway::Deserializer::from_str(text) {
        let node = Node::deserialize(document).map_err(|error| error.to_string())?;
        if node == EMPTY {
            continue;
        }
        let earlier = found.replace(node);
        if earlier.is_some() {
            return Err(
                "settings follow a `---` line, where etcd would ignore them; remove that line or \
                 those settings"
                    .to_owned(),
            );
        }
    }
    Ok(found.unwrap_or(EMPTY))
}

/// Refuses YAML that would take long to parse, or much memory. `serde_norway` 0.9 limits how often
/// aliases are used, but not the size of what they repeat.
fn check_size(text: &str) -> Result<(), String> {
    if text.matches(['[', '{']).count() > BRACKETS_MAX {
        return Err(format!(
            "more than {BRACKETS_MAX} opening brackets; check that this is a configuration file"
        ));
    }
    let mut size = Size::default();
    let mut documents = serde_norway::Deserializer::from_str(text);
    let counted = documents.try_for_each(|document| (&mut size).deserialize(document));
    counted.map_err(|error| error.to_string())
}

/// Counts the values of a document without keeping them, and fails at the limits.
#[derive(Default)]
struct Size {
    values: usize,
    bytes: u64,
}

impl<'de> DeserializeSeed<'de> for &mut Size {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<(), D::Error> {
        self.values += 1;
        deserializer.deserialize_any(&mut *self)?;
        if self.values > VALUES_MAX || self.bytes > BYTES_MAX {
            return Err(de::Error::custom(format_args!(
                "more than {VALUES_MAX} values or {BYTES_MAX} bytes with aliases expanded; check \
                 that this is a configuration file"
            )));
        }
        Ok(())
    }
}

/// Implements methods of [`Visitor`] for scalars whose size is fixed.
macro_rules! accept {
    ($($method:ident($($value:ty)?)),*) => {
        $(fn $method<E>(self $(, _: $value)?) -> Result<(), E> {
            Ok(())
        })*
    };
}

impl<'de> Visitor<'de> for &mut Size {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a value without a tag")
    }

    accept! { visit_none(), visit_unit(), visit_bool(bool) }
    accept! { visit_i64(i64), visit_u64(u64), visit_f64(f64) }

    fn visit_str<E>(self, text: &str) -> Result<(), E> {
        self.bytes += text.len() as u64;
        Ok(())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<(), A::Error> {
        while list.next_element_seed(&mut *self)?.is_some() {}
        Ok(())
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<(), A::Error> {
        while map.next_key_seed(&mut *self)?.is_some() {
            map.next_value_seed(&mut *self)?;
        }
        Ok(())
    }
}

pub(super) fn parse_toml(text: &str) -> Result<Node, String> {
    toml::from_str(text).map_err(|error| {
        let before = error.span().and_then(|span| text.get(..span.start));
        let line = before.unwrap_or_default().matches('\n').count() + 1;
        format!("line {line}: {}", error.message())
    })
}

/// A likely cause of a syntax error that is hard to see in an editor, to append to the error.
pub(super) fn hint(text: &str) -> Option<String> {
    text.lines().zip(1_usize..).find_map(|(line, number)| {
        let cause = if line.starts_with("```") {
            "is a Markdown fence; remove it"
        } else if line.contains('\u{a0}') {
            "has a non-breaking space; use a plain one"
        } else if line.starts_with('\t') {
            "is indented with a tab; use spaces"
        } else {
            return None;
        };
        Some(format!(" (line {number} {cause})"))
    })
}
