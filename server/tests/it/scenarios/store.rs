//! A minimal v2 client over plain HTTP, as an application would write it.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use serde::Deserialize;

use crate::support::client::Client;

// etcd's v2 error codes.
pub(super) const KEY_NOT_FOUND: u64 = 100;
pub(super) const COMPARE_FAILED: u64 = 101;
pub(super) const KEY_EXISTS: u64 = 105;

/// Sends each request to the next address, on a new connection.
#[derive(Clone, Debug)]
pub(super) struct Store {
    addresses: Arc<[SocketAddr]>,
    next: Arc<AtomicUsize>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Reply {
    pub(super) action: String,
    pub(super) node: Node,
    pub(super) prev_node: Option<Node>,
    /// The store's index at the time of the response.
    #[serde(skip)]
    pub(super) index: u64,
}

#[derive(Debug, Default, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(super) struct Node {
    pub(super) key: String,
    pub(super) value: String,
    pub(super) nodes: Vec<Self>,
    pub(super) modified_index: u64,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Refusal {
    pub(super) error_code: u64,
    pub(super) message: String,
    pub(super) cause: String,
}

impl Store {
    pub(super) fn new(addresses: Vec<SocketAddr>) -> Self {
        Self {
            addresses: addresses.into(),
            next: Arc::default(),
        }
    }

    pub(super) async fn try_request(
        &self,
        method: &str,
        key: &str,
        form: &str,
    ) -> Result<Reply, Refusal> {
        let next = self.next.fetch_add(1, Ordering::Relaxed);
        let address = self.addresses[next % self.addresses.len()];
        let mut client = Client::connect(address).await;
        let response = client.ask(method, &format!("/v2/keys{key}"), form).await;
        if response.status >= 300 {
            return Err(serde_json::from_str(&response.body).expect("an error"));
        }
        let mut reply: Reply = serde_json::from_str(&response.body).expect("a reply");
        reply.index = response.index();
        Ok(reply)
    }

    pub(super) async fn get(&self, key: &str) -> Reply {
        self.try_request("GET", key, "")
            .await
            .expect("the key exists")
    }

    pub(super) async fn put(&self, key: &str, form: &str) -> Reply {
        self.try_request("PUT", key, form).await.expect("it is set")
    }

    pub(super) async fn post(&self, directory: &str, form: &str) -> Reply {
        let posted = self.try_request("POST", directory, form).await;
        posted.expect("a key in order")
    }

    pub(super) async fn delete(&self, key: &str) -> Reply {
        let deleted = self.try_request("DELETE", key, "").await;
        deleted.expect("it was there")
    }

    /// The first event at or below `key` after `index`. Waits if there is none yet.
    pub(super) async fn next_event_after(&self, index: u64, key: &str) -> Reply {
        let next = index + 1;
        let target = format!("{key}?wait=true&recursive=true&waitIndex={next}");
        self.get(&target).await
    }

    pub(super) async fn next_event_of(&self, node: &Node) -> Reply {
        self.next_event_after(node.modified_index, &node.key).await
    }
}

/// A local copy of a directory, read once and then updated by watching.
#[derive(Debug)]
pub(super) struct DirectoryCache {
    store: Store,
    directory: &'static str,
    index: u64,
    /// The values, by the last component of their keys.
    pub(super) values: BTreeMap<String, String>,
}

impl DirectoryCache {
    pub(super) async fn read(store: &Store, directory: &'static str) -> Self {
        let listed = store.get(directory).await;
        let nodes = listed.node.nodes.into_iter();
        Self {
            store: store.clone(),
            directory,
            index: listed.index,
            values: nodes.map(|node| (name(&node.key), node.value)).collect(),
        }
    }

    /// Waits for the next change, and returns its action and the key's name.
    pub(super) async fn next_change(&mut self) -> (String, String) {
        let event = self
            .store
            .next_event_after(self.index, self.directory)
            .await;
        self.index = event.node.modified_index;
        let name = name(&event.node.key);
        if matches!(&*event.action, "delete" | "expire" | "compareAndDelete") {
            self.values.remove(&name);
        } else {
            self.values.insert(name.clone(), event.node.value);
        }
        (event.action, name)
    }

    pub(super) async fn expect_change(&mut self, action: &str, name: &str) {
        assert_eq!(self.next_change().await, (action.into(), name.into()));
    }
}

pub(super) fn name(key: &str) -> String {
    let (_, name) = key.rsplit_once('/').expect("keys begin with /");
    name.to_owned()
}
