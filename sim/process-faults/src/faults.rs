//! The faults and membership changes that a round applies to the cluster.

use std::net::SocketAddr;
use std::thread::{self, JoinHandle};
use std::time::Duration;

use quorate_harness::Signal;
use rand::RngExt as _;
use rand::rngs::ChaCha12Rng;
use rand::seq::{IndexedRandom as _, SliceRandom as _};
use serde_json::json;

use crate::Result;
use crate::cluster::{Cluster, peer_url};
use crate::http::{get, send, wait_for};

/// A fault aimed at one target member. It lasts until [`Cluster::heal`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Fault {
    Kill,
    KillAll,
    Terminate,
    Pause,
    /// The target reaches no peer, but clients still reach it.
    Isolate,
    /// The target sends but receives nothing.
    OneWay,
    /// The target and one peer are cut off from the rest.
    Split,
    /// The target and one peer lose only each other.
    CutLink,
    /// The target is killed, and its disk loses everything that was not synced.
    PowerLoss,
    PowerLossAll,
}

impl Fault {
    pub(crate) const ALL: [Self; 10] = [
        Self::Kill,
        Self::KillAll,
        Self::Terminate,
        Self::Pause,
        Self::Isolate,
        Self::OneWay,
        Self::Split,
        Self::CutLink,
        Self::PowerLoss,
        Self::PowerLossAll,
    ];

    pub(crate) const fn needs_disks(self) -> bool {
        matches!(self, Self::PowerLoss | Self::PowerLossAll)
    }

    pub(crate) fn inject(
        self,
        cluster: &mut Cluster,
        target: usize,
        rng: &mut ChaCha12Rng,
    ) -> Result<()> {
        let members = cluster.members();
        let mut peers = members.clone();
        peers.retain(|&member| member != target);
        peers.shuffle(rng);
        match self {
            Self::Kill => stop(cluster, &[target], Signal::KILL)?,
            Self::KillAll => stop(cluster, &members, Signal::KILL)?,
            Self::Terminate => stop(cluster, &[target], Signal::TERM)?,
            Self::Pause => cluster.signal(target, Signal::STOP)?,
            Self::Isolate => partition(cluster, &[target], &peers),
            Self::OneWay => peers
                .iter()
                .for_each(|&peer| cluster.network.block(peer, target)),
            Self::Split => partition(cluster, &[target, peers[0]], &peers[1..]),
            Self::CutLink => partition(cluster, &[target], &peers[..1]),
            Self::PowerLoss => cluster.cut_power(&[target])?,
            Self::PowerLossAll => cluster.cut_power(&members)?,
        }
        Ok(())
    }
}

fn stop(cluster: &mut Cluster, members: &[usize], signal: Signal) -> Result<()> {
    members
        .iter()
        .try_for_each(|&member| cluster.signal(member, signal))?;
    members.iter().try_for_each(|&member| cluster.reap(member))
}

fn partition(cluster: &Cluster, left: &[usize], right: &[usize]) {
    for &a in left {
        for &b in right {
            cluster.network.block(a, b);
            cluster.network.block(b, a);
        }
    }
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum Change {
    Add(usize),
    Remove(usize),
}

impl Change {
    /// Requests the change in the background, so that the next fault races with it.
    pub(crate) fn begin(
        self,
        cluster: &mut Cluster,
        rng: &mut ChaCha12Rng,
    ) -> Result<JoinHandle<()>> {
        let endpoint = *cluster.endpoints().choose(rng).expect("a member");
        if matches!(self, Self::Add(_)) && rng.random() {
            // Let the fault race with the new member's join and promotion instead.
            self.complete(cluster)?;
            thread::sleep(Duration::from_millis(rng.random_range(0..300)));
        }
        // The request and the caller's fault each wait up to 20 ms, so either may come first.
        let mut delay = || Duration::from_micros(rng.random_range(0..20_000));
        let request_delay = delay();
        let request = thread::spawn(move || {
            thread::sleep(request_delay);
            self.attempt(endpoint);
        });
        thread::sleep(delay());
        Ok(request)
    }

    pub(crate) fn complete(self, cluster: &mut Cluster) -> Result<()> {
        let mut endpoints = cluster.endpoints().into_iter().cycle();
        wait_for(&format!("{self:?}"), || self.attempt(endpoints.next()?))?;
        match self {
            Self::Add(member) => cluster.add(member).and_then(|()| cluster.start(member)),
            Self::Remove(member) => cluster.retire(member),
        }
    }

    /// Requests the change if it is still needed. `Some` means that it is applied.
    fn attempt(self, endpoint: SocketAddr) -> Option<()> {
        let (Self::Add(member) | Self::Remove(member)) = self;
        let url = peer_url(member);
        // A restarted member's list may be outdated until `/health` has made a linearizable read.
        get(endpoint, "/health")?;
        let list = get(endpoint, "/v2/members")?;
        let listed = list["members"]
            .as_array()?
            .iter()
            .find(|m| m["peerURLs"][0] == url);
        let outcome = match (self, listed) {
            (Self::Add(_), Some(_)) | (Self::Remove(_), None) => return Some(()),
            (Self::Add(_), None) => {
                let body = json!({ "peerURLs": [url] }).to_string();
                let json = [("Content-Type", "application/json")];
                send(endpoint, "POST /v2/members", &json, &body)
            }
            (Self::Remove(_), Some(listed)) => send(
                endpoint,
                &format!("DELETE /v2/members/{}", listed["id"].as_str()?),
                &[],
                "",
            ),
        };
        matches!(outcome, Ok((201 | 204, _))).then_some(())
    }
}
