//! Does the I/O for the [agreement](super::agreement). Until it bootstraps, each member publishes
//! its status on its peer URLs through a `Rendezvous`, polls the others, and sends its copy to
//! those that want it.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use quorate_runtime::internal::{PeerPhase, Rendezvous, RendezvousDialer};
use quorate_util::LogThrottle;
use serde::{Deserialize, Serialize};
use tokio::task::{AbortHandle, JoinSet};
use tracing::{error, info, warn};

use super::agreement::{self, EtcdCopy, InitialMember, Next, Report, Reports};
use super::convert::{Converted, Converter};
use crate::config::Settings;

const POLL_INTERVAL: Duration = Duration::from_millis(100);
const LOG_INTERVAL: Duration = Duration::from_secs(5);

/// How long a member that the newest copy leaves out waits for a newer one, before it fails.
const LEFT_OUT_TIMEOUT: Duration = Duration::from_secs(10);

const REJOIN: &str = "run `member add` there (or `quoratectl member replace NAME`, if this member \
                      is listed), and start this member with --initial-cluster-state existing";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    Agreed,
    Join,
}

#[derive(Serialize, Deserialize)]
struct Status {
    holds: Converted,
    /// The origin and the checksum of the copy that the member waits for.
    wants: Option<(u64, String)>,
}

struct Exchange<'a> {
    converter: &'a Converter,
    rendezvous: Rendezvous,
    own: Converted,
    peers: BTreeMap<u64, InitialMember>,
    reports: Reports,
    errors: BTreeMap<u64, String>,
    /// The outgoing transfers, at most one for each member.
    sending: BTreeMap<u64, AbortHandle>,
    tasks: JoinSet<()>,
    throttle: LogThrottle<&'static str>,
}

/// Returns once all initial members hold the newest copy, or their cluster is found running.
pub(super) async fn agree(
    converter: &Converter,
    own: Converted,
    settings: &Settings,
) -> Result<Outcome, String> {
    // The only initial member of a cluster needs no reports.
    if agreement::decide(own.member_id, &own.copy, &Reports::new()) == Next::Bootstrap {
        warn_of_left_out(&own.copy);
        return Ok(Outcome::Agreed);
    }
    let cluster = &settings.cluster;
    let addresses = Vec::from_iter(cluster.listen.iter().flat_map(|it| it.addresses.clone()));
    let (tls, tls_options) = (cluster.tls.clone(), settings.peer_tls.clone());
    let status = encode(&own, None);
    let rendezvous = Rendezvous::bind(&cluster.name, &addresses, tls, tls_options, status);
    let mut exchange = Exchange {
        converter,
        rendezvous: rendezvous.map_err(|error| error.to_string())?,
        own,
        peers: BTreeMap::new(),
        reports: Reports::new(),
        errors: BTreeMap::new(),
        sending: BTreeMap::new(),
        tasks: JoinSet::new(),
        throttle: LogThrottle::new(1, LOG_INTERVAL),
    };
    let may_join = !cluster.may_format;
    let outcome = exchange.run(may_join).await;
    exchange.rendezvous.close().await;
    outcome
}

