//! A semaphore that shares its permits between owners as core's [`FairQueue`] decides. Root's first
//! request never waits.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex};

use quorate_core::session::{Claim, FairQueue};
use tokio::sync::oneshot;

use crate::util::lock;

type State = FairQueue<Owner, oneshot::Sender<()>>;

/// The party on whose behalf work runs.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Owner {
    /// The users with the root role.
    Root,
    /// Another user.
    User(Arc<str>),
    /// A client connection while authentication is off, or all clients that are not told apart.
    Client(Option<SocketAddr>),
}

/// Limits concurrent work. Clones share the permits.
#[derive(Clone, Debug)]
pub struct FairSemaphore(Arc<Mutex<State>>);

/// Permits, or a place in the queue for them. Dropping this releases either.
#[derive(Debug)]
pub struct FairPermit {
    semaphore: FairSemaphore,
    claim: Claim<Owner>,
}

impl FairSemaphore {
    /// `shared` permits for all owners, and `spare` more for those that hold none.
    #[must_use]
    pub fn new(shared: usize, spare: usize) -> Self {
        Self(Arc::new(Mutex::new(State::new(shared, spare, Owner::Root))))
    }

    /// Waits for `permits`, or for all shared ones if there are fewer. Cancel-safe.
    pub async fn acquire(&self, owner: Owner, permits: usize) -> FairPermit {
        let (sender, granted) = oneshot::channel();
        let permit = self.permit(self.update(|state| state.request(owner, permits, sender)));
        // This cannot fail: only dropping `permit` removes the sender without sending.
        let _ = granted.await;
        permit
    }

    /// See [`FairQueue::take_uncontended`].
    #[must_use]
    pub fn take_uncontended(&self, permits: usize) -> Option<FairPermit> {
        let claim = lock(&self.0).take_uncontended(permits)?;
        Some(self.permit(claim))
    }

    /// See [`FairQueue::is_full_for`].
    pub(crate) fn is_full_for(&self, owner: &Owner, limit: usize) -> bool {
        lock(&self.0).is_full_for(owner, limit)
    }

    /// See [`FairQueue::grants`].
    pub(crate) fn grants(&self) -> u64 {
        lock(&self.0).grants()
    }

    fn permit(&self, claim: Claim<Owner>) -> FairPermit {
        let semaphore = self.clone();
        FairPermit { semaphore, claim }
    }

    fn update<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let mut state = lock(&self.0);
        let result = change(&mut state);
        while let Some(sender) = state.grant_next() {
            let _ = sender.send(());
        }
        result
    }
}

impl Drop for FairPermit {
    fn drop(&mut self) {
        self.semaphore.update(|state| state.release(&self.claim));
    }
}

#[cfg(test)]
mod tests {
    use std::pin::Pin;
    use std::task::{Context, Poll, Waker};

    use quorate_core::rng::Rng;

    use super::*;

    type Request<'a> = Pin<Box<dyn Future<Output = FairPermit> + 'a>>;

    fn user(name: &str) -> Owner {
        Owner::User(name.into())
    }

    fn poll(request: &mut Request<'_>) -> Option<FairPermit> {
        let context = &mut Context::from_waker(Waker::noop());
        match request.as_mut().poll(context) {
            Poll::Ready(permit) => Some(permit),
            Poll::Pending => None,
        }
    }

    #[test]
    fn other_owners_do_not_wait_behind_a_long_queue() {
        let semaphore = FairSemaphore::new(4, 1);
        let request = |owner| -> Request<'_> { Box::pin(semaphore.acquire(owner, 1)) };
        let mut greedy: Vec<_> = (0..100).map(|_| request(user("greedy"))).collect();
        let mut running: Vec<_> = greedy.iter_mut().filter_map(poll).collect();
        assert_eq!(running.len(), 4);
        assert!(semaphore.is_full_for(&user("greedy"), 96));
        assert!(!semaphore.is_full_for(&user("other"), 96));

        let _spare = poll(&mut request(user("other"))).expect("a spare permit");
        let root = poll(&mut request(Owner::Root)).expect("root does not wait");
        let mut third = request(user("third"));
        assert!(poll(&mut third).is_none());
        drop((root, running.pop()));
        let _third = poll(&mut third).expect("the next free permit");
        assert!(poll(&mut greedy[4]).is_none());
    }

    #[test]
    fn permits_stay_within_the_limit_and_none_is_lost() {
        for seed in 0..200 {
            let (semaphore, mut rng) = (FairSemaphore::new(6, 2), Rng::new(seed));
            let mut below = |bound: usize| usize::try_from(rng.below(bound as u64)).expect("small");
            let (mut waiting, mut running) = (Vec::<Request<'_>>::new(), Vec::new());
            for _ in 0..200 {
                match below(5) {
                    0 if !waiting.is_empty() => drop(waiting.remove(below(waiting.len()))),
                    1 if !running.is_empty() => drop(running.remove(below(running.len()))),
                    2 => running.extend(semaphore.take_uncontended(below(4))),
                    _ => {
                        let owner = user(["a", "b", "c"][below(3)]);
                        waiting.push(Box::pin(semaphore.acquire(owner, below(4))));
                    }
                }
                waiting.retain_mut(|it| poll(it).map(|permit| running.push(permit)).is_none());
                let used: usize = running.iter().map(|it| it.claim.permits()).sum();
                assert!(used <= 8, "seed {seed}: {used} permits are in use");
                assert!(
                    used > 3 || waiting.is_empty(),
                    "seed {seed}: a needless wait"
                );
            }
            drop((waiting, running));
            assert!(lock(&semaphore.0).is_empty(), "seed {seed}");
        }
    }
}
