//! Writes the primary's revisions to the copy, and checks that each gets its own number there.
//!
//! Transactions are sent in *waves*. Those that arrive out of order fail their comparisons, and go
//! into the next wave.

use std::collections::{BTreeSet, VecDeque};

use futures_util::future::join_all;
use prost::Message as _;
use quorate_client::v3::{CallError, ErrorKind};
use quorate_core::store::v3::KEY_BYTES_MAX;
use quorate_proto as pb;
use quorate_proto::request_op::Request;
use tokio::sync::watch;

use super::chain;
use super::fault::Fault;
use super::feed::Feed;
use super::large_revision;
use super::leases::LeaseCopy;
use super::revision::{Revision, Witness};
use super::source_watch::{SourceWatch, Update};
use crate::error::Error;
use crate::follower::cluster::Cluster;
use crate::follower::name_keys;
use crate::moving::plan::Side;

const WAVE_MAX: usize = 512;
const WAVE_BYTES: usize = 512 << 10;

pub(super) struct Replay<'a> {
    /// The side of the copy.
    side: Side,
    copy: &'a Cluster,
    feed: &'a Feed<'a>,
    /// The last revision that the copy is known to have.
    copied: &'a watch::Sender<i64>,
    /// The next revisions.
    pending: VecDeque<Revision>,
    witness: Witness,
    /// Grows while waves succeed, and shrinks to the part that did otherwise.
    wave_max: usize,
}

impl<'a> Replay<'a> {
    pub(super) fn new(
        side: Side,
        copy: &'a Cluster,
        feed: &'a Feed<'a>,
        copied: &'a watch::Sender<i64>,
    ) -> Self {
        Self {
            side,
            copy,
            feed,
            copied,
            pending: VecDeque::new(),
            witness: Witness::default(),
            wave_max: WAVE_MAX,
        }
    }

    /// Waits until there is something to replay. Cancel-safe.
    pub(super) async fn fill(&mut self) -> Result<(), Fault> {
        if self.pending.is_empty() {
            self.pending = self.feed.next().await?.into();
        }
        Ok(())
    }

    /// Accounts for the revisions that the copy has beyond the known one. They come from writes
    /// with an unknown outcome, or from another writer, which their events tell apart.
    pub(super) async fn reconcile(&mut self, primary: &Cluster) -> Result<(), Fault> {
        let (side, known, found) = (self.side, self.copied(), self.copy.revision().await?);
        if found == known {
            return Ok(());
        }
        if found < known {
            let reason = format!("{side} went back from revision {known} to {found}");
            return Err(Fault::Broken(reason));
        }
        let latest = primary.revision().await?;
        let mut watch = SourceWatch::open_in_fragments(self.copy, known).await?;
        while self.copied() < found {
            let events = match watch.next().await {
                Update::Events(events) => events,
                Update::Gap => {
                    let reason = format!("{side} has compacted revisions of an unknown writer");
                    return Err(Fault::Broken(reason));
                }
                Update::Ended => return Err(Error::new("the watch on the copy has ended").into()),
            };
            for written in Revision::group(events)
                .iter()
                .filter(|it| it.number <= found)
            {
                if written.number <= latest {
                    self.fill().await?;
                }
                if self.pending.front() != Some(written) {
                    return Err(Fault::Broken(format!(
                        "{side} has a revision {} of its own, from a client or an expired lease, \
                         which changes {}",
                        written.number,
                        name_keys(written.keys()).unwrap_or_default()
                    )));
                }
                self.confirm(1);
            }
        }
        Ok(())
    }

    /// Replays the pending revisions. After a fault, [`Self::reconcile`] must come first.
    pub(super) async fn apply(&mut self, leases: &mut LeaseCopy<'_>) -> Result<(), Fault> {
        let keys = self.pending.iter().flat_map(Revision::keys);
        if let Some(names) = name_keys(keys.filter(|key| key.len() > KEY_BYTES_MAX)) {
            return Err(Fault::Broken(format!(
                "etcd has keys of more than {KEY_BYTES_MAX} bytes: {names}"
            )));
        }
        leases.prepare(self.pending.iter()).await?;
        while let Some(first) = self.pending.front() {
            leases.replace(leases.outdated_in(first)).await?;
            let wave = self.next_wave(leases);
            let (count, previous) = (wave.len(), self.copied());
            let results = match self.send(wave).await {
                Ok(results) if count > 0 => results,
                Err(error) if !exceeds_limit(&error) => {
                    return Err(self.copy.explain(&error).into());
                }
                // Others of the wave may have been applied.
                Err(error) if self.copy.revision().await? != previous => {
                    return Err(self.copy.explain(&error).into());
                }
                Err(_) if count > 1 => {
                    self.wave_max = count / 2;
                    continue;
                }
                Ok(_) | Err(_) => vec![self.send_large(leases).await?],
            };
            self.accept(&results).await?;
        }
        Ok(())
    }

