//! Finds the obstacles to a switch. `move status` prints them, and `move switch` refuses for them.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::{LocalBoxFuture, join_all, try_join_all};
use quorate_health::findings::samples;
use quorate_health::status::MemberStatus;
use quorate_proto as pb;
use quorate_util::text::counted;
use tokio::time::{sleep, timeout};

use super::copy::Copier;
use super::findings::Findings;
use super::haproxy::encode_name;
use super::plan::{Phase, Side};
use super::proxies::Proxies;
use super::renewal::Renewal;
use super::stores::{Stores, alarms, is_compacted, is_fenced, is_stopped};
use crate::client::{Client, Request};
use crate::error::{Error, Result};
use crate::follower::{name_keys, policy, users};
use crate::policy::Policy;

/// A copy that needs longer to get the primary's current revision lags.
const LAG_MAX: Duration = Duration::from_secs(3);
const CHECK_TIMEOUT: Duration = Duration::from_secs(10);

/// Shorter than `CHECK_TIMEOUT`, so that the finding can name a frozen member.
const MEMBER_TIMEOUT: Duration = Duration::from_secs(8);

/// Streams open and close while they are counted, so an excess must show in this many counts.
const STREAM_COUNTS: usize = 5;

const RETRY: &str = "see the log of `move run`, and try again";

pub(super) struct Readiness<'a> {
    pub(super) stores: &'a Stores,
    pub(super) copier: &'a Copier<'a>,
    pub(super) proxies: &'a Proxies,
    pub(super) renewal: &'a Renewal,
}

type Check<'a> = (&'static str, LocalBoxFuture<'a, Result<Findings>>);

