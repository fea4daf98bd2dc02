//! Marks restored keys as written by v2 again, if that API had written them all.
//!
//! An undo writes through v3, and each key records which API wrote it last. The record decides
//! whether a v3 put below a key needs permission for that key, and what an etcd snapshot reports as
//! lost. A v2 refresh corrects it without notifying v2 watchers. The keys stay v3's unless the
//! backup or the history records that v2 wrote every restored value.

use std::collections::BTreeSet;

use http::{Method, StatusCode};

use super::pipeline;
use super::plan::{Edit, Expiry, Origin, State};
use super::write::requests_max;
use crate::client::Client;
use crate::error::{Error, Result};
use crate::event::Event;
use crate::history::filter::KeyFilter;
use crate::history::pages::{Next, Pages};
use crate::options::Options;
use crate::request::{Request, clean_path};

pub(super) struct V2Keys<'a> {
    client: Client,
    puts: Vec<(&'a str, &'a State)>,
    requests_max: usize,
}

impl<'a> V2Keys<'a> {
    /// `None` if v3 wrote one of the values. Fails if that is unknown. Call this before the writes,
    /// which may displace the oldest history.
    pub(super) async fn find(
        options: &Options,
        keys: &KeyFilter,
        writes: &[&'a Edit],
    ) -> Result<Option<Self>> {
        // The revision and key of each value whose API must be looked up in the history.
        let (mut puts, mut unconfirmed) = (Vec::new(), BTreeSet::new());
        for edit in writes {
            let Some(target) = &edit.difference.target else {
                continue;
            };
            let path = str::from_utf8(&edit.key).ok();
            let Some(path) = path.filter(|&it| clean_path(it) == it) else {
                return Ok(None);
            };
            match target.origin {
                Origin::V2 => {}
                Origin::V3 => return Ok(None),
                Origin::PutAt(revision) => {
                    unconfirmed.insert((revision, edit.key.clone()));
                }
            }
            puts.push((path, target));
        }
        if puts.is_empty() {
            return Ok(None);
        }
        let client = Client::new(options).await?;
        if let Some((first, last)) = unconfirmed.first().zip(unconfirmed.last()) {
            let mut pages = Pages::new(&client, keys.range(), Some(first.0));
            (pages.to, pages.has_values) = (last.0, false);
            loop {
                let changes = match pages.next().await? {
                    Next::Changes(changes) => changes,
                    Next::Gap(reason) => return Err(reason),
                    Next::End => break,
                };
                for change in changes {
                    let is_restored = unconfirmed.remove(&(change.revision, change.kv.key));
                    if is_restored && !change.by_v2 {
                        return Ok(None);
                    }
                }
            }
        }
        Ok(unconfirmed.is_empty().then(|| Self {
            client,
            puts,
            requests_max: requests_max(writes.iter().copied()),
        }))
    }

    pub(super) async fn refresh(&self) -> Result<()> {
        let refresh = |(path, target)| self.refresh_key(path, target);
        let (puts, in_flight) = (&self.puts, self.requests_max);
        pipeline::run(puts, in_flight, Error::is_transient, refresh, |_, ()| {}).await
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