    fn copied(&self) -> i64 {
        *self.copied.borrow()
    }

    /// It is empty if the next revision is not simple.
    fn next_wave(&self, leases: &LeaseCopy<'_>) -> Vec<pb::TxnRequest> {
        let (mut wave, mut bytes, mut witness) = (Vec::new(), 0, self.witness.clone());
        let simple = self.pending.iter().take_while(|it| it.is_simple());
        for revision in simple.take(self.wave_max) {
            let txn = revision.guard(&witness, revision.operations());
            bytes += txn.encoded_len();
            let must_be_first = bytes > WAVE_BYTES || !leases.outdated_in(revision).is_empty();
            if must_be_first && !wave.is_empty() {
                break;
            }
            wave.push(txn);
            if !witness.advance(revision) {
                break;
            }
        }
        wave
    }

    /// Returns the revision after each transaction, or 0 if its comparisons failed.
    async fn send(&self, txns: Vec<pb::TxnRequest>) -> Result<Vec<i64>, CallError> {
        if self.side == Side::Quorate && txns.len() > 1 {
            let response = self.copy.client.call(pb::ReplayRequest { txns }).await?;
            return Ok(response.revisions);
        }
        let results = join_all(chain::join(txns).into_iter().map(|it| self.send_one(it))).await;
        let mut revisions = results.into_iter().collect::<Result<Vec<_>, _>>()?;
        revisions.sort_by_key(|&it| (it == 0, it));
        Ok(revisions)
    }

    async fn send_one(&self, txn: pb::TxnRequest) -> Result<i64, CallError> {
        let response = self.copy.client.call(txn).await?;
        let header = response.header.filter(|_| chain::has_applied(&response));
        Ok(header.map_or(0, |it| it.revision))
    }

    async fn send_large(&self, leases: &mut LeaseCopy<'_>) -> Result<i64, Error> {
        let revision = &self.pending[0];
        if let Some(id) = large_revision::revoked_lease(self.copy, revision).await? {
            leases.revoke(&BTreeSet::from([id])).await?;
            // The client may have deleted these keys, and kept the lease.
            leases.prepare(self.pending.iter()).await?;
            return self.copy.revision().await;
        }
        let operations = large_revision::operations(self.copy, revision).await?;
        let guarded = revision.guard(&self.witness, large_revision::nest(operations.clone()));
        let result = match self.send_one(guarded).await {
            Err(error) if exceeds_limit(&error) => self.send_unguarded(operations).await,
            result => result,
        };
        result.map_err(|error| self.copy.explain(&error))
    }

    /// For a request that is so close to a limit that it has no room for comparisons.
    async fn send_unguarded(&self, success: Vec<pb::RequestOp>) -> Result<i64, CallError> {
        if let [only] = &*success
            && let Some(Request::RequestPut(put)) = &only.request
        {
            let response = self.copy.client.call(put.clone()).await?;
            return Ok(response.header.unwrap_or_default().revision);
        }
        let txn = pb::TxnRequest {
            success,
            ..Default::default()
        };
        self.send_one(txn).await
    }

    async fn accept(&mut self, results: &[i64]) -> Result<(), Fault> {
        let pairs = results.iter().zip(&self.pending);
        let applied = pairs
            .take_while(|(result, it)| **result == it.number)
            .count();
        self.confirm(applied);
        self.wave_max = match applied == results.len() {
            true => (self.wave_max + applied.div_ceil(4)).min(WAVE_MAX),
            false => applied.max(results.len() / 2).max(1),
        };
        if applied > 0 && results[applied..].iter().all(|it| *it == 0) {
            return Ok(());
        }
        let (side, copied) = (self.side, self.copied());
        if self.copy.revision().await? != copied {
            let surprise = format!("{side} has unexpected revisions after {copied}");
            return Err(Error::new(surprise).into());
        }
        let keys = name_keys(self.pending.iter().take(1).flat_map(Revision::keys));
        Err(Fault::Broken(format!(
            "the stores differ at revision {copied} in {}",
            keys.unwrap_or_default()
        )))
    }

    fn confirm(&mut self, count: usize) {
        for revision in self.pending.drain(..count) {
            self.witness.advance(&revision);
            self.copied.send_replace(revision.number);
        }
    }
}

const fn exceeds_limit(error: &CallError) -> bool {
    matches!(error.kind, ErrorKind::TooLarge | ErrorKind::TooManyOps)
}