impl Exchange<'_> {
    /// Polls and acts until there is an outcome. With `may_join`, a running cluster is one.
    async fn run(&mut self, may_join: bool) -> Result<Outcome, String> {
        let mut last_included_at = Instant::now();
        loop {
            self.poll().await;
            let next = agreement::decide(self.own.member_id, &self.own.copy, &self.reports);
            if next != Next::LeftOut {
                last_included_at = Instant::now();
            }
            let mut wanted = None;
            match next {
                Next::Bootstrap => {
                    warn_of_left_out(&self.own.copy);
                    return Ok(Outcome::Agreed);
                }
                Next::Adopt(copy) => wanted = Some(copy),
                // The operator may be restoring the members one at a time, so keep waiting.
                Next::TooLate(id) if self.own.copy.is_unused_restore => {
                    if self.throttle.allow("late") {
                        let peer = self.describe(id);
                        warn!("{peer} still runs another cluster; restore the snapshot there too");
                    }
                }
                Next::TooLate(id) => {
                    self.converter.discard().await?;
                    if may_join {
                        self.converter.mark_outdated().await?;
                        return Ok(Outcome::Join);
                    }
                    let peer = self.describe(id);
                    return Err(format!("{peer} already runs a quorate cluster; {REJOIN}"));
                }
                Next::LeftOut if last_included_at.elapsed() >= LEFT_OUT_TIMEOUT => {
                    return Err(format!(
                        "this member was removed from etcd's cluster, is a learner or never \
                         started, so the new cluster forms without it. Once that runs, {REJOIN}. \
                         If this is the only survivor, pass --force-new-cluster"
                    ));
                }
                // A newer copy may yet include this member.
                Next::LeftOut => {}
                Next::Await(ids) => self.log_waiting(&ids),
                Next::AwaitAdoption(ids) => {
                    if self.throttle.allow("adoption") {
                        let peers = Vec::from_iter(ids.iter().map(|&id| self.describe(id)));
                        info!("waiting for {} to adopt the newest copy", peers.join(", "));
                    }
                }
                Next::Conflict(id, reason) => {
                    if self.throttle.allow("conflict") {
                        error!(
                            "etcd's data at {} conflicts with that of another member: {reason}. \
                             Give all members the directories of one cluster, or restore the same \
                             snapshot on all, and restart them",
                            self.describe(id)
                        );
                    }
                }
            }
            self.receive(wanted).await?;
        }
    }

    async fn poll(&mut self) {
        let (me, dialer) = (self.own.member_id, self.rendezvous.dialer());
        self.peers = agreement::members_to_query(me, &self.own.copy, &self.reports);
        let queries = self
            .peers
            .iter()
            .map(|(&id, peer)| query(&dialer, id, peer));
        let responses = join_all(queries).await;
        (self.reports, self.errors) = Default::default();
        let offer = Some((me, self.own.copy.checksum()));
        for (id, response) in Vec::from_iter(self.peers.keys().copied().zip(responses)) {
            match response {
                Ok(response) => {
                    if response.wants == offer {
                        self.send(id, response.url);
                    }
                    self.reports.insert(id, response.report);
                }
                Err(error) => drop(self.errors.insert(id, error)),
            }
        }
    }

    fn send(&mut self, id: u64, url: String) {
        while self.tasks.try_join_next().is_some() {}
        if self.sending.get(&id).is_some_and(|it| !it.is_finished()) {
            return;
        }
        let (converter, copy) = (self.converter.clone(), self.own.copy.clone());
        let dialer = self.rendezvous.dialer();
        let task = self.tasks.spawn(async move {
            let sending = async {
                let chunks = converter.export(&copy).await?;
                let sent = dialer.send(&url, chunks).await;
                sent.map_err(|error| error.to_string())
            };
            if let Err(error) = sending.await {
                warn!(url, error, "cannot send the newest copy of etcd's data");
                tokio::time::sleep(LOG_INTERVAL).await;
            }
        });
        self.sending.insert(id, task);
    }

    /// Pauses until the next poll. Meanwhile asks for `wanted`, and adopts it if it arrives.
    async fn receive(&mut self, wanted: Option<EtcdCopy>) -> Result<(), String> {
        self.rendezvous.publish(encode(&self.own, wanted.as_ref()));
        let transfer = self.rendezvous.receive(POLL_INTERVAL).await;
        let Some(copy) = wanted else {
            return Ok(());
        };
        let origin = self.describe(copy.origin);
        let transfer = transfer.filter(|transfer| {
            let status = serde_json::from_str::<Status>(transfer.status());
            status.is_ok_and(|status| status.holds.copy == copy)
        });
        let Some(transfer) = transfer else {
            if self.throttle.allow("transfer") {
                info!("waiting for the newest copy of etcd's data, from {origin}");
            }
            return Ok(());
        };
        self.converter.check_quota(&copy)?;
        self.rendezvous.publish(encode(&self.own, None));
        let member_id = self.own.member_id;
        let wanted = Converted { member_id, copy };
        match self.converter.adopt(wanted, transfer).await {
            Ok(adopted) => {
                let (last_term, last_index) = adopted.copy.last_entry;
                info!(
                    revision = adopted.copy.revision,
                    own_revision = self.own.copy.revision,
                    last_term,
                    last_index,
                    "adopted the newest copy of etcd's data, from {origin}"
                );
                self.own = adopted;
                self.rendezvous.publish(encode(&self.own, None));
            }
            // Either the old or the new copy may be on disk now, so reload its description.
            Err(error) => {
                warn!(error, "cannot adopt the copy from {origin}; retrying");
                self.own = self.converter.load().ok_or(error)?;
                tokio::time::sleep(LOG_INTERVAL).await;
            }
        }
        Ok(())
    }

    fn log_waiting(&self, ids: &[u64]) {
        if !ids.iter().any(|id| self.errors.contains_key(id)) || !self.throttle.allow("wait") {
            return;
        }
        for id in ids {
            warn!(
                cause = self.errors.get(id),
                "waiting for {}, which may have etcd's newest writes. Start quorate there; if it \
                 is lost, remove it in etcd, or pass --force-new-cluster on the member that \
                 logged the highest last_term, then last_index; any other may lack writes",
                self.describe(*id)
            );
        }
    }

    fn describe(&self, id: u64) -> String {
        match self.peers.get(&id) {
            Some(peer) => format!("{} ({})", peer.name, peer.urls.join(",")),
            None => format!("member {id:x}"),
        }
    }
}

