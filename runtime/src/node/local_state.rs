//! Reads what a member holds, including its unapplied log, without a quorum.
//!
//! The applied state is not enough. After a restart it is only the last checkpoint, which may lack
//! acknowledged writes and even the entry that enabled authentication.

use std::sync::Arc;

use quorate_core::raft::Entry;
use quorate_core::store::{Auth, Store};
use quorate_core::{Index, Instant, Replica, RequestError};
use tokio::sync::oneshot;
use tokio::task::spawn_blocking;

use super::Node;
use crate::mailbox::Mail;
use crate::storage::local_state::LocalState;

impl Node {
    /// The state after this member's whole log, or `None` if it has never received any data.
    ///
    /// # Errors
    /// The member is overloaded or stopping.
    pub async fn local_state(&self) -> Result<Option<LocalState>, RequestError> {
        // Each call holds a copy of the store's indexes, so few may run at once.
        let slot = Arc::clone(&self.shared.v3.backup_reads)
            .acquire_owned()
            .await;
        let copy = self.inspect(|replica, now| {
            let log: Vec<Entry> = unapplied(replica).cloned().collect();
            (replica.store().clone(), log, replica.raft().age(now))
        });
        let (store, log, age) = copy.await?;
        let age = age.or_else(|| self.shared.last_write_before_start.elapsed().ok());
        let cluster_id = self.cluster_id();
        let replay = spawn_blocking(move || {
            let _slot = slot;
            LocalState::new(store, &log, cluster_id, age.unwrap_or_default())
        });
        replay.await.map_err(|_| RequestError::Stopping)
    }

    /// The users and roles of [`Node::local_state`], at a small part of its cost.
    ///
    /// # Errors
    /// The member is overloaded or stopping.
    pub async fn local_auth(&self) -> Result<Arc<Auth>, RequestError> {
        self.inspect(|replica, _| replica.store().auth().after_log(unapplied(replica)))
            .await
    }

    /// Runs `read` on the applied state, between two inputs of the member. It delays all other
    /// requests, so it must be brief.
    ///
    /// # Errors
    /// The member is overloaded or stopping.
    pub async fn inspect_store<T: Send + 'static>(
        &self,
        read: impl FnOnce(&Store) -> T + Send + 'static,
    ) -> Result<T, RequestError> {
        self.inspect(|replica, _| read(replica.store())).await
    }

    pub(super) async fn inspect<T: Send + 'static>(
        &self,
        read: impl FnOnce(&Replica, Instant) -> T + Send + 'static,
    ) -> Result<T, RequestError> {
        let (reply, response) = oneshot::channel();
        self.offer(Mail::Inspect(Box::new(move |replica, now| {
            let _ = reply.send(read(replica, now));
        })))?;
        response.await.map_err(|_| RequestError::Stopping)
    }
}

fn unapplied(replica: &Replica) -> impl Iterator<Item = &Entry> {
    let first = replica.store().applied().index.next();
    (first.0..).map_while(|index| replica.raft().entry(Index(index)))
}
