//! Finds the obstacles to a switch. `move status` prints them, and `move switch` refuses for them.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::{LocalBoxFuture, join_all};
use quorate_client::v3::{Client, KeyRange};
use quorate_proto as pb;
use quorate_util::text::counted;
use tokio::time::timeout;

use super::check::check_alarms;
use super::copy::{Copier, users};
use super::findings::Findings;
use super::parity;
use super::plan::{Phase, Side};
use super::relay::protocol::Route;
use super::relays::{Relays, process_at};
use super::stores::{Stores, is_compacted, member_id};
use crate::error::{Error, Result};
use crate::follower::cluster::Cluster;
use crate::follower::{name_keys, policy};

/// A copy that needs longer to get the primary's current revision lags.
const LAG_MAX: Duration = Duration::from_secs(3);
const MEMBER_TIMEOUT: Duration = Duration::from_secs(6);
const CHECK_TIMEOUT: Duration = Duration::from_secs(10);

const RETRY: &str = "see the log of `move run`, and try again";

#[derive(Clone, Copy)]
pub(super) struct Readiness<'a> {
    pub(super) stores: &'a Stores,
    pub(super) copier: &'a Copier<'a>,
    pub(super) relays: &'a Relays,
}

type Check<'a> = (&'static str, LocalBoxFuture<'a, Result<Findings>>);

