//! Tracks the members' client URLs, and which cluster each one serves. URLs are either configured
//! by the user, or learned from the member lists.

use std::collections::{BTreeMap, BTreeSet};

use crate::archive::Error;
use crate::archive::protocol::Probe;

const LEARNED_MAX: usize = 64;

#[derive(Debug, Default)]
pub(super) struct Endpoints {
    /// The URLs from `--endpoints`. Only they count toward a majority. Otherwise an unrelated
    /// cluster could gain one through the URLs in its own member list.
    configured: BTreeSet<String>,
    /// The configured and the learned URLs. The one that served last comes first.
    urls: Vec<String>,
    probes: BTreeMap<String, Result<Probe, Error>>,
}

impl Endpoints {
    pub(super) fn new(configured: &[String]) -> Self {
        let mut seen = BTreeSet::new();
        let urls = configured.iter().filter(|&url| seen.insert(url.clone()));
        Self {
            urls: urls.cloned().collect(),
            configured: seen,
            probes: BTreeMap::new(),
        }
    }

    pub(super) fn all(&self) -> Vec<String> {
        self.urls.clone()
    }

    pub(super) fn record(&mut self, probes: Vec<(String, Result<Probe, Error>)>) {
        self.probes = probes.into_iter().collect();
    }

    pub(super) fn has_probed(&self) -> bool {
        !self.probes.is_empty()
    }

    fn cluster_of(&self, url: &str) -> Option<u64> {
        Some(self.probes.get(url)?.as_ref().ok()?.cluster_id)
    }

    fn votes(&self) -> impl Iterator<Item = u64> {
        self.configured
            .iter()
            .filter_map(|url| self.cluster_of(url))
    }

    pub(super) fn majority(&self) -> Option<u64> {
        let count = |id| self.votes().filter(|&vote| vote == id).count();
        self.votes()
            .find(|&id| count(id) > self.configured.len() / 2)
    }

    /// The cluster to start with if none has a majority. `archived` holds the IDs of the clusters
    /// that the backup already has. The result must respond, and be the only one in `archived` or,
    /// if that is empty, the only one that responds.
    pub(super) fn only_candidate(&self, archived: &BTreeSet<u64>) -> Option<u64> {
        let served: BTreeSet<u64> = self.votes().collect();
        let known = if archived.is_empty() {
            &served
        } else {
            archived
        };
        let only = known.first().filter(|_| known.len() == 1);
        only.copied().filter(|id| served.contains(id))
    }

    /// Replaces the learned URLs with those that the members of `cluster_id` list, if any responds.
    pub(super) fn learn(&mut self, cluster_id: u64) {
        let probes = self.probes.values().flatten();
        let mut own = probes.filter(|it| it.cluster_id == cluster_id).peekable();
        if own.peek().is_none() {
            return;
        }
        let listed: BTreeSet<_> = own.flat_map(|it| &it.client_urls).collect();
        let listed: Vec<_> = listed.into_iter().take(LEARNED_MAX).collect();
        let is_current = |url: &String| self.configured.contains(url) || listed.contains(&url);
        self.urls.retain(is_current);
        for url in listed {
            if !self.urls.contains(url) {
                self.urls.push(url.clone());
            }
        }
    }

    /// The URLs that may serve `cluster_id`, in the order in which to try them: those whose last
    /// probe failed come last.
    pub(super) fn candidates(&self, cluster_id: u64) -> Vec<String> {
        let mut urls = self.all();
        urls.retain(|url| self.cluster_of(url).is_none_or(|id| id == cluster_id));
        urls.sort_by_key(|url| self.cluster_of(url).is_none());
        urls
    }

    pub(super) fn members(&self, cluster_id: u64) -> Vec<String> {
        let mut urls = self.all();
        urls.retain(|url| self.cluster_of(url) == Some(cluster_id));
        urls
    }

    pub(super) fn has_unprobed(&self) -> bool {
        self.urls.iter().any(|url| !self.probes.contains_key(url))
    }

    pub(super) fn foreign(&self, cluster_id: u64) -> usize {
        self.votes().filter(|&vote| vote != cluster_id).count()
    }

    pub(super) fn prefer(&mut self, url: &str) {
        self.urls.sort_by_key(|other| other != url);
    }

    pub(super) fn demote(&mut self, url: &str) {
        self.urls.sort_by_key(|other| other == url);
    }

    pub(super) fn describe(&self) -> String {
        let results = self.configured.iter().filter_map(|url| {
            Some(match self.probes.get(url)? {
                Ok(probe) => format!("{url} serves cluster {:x}", probe.cluster_id),
                Err(error) => format!("{url}: {error}"),
            })
        });
        results.collect::<Vec<_>>().join("; ")
    }
}