impl Readiness<'_> {
    pub(super) async fn examine(&self) -> Findings {
        let (phase, mut all) = (self.stores.phase(), self.check_stores().await);
        // Most checks would only repeat that a store is down.
        let has_copy = phase.has_copy() && all.have_passed();
        let mut checks: Vec<Check<'_>> = vec![("proxies", self.check_routes().boxed_local())];
        if has_copy {
            checks.extend([
                ("copy", self.check_copy().boxed_local()),
                ("etcd", self.check_etcd().boxed_local()),
                ("members", self.check_members().boxed_local()),
                ("access", self.check_access().boxed_local()),
            ]);
        } else if phase == Phase::Fenced {
            checks.push(("etcd", self.check_fence().boxed_local()));
        }
        if has_copy && !self.proxies.urls.is_empty() {
            checks.extend([
                ("proxies", self.check_addresses().boxed_local()),
                ("clients", self.check_bypass().boxed_local()),
            ]);
        } else if has_copy {
            checks.push(("proxies", self.check_no_proxy().boxed_local()));
        }
        let limited = checks
            .into_iter()
            .map(async |(name, it)| (name, timeout(CHECK_TIMEOUT, it).await));
        for (name, result) in join_all(limited).await {
            match result {
                Ok(Ok(findings)) => all.append(findings),
                Ok(Err(error)) => all.unknown(name, error, RETRY),
                Err(_) => all.unknown(name, "a store or a proxy does not respond", RETRY),
            }
        }
        all
    }

    fn primary(&self) -> Side {
        self.stores.phase().primary()
    }

    async fn check_stores(&self) -> Findings {
        let mut found = Findings::default();
        let etcd = self.stores.phase().has_copy().then_some(Side::Etcd);
        let reads = etcd.into_iter().chain([Side::Quorate]).map(async |side| {
            let revision = timeout(CHECK_TIMEOUT, self.stores.get(side).revision()).await;
            revision.map_err(|_| Error::new(format!("{side} does not respond")))?
        });
        for error in join_all(reads).await.into_iter().filter_map(Result::err) {
            found.fail(
                "stores",
                error,
                "start it, or restart `move run` with other flags",
            );
        }
        found
    }

    async fn check_copy(&self) -> Result<Findings> {
        let (mut found, copy) = (Findings::default(), self.primary().other());
        let synced = timeout(LAG_MAX, self.copier.sync(false)).await;
        if let Some(reason) = self.copier.broken() {
            let fix = match copy {
                Side::Quorate => {
                    "restore a new snapshot with --for-move, or --for-move=latest if etcd compacts \
                     too often, and restart `move run`"
                }
                Side::Etcd => "run `move finish`, or go back to etcd with a snapshot of quorate",
            };
            found.fail("copy", format!("the copy is broken: {reason}"), fix);
            return Ok(found);
        }
        let Ok(synced) = synced else {
            match self.copier.stall() {
                Some(cause) => found.fail("copy", format!("{copy} lags after: {cause}"), RETRY),
                None => found.fail("copy", format!("{copy} lags"), "wait, or write less"),
            }
            return Ok(found);
        };
        let synced = synced?;
        let leases = name_keys(synced.differing_leases.iter().map(|id| format!("{id:x}")));
        if let Some(leases) = leases.filter(|_| synced.is_current)
            // A lease may just have ended.
            && let again = self.copier.sync(false).await?.differing_leases
            && !again.is_disjoint(&synced.differing_leases)
        {
            let fix = "revoke them in the primary, or delete their keys";
            found.fail("leases", format!("these leases differ: {leases}"), fix);
        }
        match self.copier.verified() {
            Some(verified) => found.ok(
                "copy",
                format!(
                    "{} compared {} s ago, and each revision since, without a mismatch. This tests \
                     data and writes, but not reads or the conditions of transactions",
                    counted(verified.keys, "key"),
                    verified.at.elapsed().unwrap_or_default().as_secs()
                ),
            ),
            None => found.fail(
                "copy",
                "the first comparison of all keys is running",
                "wait",
            ),
        }
        self.check_users(&mut found).await?;
        Ok(found)
    }

    async fn check_users(&self, found: &mut Findings) -> Result<()> {
        if let Some(names) = self.differing_users().await? {
            let fix = match self.primary() {
                Side::Etcd => RETRY,
                Side::Quorate => "make the same change in etcd, through a private port",
            };
            found.fail("users", format!("the stores differ in {names}"), fix);
        }
        if self.primary() == Side::Quorate
            && let Some(names) = name_keys(self.stores.read_role().await?.own_passwords)
        {
            found.fail(
                "users",
                format!("the passwords of {names} were set in quorate, and cannot be copied"),
                "set them in etcd too, through a private port, and switch with --force",
            );
        }
        Ok(())
    }

    async fn differing_users(&self) -> Result<Option<String>> {
        let Stores { etcd, quorate, .. } = self.stores;
        let (old, new) = tokio::try_join!(users::describe(etcd), users::describe(quorate))?;
        let names = BTreeSet::from_iter(old.keys().chain(new.keys()));
        Ok(name_keys(
            names.into_iter().filter(|it| old.get(*it) != new.get(*it)),
        ))
    }

    async fn check_etcd(&self) -> Result<Findings> {
        let (mut found, etcd) = (Findings::default(), &self.stores.etcd);
        if let Some(alarm) = alarms(etcd).await?.first() {
            let message = format!("etcd has the alarm {}", alarm.alarm().as_str_name());
            found.fail(
                "etcd",
                message,
                "remove its cause, and run `etcdctl alarm disarm`",
            );
        }
        if self.primary() == Side::Quorate {
            return Ok(found);
        }
        let restored = self.stores.state.get().restored;
        if restored > 1 && !is_compacted(etcd, restored - 1).await? {
            found.fail(
                "history",
                format!("only etcd has the revisions before {restored}, which a watch may need"),
                &format!("wait until etcd compacts, or run `etcdctl compact {restored}`"),
            );
        }
        let fix = "delete them or turn off --enable-v2; if clients use them, swap in place instead";
        match self.stores.activity(Side::Etcd).v2_keys().await {
            Ok(None) => {}
            Ok(Some(names)) => found.warn("v2", format!("v2 keys stay behind: {names}"), fix),
            Err(error) => found.warn("v2", format!("v2 keys may stay behind: {error}"), fix),
        }
        Ok(found)
    }

    async fn check_fence(&self) -> Result<Findings> {
        let mut found = Findings::default();
        if !self.stores.has_etcd_stopped().await && !is_fenced(&self.stores.etcd).await? {
            let message = "etcd's alarm was disarmed, so both stores take writes";
            found.fail("etcd", message, "stop one of them now");
        }
        Ok(found)
    }

    /// A member that is not listed could have clients that no check sees.
    async fn check_members(&self) -> Result<Findings> {
        let mut found = Findings::default();
        let primary = self.stores.get(self.primary());
        let (mut missing, mut stopped) = (self.members(self.primary()).await?, 0);
        for url in primary.client.urls() {
            if is_stopped(url).await {
                stopped += 1;
            } else {
                let id = timeout(MEMBER_TIMEOUT, self.member_at(url)).await;
                let id = id.map_err(|_| Error::new(format!("{url} does not respond")))??;
                missing.retain(|member| member.id != id);
            }
        }
        if missing.len() > stopped {
            let names = name_keys(missing.iter().map(|it| &it.name)).unwrap_or_default();
            found.fail(
                "members",
                format!("no URL of {} leads to {names}", primary.label),
                "restart `move run` with all members in --from and --to; if a host is off, remove \
                 its member, or switch the proxies with --force",
            );
        }
        Ok(found)
    }

    async fn member_at(&self, url: &str) -> Result<u64> {
        // The metrics need no login, but etcd may serve them on another port.
        let metrics = self.stores.activity(self.primary()).metrics(url).await;
        let metrics = metrics.unwrap_or_default();
        let mut ids = samples(&metrics, "etcd_server_id");
        if let Some(id) = ids.find_map(|(id, _)| u64::from_str_radix(id, 16).ok()) {
            return Ok(id);
        }
        let client = self.stores.get(self.primary()).client.at(url);
        let status = client.call(pb::StatusRequest {}).await?;
        Ok(status.header.unwrap_or_default().member_id)
    }

    async fn members(&self, store: Side) -> Result<Vec<pb::Member>> {
        let list = self
            .stores
            .get(store)
            .call(pb::MemberListRequest::default());
        let mut members = list.await?.members;
        // Such a member has never started.
        members.retain(|member| !member.name.is_empty());
        Ok(members)
    }

    async fn check_access(&self) -> Result<Findings> {
        let (mut found, Stores { etcd, quorate, .. }) = (Findings::default(), self.stores);
        let primary = self.stores.get(self.primary());
        if policy::is_enabled(primary).await? {
            found.warn_of_tokens();
            let users = primary.call(pb::AuthUserListRequest {}).await?.users;
            for url in &self.proxies.urls {
                let names = self.proxies.report(url).await?.names;
                let is_named = |user: &&String| names.split(' ').any(|it| it == encode_name(user));
                if let Some(user) = users.iter().find(is_named) {
                    found.fail(
                        "access",
                        format!("every client of {url} has the rights of {user:?}"),
                        "run `move haproxy` with a certificate that names no user",
                    );
                }
            }
            return Ok(found);
        }
        let status = Client::new(&quorate.options).await?;
        let status: MemberStatus = status.send(Request::get("/admin/status")).await?.json()?;
        if status.client_certificates_required != Some(true)
            && Policy::new(&[])
                .with_transport(&etcd.options)
                .await?
                .needs_certificate
        {
            let message = "etcd requires client certificates, but quorate admits anyone";
            found.fail("access", message, "start quorate with --client-cert-auth");
        }
        Ok(found)
    }

    async fn check_routes(&self) -> Result<Findings> {
        let (mut found, urls, primary) = (Findings::default(), &self.proxies.urls, self.primary());
        let is_finished = self.stores.phase() == Phase::Finished;
        let checks = urls.iter().map(async |url| {
            if is_finished && is_stopped(url).await {
                return Ok(());
            }
            self.proxies.direct(url).await?;
            match self.proxies.settled_report(url).await?.route == primary.to_string() {
                true => Ok(()),
                false => Err(Error::new(format!("{url} holds its requests"))),
            }
        });
        for error in join_all(checks).await.into_iter().filter_map(Result::err) {
            let fix = "start it; or if it is off for good, restart `move run` without it";
            found.fail("proxies", error, fix);
        }
        match (urls.len(), self.stores.phase()) {
            (0, Phase::Quorate) => {
                let message = "without the proxies, there is no way back";
                found.fail("proxies", message, "restart `move run` with --haproxy");
            }
            (0, phase) if phase.has_copy() => found.ok("proxies", "none, so a switch is one-way"),
            (count @ 1.., _) if found.have_passed() && !is_finished => {
                found.ok("proxies", format!("{count} of {count} route to {primary}"));
            }
            _ => {}
        }
        Ok(found)
    }

    /// Clients must find only the proxies, and the proxies and this process only the stores.
    async fn check_addresses(&self) -> Result<Findings> {
        let (mut found, proxies) = (Findings::default(), self.proxies);
        let reports = try_join_all(proxies.urls.iter().map(|url| proxies.report(url))).await?;
        let is_proxy = async |url| {
            let report = proxies.report(url).await;
            report.is_ok_and(|found| reports.iter().any(|it| it.process == found.process))
        };
        let members = tokio::try_join!(self.members(Side::Etcd), self.members(Side::Quorate))?;
        for (store, members) in [(Side::Etcd, &members.0), (Side::Quorate, &members.1)] {
            for url in members.iter().flat_map(|it| &it.client_ur_ls) {
                if !is_proxy(url).await && !is_stopped(url).await {
                    found.fail(
                        "proxies",
                        format!("{store} advertises {url}, where no proxy of --haproxy responds"),
                        "give each member its proxy's URL as --advertise-client-urls",
                    );
                }
            }
            for url in self.stores.get(store).client.urls() {
                if is_proxy(url).await {
                    let fix = "restart `move run` with the private client URLs";
                    found.fail("proxies", format!("{url} is a proxy, and not {store}"), fix);
                }
            }
            for url in &proxies.urls {
                let fix = "correct the flags of `move haproxy`, and reload the proxy";
                match proxies.member_behind(url, store).await {
                    Ok(id) if members.iter().any(|it| it.id == id) => {}
                    Ok(_) => found.fail("proxies", format!("{url} leads to another {store}"), fix),
                    Err(error) => found.fail("proxies", error, fix),
                }
            }
        }
        Ok(found)
    }

    /// A one-way switch would leave the clients of a proxy with the fenced etcd.
    async fn check_no_proxy(&self) -> Result<Findings> {
        let (mut found, members) = (Findings::default(), self.members(Side::Etcd).await?);
        let urls = members.iter().flat_map(|it| &it.client_ur_ls);
        let reports = join_all(urls.clone().map(|url| self.proxies.report(url))).await;
        for (url, _) in urls.zip(reports).filter(|(_, report)| report.is_ok()) {
            let message = format!("{url} is a proxy, which this process does not direct");
            found.fail("proxies", message, "restart `move run` with --haproxy");
        }
        Ok(found)
    }

    async fn check_bypass(&self) -> Result<Findings> {
        let (mut found, primary, mut excess) = (Findings::default(), self.primary(), u64::MAX);
        for _ in 0..STREAM_COUNTS {
            let reports = try_join_all(self.proxies.urls.iter().map(|it| self.proxies.report(it)));
            let forwarded: u64 = reports.await?.iter().map(|it| it.streams).sum();
            let open = self
                .renewal
                .between_rounds(self.stores.open_streams(primary));
            excess = excess.min(open.await?.saturating_sub(forwarded));
            if excess == 0 {
                return Ok(found);
            }
            sleep(Duration::from_millis(100)).await;
        }
        found.fail(
            "clients",
            format!(
                "{primary} has {} beside the proxies",
                counted(excess, "stream")
            ),
            "stop the clients of its private ports. etcd also counts closed WebSocket watches \
             until it restarts; if those are the cause, switch with --force",
        );
        Ok(found)
    }
}