impl Readiness<'_> {
    pub(super) async fn examine(&self) -> Findings {
        let (phase, mut all) = (self.stores.phase(), Findings::default());
        // After the fence, etcd is meant to stop.
        let needs_etcd = phase.has_copy() && !phase.is_one_way();
        let sides = needs_etcd.then_some(Side::Etcd).into_iter();
        let members = sides.chain([Side::Quorate]).map(|it| self.check_store(it));
        for found in join_all(members).await {
            all.append(found);
        }
        if !needs_etcd {
            return all;
        }
        Self::run(
            vec![("relays", self.check_routes().boxed_local())],
            &mut all,
        )
        .await;
        // The other checks would only repeat that a member or a relay is down.
        if all.have_passed() {
            // Beside the probes of the others, the copy could seem to lag.
            Self::run(vec![("copy", self.check_copy().boxed_local())], &mut all).await;
            let others = vec![
                ("etcd", self.check_etcd().boxed_local()),
                ("clients", self.check_clients().boxed_local()),
                match self.relays.is_empty() {
                    true => ("relays", self.check_no_relay().boxed_local()),
                    false => ("relays", self.check_addresses().boxed_local()),
                },
            ];
            Self::run(others, &mut all).await;
        }
        all
    }

    async fn run(checks: Vec<Check<'_>>, all: &mut Findings) {
        let limited = checks
            .into_iter()
            .map(async |(name, it)| (name, timeout(CHECK_TIMEOUT, it).await));
        for (name, result) in join_all(limited).await {
            match result {
                Ok(Ok(findings)) => all.append(findings),
                Ok(Err(error)) => all.unknown(name, error, RETRY),
                Err(_) => all.unknown(name, "a store or a relay does not respond", RETRY),
            }
        }
    }

    /// Warns of changes to users that the copy lacks. After the fence, it will never get them.
    pub(super) async fn check_frozen_users(&self, found: &mut Findings) {
        let fix = "make those that were intended in quorate, after `move finish`";
        match self.differing_users().await {
            Ok(None) => {}
            Ok(Some(names)) => {
                found.warn("users", format!("changes to {names} were not copied"), fix);
            }
            Err(error) => found.warn("users", format!("changes may be missing: {error}"), fix),
        }
    }

    fn primary(&self) -> Side {
        self.stores.phase().primary()
    }

    /// Every member must respond: one that does not may still have clients, or a late write.
    async fn check_store(&self, side: Side) -> Findings {
        let (mut found, store) = (Findings::default(), self.stores.get(side));
        let ids = store.client.urls().iter().map(async |url| {
            let id = timeout(MEMBER_TIMEOUT, self.member_at(side, url)).await;
            id.map_err(|_| Error::new(format!("{url} does not respond")))?
        });
        let ids = join_all(ids).await;
        // The store's own client may be waiting for a frozen member.
        let responding = store
            .client
            .urls()
            .iter()
            .zip(&ids)
            .filter(|(_, it)| it.is_ok());
        let client = store
            .client
            .among(responding.map(|(url, _)| url.clone()).collect());
        let members = timeout(CHECK_TIMEOUT, async {
            if let [Err(error), ..] = &ids[..]
                && client.urls().is_empty()
            {
                return Err(Error::new(format!("{side} does not respond: {error}")));
            }
            let read = client
                .call_idempotent(KeyRange::single(b"\0").request())
                .await;
            read.map_err(|it| store.explain(&it))?;
            started_members(store, &client).await
        });
        let members = members.await;
        let silent = || Err(Error::new(format!("{side} does not respond")));
        let mut missing = match members.unwrap_or_else(|_| silent()) {
            Ok(members) => members,
            Err(error) => {
                found.fail("stores", error, self.advise_on_outage(side));
                return found;
            }
        };
        missing.retain(|member| !ids.iter().flatten().any(|id| *id == member.id));
        let names = name_keys(missing.iter().map(|it| &it.name));
        let mut problems = Vec::from_iter(names.map(|it| format!("cannot reach {it} of {side}")));
        problems.extend(
            ids.iter()
                .filter_map(|it| Some(it.as_ref().err()?.to_string())),
        );
        if !problems.is_empty() {
            let fix = "start it, or remove it from its cluster, and list exactly the members in \
                       --from and --to of `move run`. With relays, `move switch --force` works \
                       without it";
            found.fail("members", problems.join("; "), fix);
        }
        found
    }

    /// What to do if a whole store does not respond.
    fn advise_on_outage(&self, side: Side) -> &'static str {
        match (side == self.primary(), self.relays.is_empty(), side) {
            (true, false, _) => {
                "start it. To leave it instead, pass --force to `move switch`: the writes that \
                 were not copied yet are lost, and all clients need a restart"
            }
            (true, true, Side::Etcd) => {
                "start it. If it is lost, `move finish --force` makes quorate serve, without the \
                 writes that were not copied yet"
            }
            _ => "start it, or restart `move run` with other flags",
        }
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
        check_alarms(etcd, &mut found).await?;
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

    async fn member_at(&self, side: Side, url: &str) -> Result<u64> {
        // etcd may serve its metrics on another port.
        if let Ok(id) = member_id(self.stores.activity(side), url).await {
            return Ok(id);
        }
        let client = self.stores.get(side).client.at(url);
        let status = client.call(pb::StatusRequest {}).await?;
        Ok(status.header.unwrap_or_default().member_id)
    }

    async fn members(&self, side: Side) -> Result<Vec<pb::Member>> {
        let store = self.stores.get(side);
        started_members(store, &store.client).await
    }

    /// The URLs that a store advertises.
    async fn urls(&self, side: Side) -> Result<BTreeSet<String>> {
        let members = self.members(side).await?.into_iter();
        Ok(members.flat_map(|it| it.client_ur_ls).collect())
    }

    /// What the clients would lose.
    async fn check_clients(&self) -> Result<Findings> {
        let (mut found, primary) = (Findings::default(), self.stores.get(self.primary()));
        if self.primary() == Side::Etcd {
            let (old, new) = tokio::try_join!(self.urls(Side::Etcd), self.urls(Side::Quorate))?;
            let keeps_urls = !self.relays.is_empty() || !old.is_disjoint(&new);
            found = parity::compare(self.stores, keeps_urls).await?;
            if let Err(error) = parity::ensure_protected(self.stores).await {
                found.fail("access", error, "correct the flags of quorate");
            }
        }
        if policy::is_enabled(primary).await? {
            found.warn_of_tokens();
        }
        if is_compacted(primary, 1).await? {
            found.warn(
                "watches",
                "as at a restart, a switch ends each watch and waiting mutex that has had no event \
                 since the last compaction",
                "make sure that such clients start over. For kube-apiserver, give both stores \
                 --experimental-watch-progress-notify-interval=5s",
            );
        }
        Ok(found)
    }

    pub(super) async fn check_routes(&self) -> Result<Findings> {
        let (mut found, primary) = (Findings::default(), self.primary());
        let checks = self.relays.all.iter().map(async |relay| {
            match self.relays.direct(relay).await? == Route::To(primary) {
                true => Ok(()),
                false => Err(relay.explain("it serves no clients")),
            }
        });
        for error in join_all(checks).await.into_iter().filter_map(Result::err) {
            let fix = "start it with a copy of relay.pem from the state directory; or if its host \
                       is off for good, restart `move run` without it";
            found.fail("relays", error, fix);
        }
        match (self.relays.all.len(), self.stores.phase()) {
            (0, Phase::Quorate) => {
                let message = "without the relays, there is no way back";
                found.fail("relays", message, "restart `move run` with --relays");
            }
            (0, _) => found.ok("relays", "none, so the only route is `move fence`"),
            (count, _) if found.have_passed() => {
                found.ok("relays", format!("{count} of {count} route to {primary}"));
            }
            _ => {}
        }
        Ok(found)
    }

    /// Clients must find only the relays, and the relays and this process only the stores.
    async fn check_addresses(&self) -> Result<Findings> {
        let (mut found, relays) = (Findings::default(), self.relays);
        let reports = relays.reports().await?;
        let (etcd, quorate) =
            tokio::try_join!(self.members(Side::Etcd), self.members(Side::Quorate))?;
        let members = |store| if store == Side::Etcd { &etcd } else { &quorate };
        let urls = etcd.iter().chain(&quorate).flat_map(|it| &it.client_ur_ls);
        let greetings = BTreeSet::from_iter(urls).into_iter();
        let greetings = greetings.map(async |url| Some((url, process_at(url).await?)));
        let processes = BTreeMap::from_iter(join_all(greetings).await.into_iter().flatten());
        for store in [Side::Etcd, Side::Quorate] {
            for url in members(store).iter().flat_map(|it| &it.client_ur_ls) {
                if !reports
                    .iter()
                    .any(|it| Some(&it.process) == processes.get(url))
                {
                    found.fail(
                        "relays",
                        format!("{store} advertises {url}, where no relay of --relays responds"),
                        "let each member advertise its relay's URL, and the relay listen there",
                    );
                } else if self.stores.get(store).client.urls().contains(url) {
                    let fix = "restart `move run` with the private client URLs";
                    found.fail("relays", format!("{url} is a relay, and not {store}"), fix);
                }
            }
        }
        let probes = relays
            .all
            .iter()
            .zip(&reports)
            .map(async |(relay, report)| {
                let is_here = |url| processes.get(url) == Some(&report.process);
                for (store, id) in relays.members_behind(relay).await? {
                    let Some(behind) = members(store).iter().find(|it| it.id == id) else {
                        return Err(relay.explain(format!("it does not lead to this {store}")));
                    };
                    // Another member would show its clients the certificate of another host.
                    let mut own = members(store).iter();
                    if let Some(own) = own.find(|it| it.client_ur_ls.iter().any(is_here))
                        && !behind.client_ur_ls.iter().any(is_here)
                    {
                        let (behind, own) = (&behind.name, &own.name);
                        return Err(
                            relay.explain(format!("it leads to {behind} of {store}, not {own}"))
                        );
                    }
                }
                Ok(())
            });
        for error in join_all(probes).await.into_iter().filter_map(Result::err) {
            let fix = "correct its --from and --to, and give it the credentials of `move run`";
            found.fail("relays", error, fix);
        }
        Ok(found)
    }

    /// The one-way route would leave the clients of a relay with the fenced etcd.
    async fn check_no_relay(&self) -> Result<Findings> {
        let (mut found, urls) = (Findings::default(), self.urls(Side::Etcd).await?);
        // The URLs of --from lead to etcd, which would only log the greeting as an error.
        let urls = (urls.iter()).filter(|it| !self.stores.etcd.client.urls().contains(it));
        let processes = join_all(urls.clone().map(|url| process_at(url))).await;
        for (url, _) in urls.zip(processes).filter(|(_, it)| it.is_some()) {
            let message = format!("{url} is a relay, which this process does not direct");
            found.fail("relays", message, "restart `move run` with --relays");
        }
        Ok(found)
    }
}

async fn started_members(store: &Cluster, client: &Client) -> Result<Vec<pb::Member>> {
    let list = client
        .call_idempotent(pb::MemberListRequest::default())
        .await;
    let mut members = list.map_err(|it| store.explain(&it))?.members;
    members.retain(|member| !member.name.is_empty());
    Ok(members)
}
