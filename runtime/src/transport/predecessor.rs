//! Deals with the cluster that this one was forced from. Its members keep dialing the survivor,
//! whose hello stops them. The survivor queries them in turn, in case one was forced too.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use quorate_core::MemberIdentity;
use quorate_core::start::Standing;
use quorate_storage::replaced::Successor;
use tokio::time::{sleep, timeout};

use super::Arrival;
use super::dial::{connect, resolve};
use super::hello::{self, Hello, Role};
use super::network::Network;
use super::rendezvous::STATUS_PREFIX;
use super::tls::Proof;
use crate::origin::Origin;
use crate::util::lock;

/// A running member dials several times within this period.
const SILENCE: Duration = Duration::from_secs(10);

#[derive(Clone, Debug)]
pub(crate) struct Predecessor {
    cluster_id: u64,
    /// Whether `--replaces-cluster` names it.
    is_named: bool,
    /// The standing when this member was forced, and its former peers. `None` for a copy, and for a
    /// member that has joined later.
    former: Option<(Standing, Vec<MemberIdentity>)>,
    dialed_at: Arc<Mutex<Option<Instant>>>,
}

impl Predecessor {
    pub(crate) fn new(
        cluster_id: u64,
        is_named: bool,
        former: Option<(Standing, Vec<MemberIdentity>)>,
    ) -> Self {
        Self {
            cluster_id,
            is_named,
            former,
            dialed_at: Arc::default(),
        }
    }

    pub(super) const fn cluster_id(&self) -> u64 {
        self.cluster_id
    }

    pub(crate) const fn is_named(&self) -> bool {
        self.is_named
    }

    pub(super) fn members(&self) -> impl Iterator<Item = &MemberIdentity> {
        self.former.iter().flat_map(|(_, members)| members)
    }

    /// The current standing. It is valid only once `network` knows its cluster.
    pub(super) fn standing(&self, network: &Network) -> Option<Standing> {
        let mut standing = self.former.as_ref().map(|(it, _)| it.clone())?;
        let roster = network.roster();
        standing.has_regrown = roster.state.entries().iter().any(|it| it.is_listed);
        Some(standing)
    }

    /// `false` does not show that it has stopped: it may be cut off, or have removed this member.
    pub(crate) fn is_dialing(&self) -> bool {
        lock(&self.dialed_at).is_some_and(|it| it.elapsed() < SILENCE)
    }

    /// Records a hello from another cluster, and returns whether this one has replaced that.
    pub(super) fn on_hello(&self, hello: &Hello) -> bool {
        let is_earlier = |id| self.former.iter().any(|(it, _)| it.replaced.contains(&id));
        let is_sender = (hello.lineage)
            .is_some_and(|it| it.cluster_id == self.cluster_id || is_earlier(it.cluster_id));
        if is_sender {
            *lock(&self.dialed_at) = Some(Instant::now());
        }
        is_sender
    }
}

/// Queries a former peer whenever this member is alone, and stops this member if that peer serves a
/// forced cluster that takes precedence.
pub(super) async fn watch(network: Arc<Network>, member: MemberIdentity) {
    let own = || {
        let id = network.cluster.get()?.bootstrap.cluster_id();
        Some((id, network.predecessor.as_ref()?.standing(&network)?))
    };
    loop {
        sleep(network.limits.dial_pause_max).await;
        if own().is_none_or(|(_, standing)| standing.has_regrown) {
            continue;
        }
        if let Some(hello) = query(&network, &member).await
            && let Some(lineage) = hello.lineage
            && Origin::of_token(&hello.token).is_some()
            // Read again, since a member may have joined during the query.
            && let Some((id, standing)) = own()
            && standing.yields_to(id, lineage.cluster_id, hello.standing.as_ref())
        {
            let successor = Successor::new(lineage.cluster_id, hello.sender.name);
            return network.receiver.receive(Arrival::Replaced(successor));
        }
    }
}

/// The hello of `member`. Only one that is signed with its recorded key counts, as for a notice.
async fn query(network: &Network, member: &MemberIdentity) -> Option<Hello> {
    for url in &member.peer_urls {
        let Ok((host, addresses)) = resolve(&network.names, &network.limits, url).await else {
            continue;
        };
        for address in addresses {
            let hello = greet(network, host, address).await;
            if hello.as_ref().is_some_and(|it| it.sender.key == member.key) {
                return hello;
            }
        }
    }
    None
}

/// Sends the hello of a [`probe`](super::probe), which changes nothing at its recipient.
async fn greet(network: &Network, host: &str, address: SocketAddr) -> Option<Hello> {
    let own = Hello {
        token: STATUS_PREFIX.to_owned(),
        cluster: None,
        extension: Default::default(),
        lineage: None,
        committed: None,
        standing: None,
        ..network.hello(None)
    };
    let (credentials, limits, proof) = (&network.credentials, &network.limits, Proof::Certificate);
    let connecting = connect(&network.dialing, credentials, limits, host, address, proof);
    let connection = connecting.await.ok()?;
    let exchange = hello::exchange(&connection, Role::Dialer, &own, &network.identity);
    timeout(limits.hello_timeout, exchange).await.ok()?.ok()
}
