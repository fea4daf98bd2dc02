//! The running cluster that an import writes to.

use std::time::Duration;

use http::Method;
use indicatif::ProgressBar;
use quorate_backup::tree::Tree;
use quorate_core::store::{Path, hidden};
use serde_json::json;
use tokio::task::JoinSet;

use super::plan::{Clock, Plan, ROUNDING, Write, is_same};
use crate::client::{Client, Request};
use crate::error::{Error, KEY_NOT_FOUND, Result};
use crate::output;
use crate::v2::subtree::{self, NOT_A_DIRECTORY};

const NOT_A_FILE: u64 = 102;

/// Concurrent writes share a disk sync.
const CONCURRENCY: usize = 64;

pub(super) struct Target {
    pub(super) client: Client,
    pub(super) clock: Clock,
    pub(super) roots: Vec<Path>,
}

impl Target {
    /// Returns the nodes, with at least the hidden ones that `wanted` has, and the index.
    pub(super) async fn read(&self, wanted: &Tree) -> Result<(Tree, u64)> {
        let (mut nodes, index) = match subtree::read_complete(&self.client, &self.roots).await? {
            Some(complete) => (complete.nodes, complete.index),
            None => {
                // A listing omits hidden nodes, so each hidden subtree needs one of its own.
                let paths = wanted.keys().filter(|path| hidden(path));
                let mut roots = self.roots.clone();
                roots.extend(
                    paths
                        .filter(|path| {
                            hidden(path.name())
                                || path.parent().is_none_or(|it| !wanted.contains_key(&it))
                        })
                        .cloned(),
                );
                let (nodes, indexes) = subtree::list(&self.client, &roots).await?;
                (nodes, indexes[0])
            }
        };
        self.clock.rebase(nodes.values_mut(), Duration::ZERO);
        Ok((nodes, index))
    }

    /// Whether the history has a change to any key. If the cluster does not tell, it may have.
    pub(super) async fn may_have_history(&self) -> Result<bool> {
        // In base64, the range of all keys.
        let request = Request::get("/admin/history")
            .query("key", "AA==")
            .query("range_end", "AA==")
            .query("values", false)
            .query("limit", 1);
        let page = self.client.send(request).await?.json::<serde_json::Value>();
        Ok(page.map_or(true, |page| {
            !page["events"][0].is_null() || !page["next"].is_null()
        }))
    }

    pub(super) async fn advance_index(&self, index: u64) -> Result<()> {
        let request = Request::new(Method::PUT, "/admin/index").json(&json!({ "index": index }));
        let response = self.client.send(request).await?.success();
        response.map(drop).map_err(|error| {
            Error::new(format!(
                "cannot raise the cluster's index to {index}: {error}. --keep-index skips this \
                 step, but new in-order keys may then sort before imported ones"
            ))
        })
    }

    pub(super) async fn apply(&self, plan: Plan) -> Result<()> {
        let deletes = plan
            .deletes
            .into_iter()
            .map(|path| (path, Write::Delete))
            .collect();
        let phases = [deletes, plan.puts, plan.directory_ttls];
        let progress = match phases.iter().map(Vec::len).sum::<usize>() {
            ..CONCURRENCY => ProgressBar::hidden(),
            total => output::count_progress("Writing", Some(total as u64)),
        };
        for phase in phases {
            let (mut waiting, mut running) = (phase.into_iter(), JoinSet::new());
            loop {
                for (path, write) in waiting.by_ref().take(CONCURRENCY - running.len()) {
                    running.spawn(send(self.client.clone(), path, write, self.clock.now()));
                }
                let Some(result) = running.join_next().await else {
                    break;
                };
                result.map_err(Error::new)??;
                progress.inc(1);
            }
        }
        Ok(())
    }

    pub(super) async fn verify(&self, wanted: &Tree) -> Result<()> {
        let (found, _) = self.read(wanted).await?;
        let due = self.clock.now() + 2 * ROUNDING;
        // A TTL starts when its write is applied, and stands still during an election. An expiry
        // can therefore be later than planned, but at most by the time that the import has run so
        // far. `due` is that time plus rounding, because the clock started with the import.
        let slack = due;
        let is_due = |path: &Path| {
            wanted
                .get(path)
                .and_then(|it| it.ttl)
                .is_some_and(|at| at <= due)
        };
        let differing = wanted
            .iter()
            .filter(|&(path, entry)| match found.get(path) {
                Some(found) => !is_same(found, entry, slack),
                None => !is_due(path) && !path.ancestors().any(|parent| is_due(&parent)),
            });
        let differing: Vec<Path> = differing.map(|(path, _)| path.clone()).collect();
        if differing.is_empty() {
            return Ok(());
        }
        Err(Error::new(format!(
            "verification failed: the cluster differs from the source at {}. Stop other writers, \
             then import again with --overwrite",
            name_some(&differing)
        )))
    }
}

/// Makes one write. `now` is the time on the import's clock, which turns an expiry time into a TTL.
async fn send(client: Client, path: Path, write: Write, now: u64) -> Result<()> {
    let put = |due: Option<u64>| {
        let request = subtree::request(Method::PUT, &path);
        match due {
            Some(due) => request.query("ttl", due.saturating_sub(now)),
            None => request,
        }
    };
    // A node may have expired since it was read, and a directory may exist as another's parent.
    let (request, harmless): (_, &[u64]) = match write {
        Write::Delete => {
            let request = subtree::request(Method::DELETE, &path).query("recursive", true);
            (request, &[KEY_NOT_FOUND, NOT_A_DIRECTORY])
        }
        Write::Key(value, due) => (put(due).form("value", &*value), &[]),
        Write::Directory => (put(None).query("dir", true), &[NOT_A_FILE]),
        Write::DirectoryTtl(due) => (
            put(due).query("dir", true).query("prevExist", true),
            &[KEY_NOT_FOUND],
        ),
    };
    match client.execute(request).await {
        Err(error) if !error.code().is_some_and(|code| harmless.contains(&code)) => {
            Err(Error::new(format!(
                "cannot write {path}: {error}. The import is incomplete; repeat it with --overwrite"
            )))
        }
        _ => Ok(()),
    }
}

pub(super) fn name_some(paths: &[Path]) -> String {
    let names: Vec<String> = paths.iter().take(5).map(Path::to_string).collect();
    match paths.len() - names.len() {
        0 => names.join(", "),
        more => format!("{} and {more} more", names.join(", ")),
    }
}
