//! Serves `move fence` and `move finish`, which end a move.
//!
//! A client that is left on a fenced etcd can still renew its lease, and so keeps its locks. If
//! quorate expired that lease, a lock would have two holders, and if it expired none, a dead
//! client's lock would never be free. So quorate stays read-only until etcd has stopped. Only the
//! operator can declare that: a firewall refuses connections just as a stopped member does.

use std::cell::Cell;
use std::convert::Infallible;
use std::time::Duration;

use futures_util::future::join_all;
use quorate_client::http1::is_quorate;
use quorate_client::tcp::connect_to;
use quorate_proto as pb;
use tokio::time::{sleep, timeout};

use super::control::Connection;
use super::findings::Findings;
use super::plan::{self, Phase, Side};
use super::readiness::Readiness;
use super::relay::host_and_port;
use super::stores::{PROBE_TIMEOUT, advise, is_fenced};
use super::switch::{Mode, Switch};
use crate::error::{Error, Result};
use crate::follower::cluster::Cluster;
use crate::follower::credentials::with_endpoints;
use crate::options::Options;

const ALARM_INTERVAL: Duration = Duration::from_millis(250);

const FENCING: &str = "Raising etcd's CORRUPT alarm, so that it refuses v3 writes";

pub(super) struct Finish<'a> {
    switch: &'a Switch<'a>,
    /// Whether this process has seen the alarm. If not, it was down when etcd stopped.
    has_seen_alarm: Cell<bool>,
}

impl<'a> Finish<'a> {
    pub(super) const fn new(switch: &'a Switch<'a>) -> Self {
        Self {
            switch,
            has_seen_alarm: Cell::new(false),
        }
    }

    /// The copy notices writes after the fence too, but only while quorate is up.
    pub(super) async fn keep_checking_alarm(&self) -> Result<Infallible> {
        let stores = self.switch.readiness.stores;
        loop {
            if stores.phase() == Phase::Fenced {
                match is_fenced(&stores.etcd).await {
                    Ok(true) => self.has_seen_alarm.set(true),
                    Ok(false) => stores.note_disarmed()?,
                    // etcd is meant to stop now.
                    Err(_) => {}
                }
            }
            sleep(ALARM_INTERVAL).await;
        }
    }

    pub(super) async fn fence(&self, client: &mut Connection) -> Result<Findings> {
        let (switch, _turn) = (self.switch, self.switch.take_turn().await);
        if switch.phase().primary() == Side::Quorate || !switch.readiness.relays.is_empty() {
            return Err(Error::new(
                "`move fence` is for an etcd that serves without relays; with them, run `move \
                 switch quorate`, and then `move finish`",
            ));
        }
        let (steps, mut found) = match switch.phase().is_one_way() {
            true => (plan::FENCE_AGAIN, Findings::default()),
            false => (plan::FENCE, switch.prepare().await?),
        };
        if !found.have_passed() {
            client.say("Nothing was changed").await?;
            return Ok(found);
        }
        // This fails if the operator has canceled the command meanwhile.
        client.say(FENCING).await?;
        switch.change(steps, Mode::Planned).await?;
        self.has_seen_alarm.set(true);
        switch.readiness.check_frozen_users(&mut found).await;
        switch.describe_result(found).await
    }

    pub(super) async fn finish(&self, force: bool, client: &mut Connection) -> Result<Findings> {
        let (switch, _turn) = (self.switch, self.switch.take_turn().await);
        // The way back must not be given up while quorate is down.
        switch.readiness.stores.quorate.revision().await?;
        let found = match switch.phase() {
            Phase::Finished => switch.settle().await.map(|()| Findings::default())?,
            Phase::Quorate => self.finish_with_relays(client).await?,
            Phase::Etcd | Phase::Renewing | Phase::Fencing | Phase::Fenced | Phase::Disarmed => {
                self.finish_one_way(force, client).await?
            }
        };
        switch.describe_result(found).await
    }

