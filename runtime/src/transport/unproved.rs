//! The unauthenticated connections by address. When they reach their limit, the address with the
//! most loses its oldest, so that one host cannot lock a member out.

use std::collections::{BTreeMap, VecDeque};
use std::net::{IpAddr, Ipv6Addr};
use std::sync::{Mutex, MutexGuard, PoisonError};

use tokio::sync::oneshot;

/// Oldest first. A connection that has ended has closed its channel.
type Connections = BTreeMap<IpAddr, VecDeque<oneshot::Sender<()>>>;

#[derive(Debug, Default)]
pub(super) struct Unproved(Mutex<Connections>);

impl Unproved {
    /// Adds a connection until the result is dropped. The result completes if it is evicted.
    pub(super) fn insert(&self, address: IpAddr) -> oneshot::Receiver<()> {
        let (evict, evicted) = oneshot::channel();
        let mut open = self.open();
        open.entry(holder(address)).or_default().push_back(evict);
        evicted
    }

    /// Evicts a connection in favor of `address`, unless that would make it the largest holder.
    pub(super) fn evict_for(&self, address: IpAddr) -> bool {
        let mut open = self.open();
        let own = open.get(&holder(address)).map_or(0, VecDeque::len);
        let largest = open.values_mut().max_by_key(|it| it.len());
        let victim = largest.filter(|it| it.len() > own + 1);
        victim.and_then(VecDeque::pop_front).is_some()
    }

    fn open(&self) -> MutexGuard<'_, Connections> {
        let mut open = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        open.retain(|_, connections| {
            connections.retain(|it| !it.is_closed());
            !connections.is_empty()
        });
        open
    }
}

/// One IPv6 host can use every address of its /64 network.
fn holder(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).into(),
        address @ IpAddr::V4(_) => address,
    }
}
