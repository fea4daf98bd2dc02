//! Directs the relays through their control ports. `relay` is the other side.

use std::cell::{Cell, RefCell};
use std::convert::Infallible;
use std::time::Duration;

use futures_util::future::{join_all, try_join_all};
use quorate_client::tcp::connect_to;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::{sleep, timeout};
use tracing::{info, warn};

use super::plan::Side;
use super::relay::host_and_port;
use super::relay::protocol::{Connection, GREETING, Key, Members, Report, Request, Route};
use super::renewal::Renewal;
use super::state::Directory;
use crate::error::{Error, Result};

const KEY_FILE: &str = "relay.pem";

const TIMEOUT: Duration = Duration::from_secs(2);

/// For a probe, in which the relay calls both stores.
const PROBE_TIMEOUT: Duration = Duration::from_secs(8);

/// A restarted relay closes its connections for up to this long.
const DIRECT_INTERVAL: Duration = Duration::from_millis(200);

pub(super) struct Relays {
    key: Key,
    pub(super) all: Vec<Relay>,
    /// `None` while the relays must hold.
    route: Cell<Option<Side>>,
    /// The process of each relay when the hold began.
    held: RefCell<Vec<u64>>,
}

pub(super) struct Relay {
    pub(super) address: String,
    /// A request takes it, and returns it only with the response. So a canceled one closes it.
    idle: Cell<Option<Connection>>,
}

impl Relays {
    pub(super) fn new(addresses: &[String], directory: &Directory) -> Result<Self> {
        let addresses = addresses.iter().map(|it| host_and_port("--relays", it));
        let mut addresses = addresses.collect::<Result<Vec<_>>>()?;
        addresses.sort();
        addresses.dedup();
        let relay = |address| Relay {
            address,
            idle: Cell::new(None),
        };
        Ok(Self {
            key: Key::read_or_create(&directory.path.join(KEY_FILE))?,
            all: addresses.into_iter().map(relay).collect(),
            route: Cell::new(None),
            held: RefCell::default(),
        })
    }

    pub(super) const fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    pub(super) async fn reports(&self) -> Result<Vec<Report>> {
        try_join_all(self.all.iter().map(|it| self.report(it))).await
    }

    /// The members to which a relay leads. Fails too if it could not renew etcd's leases.
    pub(super) async fn members_behind(&self, relay: &Relay) -> Result<Vec<(Side, u64)>> {
        let members: Members = self.send(relay, Request::Probe, PROBE_TIMEOUT).await?;
        members.map_err(|it| relay.explain(it))
    }

    pub(super) async fn hold(&self) -> Result<()> {
        self.route.set(None);
        let holds = self.all.iter().map(async |relay| {
            loop {
                // Even a relay that holds needs a new version, since a release may be on its way.
                let report = self.report(relay).await?;
                if self.change(relay, report, Route::Hold).await? {
                    return Ok::<_, Error>(report.process);
                }
            }
        });
        self.held.replace(try_join_all(holds).await?);
        Ok(())
    }

    /// The states of all relays. Fails unless each has held without a break.
    pub(super) async fn held_reports(&self) -> Result<Vec<Report>> {
        let reports = self.reports().await?;
        let holding = reports.iter().filter(|it| it.route == Route::Hold);
        if !holding.map(|it| &it.process).eq(&*self.held.borrow()) {
            return Err(Error::new("a relay has restarted, or has another director"));
        }
        Ok(reports)
    }

    /// Routes the relays to a store. One that cannot be reached is released when it returns.
    pub(super) async fn release(&self, store: Side) {
        self.route.set(Some(store));
        join_all(self.all.iter().map(|it| self.direct(it))).await;
    }

    pub(super) async fn keep_directing(&self, renewal: &Renewal) -> Infallible {
        let loops = self.all.iter().map(async |relay| {
            let mut was_directed = None;
            loop {
                let result = self.direct(relay).await;
                if was_directed.replace(result.is_ok()) != Some(result.is_ok()) {
                    match result {
                        Ok(_) => info!(address = relay.address, "reached a relay"),
                        Err(error) => warn!(%error, "cannot direct a relay"),
                    }
                }
                if was_directed == Some(true) && !renewal.is_behind() {
                    // The next round reports a failure.
                    let _ = self
                        .send::<Report>(relay, Request::Heartbeat, TIMEOUT)
                        .await;
                }
                sleep(DIRECT_INTERVAL).await;
            }
        });
        join_all(loops).await;
        std::future::pending().await
    }

    /// Releases a relay, unless a switch is in progress. Returns its route.
    pub(super) async fn direct(&self, relay: &Relay) -> Result<Route> {
        loop {
            // The route is read after the version. If a hold comes in between, the route is `None`,
            // and if it comes later, the version is outdated or the hold overrides this.
            let (before, report) = (self.route.get(), self.report(relay).await?);
            let Some(store) = self.route.get().filter(|&it| before == Some(it)) else {
                return Ok(report.route);
            };
            let route = Route::To(store);
            if report.route == Route::To(store.other()) {
                return Err(relay.explain(format!(
                    "it routes to {}, although {store} is the primary; restart it now",
                    store.other()
                )));
            }
            if report.route == route || self.change(relay, report, route).await? {
                return Ok(route);
            }
        }
    }

    async fn report(&self, relay: &Relay) -> Result<Report> {
        self.send(relay, Request::Report, TIMEOUT).await
    }

    /// Returns `false` if the relay has changed since `report`.
    async fn change(&self, relay: &Relay, report: Report, route: Route) -> Result<bool> {
        let (process, version) = (report.process, report.version);
        let request = Request::Direct {
            process,
            version,
            route,
        };
        let new: Report = self.send(relay, request, TIMEOUT).await?;
        Ok((new.process, new.version, new.route) == (process, version.wrapping_add(1), route))
    }

    async fn send<T: DeserializeOwned>(
        &self,
        relay: &Relay,
        request: Request,
        limit: Duration,
    ) -> Result<T> {
        let exchange = async {
            let mut connection = match relay.idle.take() {
                Some(connection) => connection,
                None => self.key.connect(connect_to(&relay.address).await?).await?,
            };
            connection.write(&request).await?;
            let response = connection.read().await?;
            relay.idle.set(Some(connection));
            Ok(response)
        };
        let response: Result<T> = timeout(limit, exchange)
            .await
            .map_err(|_| relay.explain("it does not respond"))?;
        response.map_err(|it| relay.explain(it))
    }
}

impl Relay {
    pub(super) fn explain(&self, error: impl std::fmt::Display) -> Error {
        Error::new(format!("the relay at {}: {error}", self.address))
    }
}

/// The process of the relay that serves a client URL. Anything else responds with other bytes, or
/// not at all.
pub(super) async fn process_at(url: &str) -> Option<u64> {
    let greet = async {
        let mut stream = connect_to(&host_and_port("URL", url)?).await?;
        stream.write_all(GREETING).await?;
        let mut response = Vec::new();
        stream.take(9).read_to_end(&mut response).await?;
        Ok::<_, Error>(response)
    };
    let response = timeout(TIMEOUT, greet).await.ok()?.ok()?;
    response.try_into().ok().map(u64::from_be_bytes)
}