    /// Clients reach only quorate already, so the alarm just guards against etcd's return.
    async fn finish_with_relays(&self, client: &mut Connection) -> Result<Findings> {
        let (copier, mut found) = (self.switch.readiness.copier, Findings::default());
        self.switch.settle().await?;
        // This notices a write that has just reached etcd.
        let _ = timeout(PROBE_TIMEOUT, copier.sync(false)).await;
        if let Some(reason) = copier.broken() {
            let fix =
                "if a client has written to etcd, repeat that in quorate before you delete etcd";
            found.warn("copy", format!("the copy was broken: {reason}"), fix);
        }
        client.say(FENCING).await?;
        let message = match self.switch.change(plan::FINISH, Mode::Forced).await? {
            None => {
                "under the alarm, any user of etcd 3.4 or 3.5 can take its root role".to_owned()
            }
            Some(error) => format!("etcd may still take writes ({error})"),
        };
        found.warn("etcd", message, "stop every member of etcd now, for good");
        Ok(found)
    }

    async fn finish_one_way(&self, force: bool, client: &mut Connection) -> Result<Findings> {
        let Readiness { copier, relays, .. } = self.switch.readiness;
        let running = self.running_etcd().await;
        let (phase, mut found) = (self.switch.phase(), Findings::default());
        let is_fenced = phase == Phase::Fenced && copier.broken().is_none();
        if !relays.is_empty() && !phase.is_one_way() {
            return Err(Error::new(
                "etcd is the primary; run `move switch quorate` first. To give up instead, take \
                 the relays out, stop `move run`, and delete the quorate cluster",
            ));
        }
        if !is_fenced {
            let cause = match copier.broken() {
                Some(reason) => format!("the copy is broken ({reason})"),
                None if phase == Phase::Disarmed => "etcd's alarm was disarmed".to_owned(),
                None => "etcd was not fenced".to_owned(),
            };
            let copied = copier.copied();
            let message = format!("{cause}, so quorate lacks any write after revision {copied}");
            // Even --force must not make two stores writable.
            if !force || running.is_some() {
                return Err(Error::new(format!(
                    "{message}. Run `move fence` while etcd is up. If etcd is lost, or stopped for \
                     good, --force gives up those writes"
                )));
            }
            found.warn("copy", message, "keep etcd's data, and restart all clients");
        } else if let Some(place) = running.filter(|_| !force) {
            return Err(Error::new(format!(
                "etcd still responds at {place}, where clients may hold locks. Stop all its \
                 members, or pass --force if something else has that port"
            )));
        } else if !self.has_seen_alarm.get() {
            found.warn(
                "etcd",
                "`move run` was down when etcd stopped, so it has not seen that the alarm held",
                "keep etcd's data, in case the alarm was disarmed",
            );
        }
        client.say("Making quorate writable").await?;
        self.switch
            .change(plan::FINISH_ONE_WAY, Mode::Planned)
            .await?;
        Ok(found)
    }

    /// Names a place where etcd may be running. `None` is no proof that it has stopped.
    async fn running_etcd(&self) -> Option<String> {
        let stores = self.switch.readiness.stores;
        let members = stores.etcd.client.urls().iter().map(async |url| {
            let address = host_and_port("--from", url).ok()?;
            timeout(PROBE_TIMEOUT, connect_to(&address))
                .await
                .ok()?
                .ok()?;
            // A frozen member accepts connections too. Only quorate may have taken the port.
            let version = stores.activity(Side::Etcd).get(url, "/version").await;
            (!version.is_ok_and(|it| is_quorate(&it.headers))).then(|| url.clone())
        });
        // A firewall may reject only new connections, and this also covers Unix sockets.
        let open = timeout(
            PROBE_TIMEOUT,
            stores.etcd.client.call(pb::MemberListRequest::default()),
        );
        let (members, open) = tokio::join!(join_all(members), open);
        let header = open.ok().and_then(|it| it.ok()?.header);
        let header = header.filter(|it| it.cluster_id == stores.state.get().etcd_cluster);
        let member = header.map(|it| format!("the member {:x}", it.member_id));
        members.into_iter().flatten().next().or(member)
    }
}

/// `move finish --to`, for when `move run` or its state is gone.
pub(super) async fn finish_directly(urls: &str, options: &Options) -> Result<Findings> {
    let quorate = Cluster::new("quorate", &with_endpoints(options, urls), advise).await?;
    let request = pb::MoveRequest {
        role: pb::MoveRole::Finished.into(),
        ..Default::default()
    };
    let revision = quorate
        .call(request)
        .await?
        .header
        .unwrap_or_default()
        .revision;
    let mut found = Findings::default();
    found.set("primary", Side::Quorate.to_string());
    found.set("finished", true);
    found.ok(
        "move",
        format!("the move has finished at revision {revision}"),
    );
    Ok(found)
}