struct Response {
    url: String,
    report: Report,
    wants: Option<(u64, String)>,
}

async fn query(
    dialer: &RendezvousDialer,
    id: u64,
    peer: &InitialMember,
) -> Result<Response, String> {
    let mut errors = Vec::new();
    for url in &peer.urls {
        let phase = dialer.query(url).await.map_err(|error| error.message);
        match phase.and_then(|phase| decode(id, url, phase)) {
            Ok(response) => return Ok(response),
            Err(error) => errors.push(error),
        }
    }
    Err(errors.join("; "))
}

fn decode(id: u64, url: &str, phase: PeerPhase) -> Result<Response, String> {
    let (report, wants) = if let PeerPhase::Rendezvous(text) = phase {
        let Status { holds, wants } = serde_json::from_str(&text)
            .map_err(|error| format!("{url} runs another version of quorate: {error}"))?;
        if holds.member_id != id {
            let found = holds.member_id;
            return Err(format!(
                "{url} has the data of etcd's member {found:x} instead of {id:x}; check its \
                 --data-dir, or restore the same snapshot with the same flags on all members"
            ));
        }
        (Report::Holds(holds.copy), wants)
    } else if let PeerPhase::Bootstrapping(token) = phase {
        // A restore appends its checksum to the token.
        let checksum = token.rsplit('\0').next().unwrap_or_default().to_owned();
        (Report::Bootstrapping(checksum), None)
    } else {
        (Report::Initialized, None)
    };
    let url = url.to_owned();
    Ok(Response { url, report, wants })
}

fn encode(own: &Converted, wanted: Option<&EtcdCopy>) -> String {
    let status = Status {
        holds: own.clone(),
        wants: wanted.map(|copy| (copy.origin, copy.checksum())),
    };
    serde_json::to_string(&status).expect("plain data encodes")
}

fn warn_of_left_out(copy: &EtcdCopy) {
    for member in &copy.members.left_out {
        warn!(
            "etcd's member {member}, so the cluster forms without it; `member add` adds it again"
        );
    }
}
