//! The v2 queue: in-order keys with TTLs in one directory.

use std::time::Duration;

use http::Method;
use tokio::time::sleep;

use super::contender::{Contender, Position, RETRY_PAUSE, retry_transient};
use crate::client::{Client, Request};
use crate::error::{KEY_NOT_FOUND, Result};
use crate::event::Node;
use crate::v2::watcher::Watcher;

const IN_ORDER_DIGITS: usize = 20;

pub(crate) struct Queue {
    client: Client,
    pub(super) directory: String,
}

impl Queue {
    pub(crate) const fn new(client: Client, directory: String) -> Self {
        Self { client, directory }
    }

    pub(super) async fn join(&self, value: &[u8], ttl: Duration) -> Result<Contender> {
        let request = Request::key(Method::POST, &self.directory)
            .query("ttl", ttl.as_secs())
            .form("value", value);
        Ok(to_contender(self.client.keys(request).await?.node))
    }

    /// The contenders, oldest first, and the index at which they were read. Waits out outages.
    async fn contenders(&self) -> Result<(Vec<Contender>, u64)> {
        let listing = match retry_transient(async || self.client.keys(self.listing()).await).await {
            Err(error) if error.code() == Some(KEY_NOT_FOUND) => {
                return Ok((Vec::new(), error.index()));
            }
            listing => listing?,
        };
        let mut nodes = listing.node.nodes.unwrap_or_default();
        nodes.retain(|node| {
            node.name().len() == IN_ORDER_DIGITS && node.name().parse::<u64>().is_ok()
        });
        nodes.sort_by(|a, b| a.key.cmp(&b.key));
        Ok((nodes.into_iter().map(to_contender).collect(), listing.index))
    }

    pub(super) async fn position(&self, own: &Contender) -> Result<Position> {
        let (contenders, index) = self.contenders().await?;
        let mut keys = contenders.iter().map(|contender| &contender.key);
        Ok(Position {
            is_queued: keys.clone().any(|key| *key == own.key),
            ahead: keys.rfind(|key| **key < own.key).cloned(),
            index,
        })
    }

    pub(super) async fn changed(&self, key: &str, index: u64) {
        let mut watcher = Watcher::new(&self.client, key, true, Some(index.saturating_add(1)));
        if watcher.next().await.is_err() {
            sleep(RETRY_PAUSE).await;
        }
    }

    pub(super) async fn renew(&self, contender: &Contender, ttl: Duration) -> Result<bool> {
        let request = request(Method::PUT, contender)
            .query("refresh", true)
            .query("prevExist", true)
            .query("ttl", ttl.as_secs());
        self.send_if_present(request).await
    }

    pub(super) async fn leave(&self, contender: &Contender, limit: Duration) -> Result<()> {
        let request = request(Method::DELETE, contender).timeout(limit);
        self.send_if_present(request).await.map(drop)
    }

    pub(super) async fn observe(&self, announce: impl Fn(&Contender)) -> Result<()> {
        let mut announced = None;
        loop {
            let (contenders, index) = self.contenders().await?;
            if let Some(leader) = contenders.first()
                && announced != Some(leader.token)
            {
                announced = Some(leader.token);
                announce(leader);
            }
            self.changed(&self.directory, index).await;
        }
    }

    fn listing(&self) -> Request {
        Request::key(Method::GET, &self.directory).query("quorum", true)
    }

    /// Returns whether the key existed.
    async fn send_if_present(&self, request: Request) -> Result<bool> {
        match self.client.keys(request).await {
            Err(error) if error.code() == Some(KEY_NOT_FOUND) => Ok(false),
            result => result.map(|_| true),
        }
    }
}

fn request(method: Method, contender: &Contender) -> Request {
    Request::key(method, &String::from_utf8_lossy(&contender.key))
}

fn to_contender(node: Node) -> Contender {
    Contender {
        key: node.key.into(),
        value: node.value.into(),
        token: node.created_index,
        lease: 0,
    }
}
