//! Returns the restored keys to v2 in a cluster that uses only that API.
//!
//! An undo writes through v3, and each key records which API wrote it last. `auth enable` would
//! conclude that v3 clients exist, and refuse v2's guests to protect their keys. A v2 refresh
//! corrects that record without notifying v2 watchers.

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use http::{Method, StatusCode};
use serde_json::Value;

use super::kubernetes::is_object;
use super::plan::{Expiry, State, Step};
use super::write::requests_max;
use crate::client::Client;
use crate::error::Result;
use crate::event::Event;
use crate::options::Options;
use crate::request::{Request, clean_path};

/// The puts of an undo that are to count as v2's.
pub(super) struct V2Keys<'a> {
    client: Client,
    puts: Vec<(&'a str, &'a State)>,
    requests_max: usize,
}

impl<'a> V2Keys<'a> {
    /// Call this before the writes. `None` if v3 clients may have written any key.
    pub(super) async fn find(options: &Options, writes: &[&'a Step]) -> Option<Self> {
        let targets = writes
            .iter()
            .filter_map(|it| Some((&it.key, it.difference.target.as_ref()?)));
        let puts = targets.map(|(key, target)| {
            let path = str::from_utf8(key)
                .ok()
                .filter(|&it| clean_path(it) == it)?;
            // The mistake may have deleted every key of a v3 client, such as Kubernetes.
            let is_like_v3 = matches!(target.expiry, Expiry::Lease(_))
                || str::from_utf8(&target.value).is_err()
                || is_object(path.as_bytes(), &target.value);
            (!is_like_v3).then_some((path, target))
        });
        let puts = puts
            .collect::<Option<Vec<_>>>()
            .filter(|it| !it.is_empty())?;
        let client = Client::new(options).await.ok()?;
        // etcd, an earlier release and a user without the root role get an error.
        let response = client.send(Request::get("/admin/apis")).await.ok()?;
        (response.json::<Value>().ok()?["onlyV2"] == true).then_some(Self {
            client,
            puts,
            requests_max: requests_max(writes.iter().copied()),
        })
    }

    pub(super) async fn refresh(&self) -> Result<()> {
        let refreshes =
            stream::iter(&self.puts).map(|(path, target)| self.refresh_key(path, target));
        refreshes.buffered(self.requests_max).try_collect().await
    }

    /// Does nothing if another client has changed the key.
    async fn refresh_key(&self, path: &str, target: &State) -> Result<()> {
        let read = Request::key(Method::GET, path).query("quorum", true);
        let response = self.client.send(read).await?;
        if response.status != StatusCode::OK {
            return Ok(());
        }
        let node = response.json::<Event>()?.node;
        let has_ttl = target.expiry != Expiry::Never;
        if target.value != node.value || node.ttl.is_some() != has_ttl {
            return Ok(());
        }
        let ttl = node
            .ttl
            .map_or_else(|| "none".to_owned(), |it| it.to_string());
        let refresh = Request::key(Method::PUT, path).query("prevIndex", node.modified_index);
        let refresh = refresh.query("refresh", true).query("ttl", ttl);
        self.client.send(refresh).await.map(drop)
    }
}
