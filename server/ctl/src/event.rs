//! Responses of the keys API, and etcdctl's three ways to print them.

use std::ops::Not;

use serde::{Deserialize, Serialize};

use crate::options::Format;
use crate::output::{self, errln, outln, printable};

#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Event {
    pub(crate) action: String,
    pub(crate) node: Node,
    pub(crate) prev_node: Option<Node>,
    /// The store's index, from `X-Etcd-Index`.
    #[serde(skip)]
    pub(crate) index: u64,
    /// Whether the server has replaced bytes that are not UTF-8.
    #[serde(skip)]
    pub(crate) is_lossy: bool,
}

/// A key or directory. The field order is that of etcdctl's JSON.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Node {
    pub(crate) key: String,
    #[serde(skip_serializing_if = "Not::not")]
    pub(crate) dir: bool,
    pub(crate) value: String,
    pub(crate) nodes: Option<Vec<Self>>,
    pub(crate) created_index: u64,
    pub(crate) modified_index: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) expiration: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) ttl: Option<i64>,
}

impl Node {
    pub(crate) fn children(&self) -> &[Self] {
        self.nodes.as_deref().unwrap_or_default()
    }

    pub(crate) fn name(&self) -> &str {
        self.key.rsplit('/').next().unwrap_or_default()
    }
}

/// Whether a JSON document has the escape `\ufffd`. Servers write it for a byte that is not UTF-8,
/// and leave a real U+FFFD unescaped.
pub(crate) fn has_replaced_bytes(mut document: &[u8]) -> bool {
    while let Some(position) = memchr::memchr(b'\\', document) {
        if document[position..].starts_with(br"\ufffd") {
            return true;
        }
        document = document.get(position + 2..).unwrap_or_default();
    }
    false
}

impl Event {
    pub(crate) fn warn_if_lossy(&self) {
        if self.is_lossy {
            errln!(
                "Warning: {} has bytes that are not UTF-8, which the v2 API shows as U+FFFD; \
                 --api v3 reads them unchanged",
                printable(if self.node.key.is_empty() {
                    "/"
                } else {
                    &self.node.key
                })
            );
        }
    }

    pub(crate) fn print(&self, format: Format) {
        let node = &self.node;
        let is_delete = self.action == "delete";
        let print_previous = || {
            if let Some(previous) = &self.prev_node {
                outln!("PrevNode.Value: {}", previous.value);
            }
        };
        match format {
            Format::Simple if node.dir => {}
            Format::Simple if is_delete => print_previous(),
            Format::Simple => output::raw(format!("{}\n", node.value).as_bytes()),
            Format::Extended => {
                outln!("Key: {}", node.key);
                outln!("Created-Index: {}", node.created_index);
                outln!("Modified-Index: {}", node.modified_index);
                print_previous();
                outln!("TTL: {}", node.ttl.unwrap_or(0));
                outln!("Index: {}", self.index);
                if !is_delete {
                    outln!("\n{}", node.value);
                }
            }
            Format::Json => output::json(self),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_escape_counts_as_a_replacement() {
        assert!(has_replaced_bytes(br#""\\\ufffd""#));
        assert!(!has_replaced_bytes(br#""\\ufffd\"#));
        assert!(!has_replaced_bytes("\"\u{fffd}\"".as_bytes()));
    }
}
