//! Tracks unauthenticated connections by IP address. At their limit, the oldest connection of the
//! address with the most is evicted, so that one host cannot lock a member out.

use std::collections::{BTreeMap, VecDeque};
use std::net::{IpAddr, Ipv6Addr};
use std::sync::{Mutex, MutexGuard};

use tokio::sync::oneshot;

use crate::util::lock;

/// Oldest first. A connection that has ended has closed its channel.
type Connections = BTreeMap<IpAddr, VecDeque<oneshot::Sender<()>>>;

#[derive(Debug, Default)]
pub(super) struct Unauthenticated(Mutex<Connections>);

impl Unauthenticated {
    /// Adds a connection until the result is dropped. The result completes if it is evicted.
    pub(super) fn insert(&self, address: IpAddr) -> oneshot::Receiver<()> {
        let (evict, evicted) = oneshot::channel();
        let mut open = self.lock_open();
        open.entry(host_key(address)).or_default().push_back(evict);
        evicted
    }

    /// Evicts a connection in favor of `address`, unless `address` would then have the most.
    /// Returns whether it did.
    pub(super) fn evict_for(&self, address: IpAddr) -> bool {
        let mut open = self.lock_open();
        let own = open.get(&host_key(address)).map_or(0, VecDeque::len);
        let largest = open.values_mut().max_by_key(|it| it.len());
        let victim = largest.filter(|it| it.len() > own + 1);
        victim.and_then(VecDeque::pop_front).is_some()
    }

    fn lock_open(&self) -> MutexGuard<'_, Connections> {
        let mut open = lock(&self.0);
        open.retain(|_, connections| {
            connections.retain(|it| !it.is_closed());
            !connections.is_empty()
        });
        open
    }
}

/// The key under which an address is counted. One IPv6 host can use every address of its /64
/// network.
fn host_key(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).into(),
        address @ IpAddr::V4(_) => address,
    }
}
