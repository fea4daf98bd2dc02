//! v3 requests through a [`Node`]. Large reads are evaluated outside the driver.
//!
//! The driver responds with an [`Outcome`], which holds a snapshot of the store. Evaluating it
//! builds the reply. A large evaluation runs on a blocking thread, once it has one of a few
//! *slots*. It stops when its request is dropped or times out, so that its slot becomes free.

use std::any::Any;
use std::time::Duration;

use quorate_core::store::Unreadable;
use quorate_core::store::v3::{Call, Error, Outcome, Reply};
use quorate_core::{Index, RequestError};
use tokio::sync::oneshot;
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::timeout;

use super::Node;
use crate::mailbox::Mail;
use crate::mailbox::v3::{V3Header, V3Mail};
use crate::util::fair_semaphore::{FairSemaphore, Owner};

const ACTIVATION_TIMEOUT: Duration = Duration::from_secs(1);

/// The driver's response to a call.
type Submitted = Result<(V3Header, Outcome), RequestError>;

/// The result of work that ran in turn.
type Output = Box<dyn Any + Send>;

/// A successful v3 response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct V3Response {
    /// The current revision, or that of a write.
    pub header: V3Header,
    /// The result.
    pub reply: Reply,
}

/// Why a v3 request failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum V3Error {
    /// The store rejected it.
    #[error(transparent)]
    Rejected(#[from] Error),
    /// It failed for a reason that v2 requests share.
    #[error(transparent)]
    Request(#[from] RequestError),
    /// A value cannot be read from this member's disk.
    #[error(transparent)]
    Unreadable(Unreadable),
}

impl Node {
    /// Runs a validated v3 request. `admitted` is the version of the users and roles under which it
    /// was authorized, or `None` for a request without a user.
    ///
    /// # Errors
    /// See [`V3Error`]. After `Dropped` or `ResultLost`, a write may have been applied.
    pub async fn v3(&self, call: Call, admitted: Option<Index>) -> Result<V3Response, V3Error> {
        let reader = || (Owner::Client(None), |_, _| async { Some(()) });
        Ok(self.v3_reserving(reader, call, admitted).await?.0)
    }

    /// Not an `async fn`, whose future would hold another copy of the call.
    pub(super) fn submit_v3(
        &self,
        call: Call,
        admitted: Option<Index>,
    ) -> Result<impl Future<Output = Submitted> + use<>, RequestError> {
        let (reply, response) = oneshot::channel();
        self.offer(Mail::V3(V3Mail::Call {
            call,
            admitted,
            reply,
            failover: self.failover,
            deadline: self.deadline,
            stream: self.stream,
        }))?;
        Ok(async move {
            let (term, outcome) = response.await.map_err(|_| RequestError::Dropped)??;
            let header = V3Header {
                revision: outcome.revision(),
                term: term.0,
            };
            Ok((header, outcome))
        })
    }

    /// Waits briefly until this member has applied the activation of v3.
    ///
    /// # Errors
    /// `NotCapable` if the cluster stays in an older format, and `Stopping` once the member has
    /// stopped; otherwise as [`Node::read`].
    pub async fn v3_ready(&self) -> Result<(), V3Error> {
        if self.shared.inbox.is_closed() {
            return Err(RequestError::Stopping.into());
        }
        let is_active = || self.v3_header().revision > 0;
        if is_active() {
            return Ok(());
        }
        let mut changes = self.member_changes();
        self.catch_up().await?;
        let activation = async { while !is_active() && changes.changed().await.is_ok() {} };
        let _ = timeout(ACTIVATION_TIMEOUT, activation).await;
        if !is_active() {
            return Err(Error::NotCapable.into());
        }
        Ok(())
    }
}

/// Runs `work` on a blocking thread once it has a slot.
pub(super) async fn run_in_turn<T: Send + 'static>(
    slots: &FairSemaphore,
    owner: Owner,
    work: impl FnOnce() -> T + Send + 'static,
) -> Option<T> {
    let mut task = spawn_in_turn(slots.clone(), owner, Box::new(|| Box::new(work())));
    let result = task.join_next().await?.ok()??;
    result.downcast().ok().map(|it| *it)
}

/// The slot is awaited in a task, because a caller that is no longer polled could be granted one,
/// and never release it. The work is boxed, so that tokio's tasks are compiled only once.
fn spawn_in_turn(
    slots: FairSemaphore,
    owner: Owner,
    work: Box<dyn FnOnce() -> Output + Send>,
) -> JoinSet<Option<Output>> {
    let mut task = JoinSet::new();
    task.spawn(async move {
        let slot = slots.acquire(owner, 1).await;
        let work = move || {
            let _slot = slot;
            work()
        };
        spawn_blocking(work).await.ok()
    });
    task
}
