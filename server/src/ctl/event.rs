//! Responses of the keys API, and etcdctl's three ways to print them.

use std::ops::Not;

use serde::{Deserialize, Serialize};

use crate::options::Format;
use crate::output::{self, outln};

/// The result of a read or write, or a change seen by a watch.
#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Event {
    pub(crate) action: String,
    pub(crate) node: Node,
    pub(crate) prev_node: Option<Node>,
    /// The store's index, from `X-Etcd-Index`.
    #[serde(skip)]
    pub(crate) index: u64,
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

    /// The last component of the key.
    pub(crate) fn name(&self) -> &str {
        self.key.rsplit('/').next().unwrap_or_default()
    }
}

impl Event {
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
            Format::Simple => outln!("{}", node.value),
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
