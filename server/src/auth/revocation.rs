//! Ends an open v2 watch when its client loses access. After each change to users or roles, core's
//! [`WatchGuard`] authorizes the watch again, and events are held back meanwhile.

use std::fmt;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http::request::Parts;
use quorate_core::session::WatchGuard;
use quorate_runtime::Node;
use tokio::sync::watch;

use super::authorize::{Claim, Denied};
use super::passwords::Passwords;
use crate::http::body::{Aborted, EventBody, EventSource};

pub(crate) struct WatchAccess {
    node: Node,
    passwords: Passwords,
    claim: Claim,
    guard: WatchGuard,
}

/// Completes when the watch has been authorized against newer users and roles.
type Recheck = Pin<Box<dyn Future<Output = Result<WatchAccess, Denied>> + Send + Sync>>;

impl WatchAccess {
    pub(crate) fn new(node: &Node, passwords: &Passwords, head: &Parts, guard: WatchGuard) -> Self {
        Self {
            node: node.clone(),
            passwords: passwords.clone(),
            claim: Claim::of(head),
            guard,
        }
    }

    /// Passes `events` through until access is revoked, then ends with the chunk from `refusal`.
    pub(crate) fn guard(self, events: Box<EventBody>, refusal: fn() -> Bytes) -> Box<EventBody> {
        EventBody::boxed(Guarded {
            events: Some(events),
            held: None,
            refusal,
            monitor: self.monitor(),
        })
    }

    fn monitor(self) -> Monitor {
        // Subscribe before comparing, so that no change falls in between.
        let mut changes = self.node.auth_changes();
        if !self.guard.is_current(self.node.auth_version()) {
            changes.mark_changed();
        }
        Monitor {
            changes: changes.clone(),
            recheck: Box::pin(self.recheck(changes)),
        }
    }

    async fn recheck(mut self, mut changes: watch::Receiver<()>) -> Result<Self, Denied> {
        changes.changed().await.map_err(|_| Denied::Busy)?;
        let auth = self.node.auth();
        // Boxed to keep idle watches small.
        let identity = Box::pin(self.claim.verify(&auth, &self.passwords)).await?;
        self.guard.check(&auth, identity)?;
        Ok(self)
    }
}

struct Monitor {
    /// Reports a change from the moment it is applied until it has been checked.
    changes: watch::Receiver<()>,
    recheck: Recheck,
}

impl Monitor {
    /// Ready once the current users and roles have been checked. Wakes the task when they change.
    fn poll(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Denied>> {
        while let Poll::Ready(access) = self.recheck.as_mut().poll(context) {
            *self = access?.monitor();
        }
        match self.changes.has_changed() {
            Ok(false) => Poll::Ready(Ok(())),
            Ok(true) | Err(_) => Poll::Pending,
        }
    }
}

struct Guarded {
    /// `None` after a refusal.
    events: Option<Box<EventBody>>,
    /// A chunk that waits for a check to finish.
    held: Option<Bytes>,
    refusal: fn() -> Bytes,
    monitor: Monitor,
}

impl EventSource for Guarded {
    fn poll(&mut self, context: &mut Context<'_>) -> Poll<Option<Result<Bytes, Aborted>>> {
        let Some(events) = &mut self.events else {
            return Poll::Ready(None);
        };
        // Take the event before checking access. A revocation that was applied before the event is
        // then sure to be seen by the check, so the event cannot leak.
        if self.held.is_none() {
            match events.poll(context) {
                Poll::Ready(Some(Ok(chunk))) => self.held = Some(chunk),
                Poll::Ready(end) => return Poll::Ready(end),
                Poll::Pending => {}
            }
        }
        let Err(denied) = ready!(self.monitor.poll(context)) else {
            let chunk = self.held.take();
            return chunk.map_or(Poll::Pending, |it| Poll::Ready(Some(Ok(it))));
        };
        (self.events, self.held) = (None, None);
        Poll::Ready(Some(match denied {
            Denied::Credentials => Ok((self.refusal)()),
            Denied::Busy => Err(Aborted),
        }))
    }

    fn is_over(&self) -> bool {
        self.held.is_none() && self.events.as_ref().is_none_or(|events| events.is_over())
    }
}

impl fmt::Debug for Guarded {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Guarded").field(&self.events).finish()
    }
}
