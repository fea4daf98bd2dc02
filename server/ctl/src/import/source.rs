//! The running etcd that `import --from` reads through v2, and the flags for connecting to it.

use std::time::Duration;

use clap::Args;
use http::Method;
use quorate_backup::tree::{Entry, Tree};
use quorate_client::etcd_index;
use quorate_core::store::{Path, hidden};

use super::access::AccessCheck;
use super::plan::Clock;
use crate::client::{Client, Request};
use crate::error::{Error, Result};
use crate::follower::credentials::SourceCredentials;
use crate::options::Options;
use crate::policy::Policy;
use crate::v2::subtree::{self, parse_key};

#[derive(Args)]
#[command(next_help_heading = "With --from or --from-v3")]
#[group(conflicts_with_all = ["file", "from_data_dir"])]
// clap adds no flag to the group of a struct that flattens another.
#[group(args = ["follow", "hidden"])]
#[group(args = ["from_username", "from_ca_file", "from_cert_file", "from_key_file"])]
pub(super) struct SourceOptions {
    /// Keep copying changes until interrupted, then copy the rest and verify (v2 only)
    #[arg(long)]
    pub(super) follow: bool,
    /// Also copy this hidden path, which listings omit (repeatable, v2 only)
    #[arg(long, value_name = "PATH", value_parser = parse_key)]
    pub(super) hidden: Vec<Path>,
    #[command(flatten)]
    pub(super) credentials: SourceCredentials,
}

pub(super) struct Source {
    pub(super) client: Client,
    /// The paths that are listed and watched. No root's listing includes another root.
    pub(super) roots: Vec<Path>,
}

impl SourceOptions {
    pub(super) async fn connect(
        &self,
        urls: &str,
        prefix: Path,
        options: &Options,
    ) -> Result<Source> {
        let mut source = Source {
            client: Client::connect(&self.credentials.options(urls, options)).await?,
            roots: Vec::new(),
        };
        let mut paths = [vec![prefix], self.hidden.clone()].concat();
        paths.sort();
        // Skip a path that an earlier root covers: two watches must never report the same node.
        for path in paths {
            if !source.covers(&path) {
                source.roots.push(path);
            }
        }
        Ok(source)
    }
}

pub(super) fn is_visible(root: &Path, path: &Path) -> bool {
    path == root || path.below(root).is_some_and(|names| !hidden(names))
}

impl Source {
    pub(super) fn covers(&self, path: &Path) -> bool {
        self.roots.iter().any(|root| is_visible(root, path))
    }

    /// Fails if the source and the target are the same cluster. That happens when `--endpoints` is
    /// forgotten, because its default is also etcd's default address.
    pub(super) async fn ensure_distinct(&self, target: &Client) -> Result<()> {
        let id = async |client: &Client| -> Result<_> {
            let mut response = client.send(Request::get("/v2/members")).await?;
            Ok(response.headers.remove("x-etcd-cluster-id"))
        };
        let source = id(&self.client).await?;
        if source.is_some() && source == id(target).await? {
            return Err(Error::new("--from and --endpoints name the same cluster"));
        }
        Ok(())
    }

    /// `None` if the source restricts nothing. Call it once a listing has shown the roots readable.
    pub(super) async fn access_check(&self, target: &Client) -> Result<Option<AccessCheck>> {
        AccessCheck::new(Policy::read(&self.client, &self.roots).await?, target).await
    }

    pub(super) async fn index(&self) -> Result<u64> {
        let response = self
            .client
            .send(subtree::request(Method::HEAD, &self.roots[0]))
            .await?;
        Ok(etcd_index(&response.headers).unwrap_or(0))
    }

    /// Returns the roots' nodes, with expiry times on `clock`, and the index of each listing.
    pub(super) async fn read(&self, clock: Clock, grace: Duration) -> Result<(Tree, Vec<u64>)> {
        let (mut nodes, indexes) = subtree::list(&self.client, &self.roots).await?;
        for root in &self.roots {
            if !nodes.contains_key(root) {
                continue;
            }
            // The listings are from different moments, so another one may show a key where this
            // root needs a parent directory. The root's nodes are then dropped.
            let has_parents = self.add_parents(&mut nodes, root);
            if !has_parents {
                nodes.retain(|path, _| !subtree::contains(root, path));
            }
        }
        clock.rebase(nodes.values_mut(), grace);
        Ok((nodes, indexes))
    }

    /// Adds the missing parents of `path`. Returns false instead if one of them is a key.
    pub(super) fn add_parents(&self, nodes: &mut Tree, path: &Path) -> bool {
        if path
            .ancestors()
            .any(|parent| nodes.get(&parent).is_some_and(|it| it.value.is_some()))
        {
            return false;
        }
        for parent in path
            .ancestors()
            .filter(|parent| !parent.is_root() && self.covers(parent))
        {
            nodes.entry(parent).or_insert(Entry {
                value: None,
                ttl: None,
            });
        }
        true
    }
}
