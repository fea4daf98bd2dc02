//! Directs the proxies through their control ports. `haproxy/quorate-move.lua` is the other side.

use std::cell::{Cell, RefCell};
use std::convert::Infallible;
use std::time::Duration;

use futures_util::future::{join_all, try_join_all};
use http::{Method, StatusCode};
use quorate_health::findings::samples;
use serde::Deserialize;
use tokio::time::sleep;
use tracing::{info, warn};

use super::plan::Side;
use crate::client::{Client, Request};
use crate::error::{Error, Result};
use crate::options::Options;

const TIMEOUT: Duration = Duration::from_secs(2);

/// A restarted proxy holds its requests for up to this long.
const DIRECT_INTERVAL: Duration = Duration::from_millis(200);

/// After a reload, the old process may route requests until the new one has this uptime.
const UPTIME_SECONDS_MIN: u64 = 4;

pub(super) struct Proxies {
    client: Client,
    pub(super) urls: Vec<String>,
    /// `None` while the proxies must hold.
    route: Cell<Option<Side>>,
    /// The process of each proxy when the hold began.
    held: RefCell<Vec<String>>,
}

/// The state of one proxy.
#[derive(Deserialize)]
pub(super) struct Report {
    pub(super) process: String,
    version: u64,
    pub(super) route: String,
    uptime: u64,
    /// The unary calls and the streams that it is forwarding.
    pub(super) calls: u64,
    pub(super) streams: u64,
    /// The encoded common names of its certificates for the stores, separated by a space.
    pub(super) names: String,
}

impl Proxies {
    /// The control ports have TLS if `etcd` has a client certificate.
    pub(super) async fn new(addresses: &[String], etcd: &Options) -> Result<Self> {
        let scheme = if etcd.cert_file.is_some() {
            "https"
        } else {
            "http"
        };
        let mut options = Options {
            pin: None,
            ..etcd.anonymous()
        };
        let mut urls = Vec::new();
        for address in addresses {
            if address
                .rsplit_once(':')
                .is_none_or(|(host, port)| host.contains('/') || port.parse::<u16>().is_err())
            {
                return Err(Error::new(format!(
                    "invalid --haproxy {address:?}: expected HOST:PORT"
                )));
            }
            urls.push(format!("{scheme}://{address}"));
        }
        urls.sort();
        urls.dedup();
        options.total_timeout = TIMEOUT;
        Ok(Self {
            client: Client::new(&options).await?,
            urls,
            route: Cell::new(None),
            held: RefCell::default(),
        })
    }

    /// Reads the state at a control port or at a URL for clients.
    pub(super) async fn report(&self, url: &str) -> Result<Report> {
        let response = self
            .client
            .send_to(url, Request::get("/quorate-move"))
            .await;
        let report = response.and_then(|it| match it.status {
            StatusCode::OK => it.json(),
            StatusCode::FORBIDDEN => Err(Error::new("this certificate is not its --control-name")),
            _ => Err(Error::new("this is not a proxy of the move")),
        });
        report.map_err(at(url))
    }

    /// Like [`Self::report`], but waits until an earlier process of that proxy must have exited.
    pub(super) async fn settled_report(&self, url: &str) -> Result<Report> {
        let report = self.report(url).await?;
        if report.uptime >= UPTIME_SECONDS_MIN {
            return Ok(report);
        }
        sleep(Duration::from_secs(UPTIME_SECONDS_MIN - report.uptime)).await;
        self.report(url).await
    }

    /// The ID of the member that a proxy reaches for a store.
    pub(super) async fn member_behind(&self, url: &str, store: Side) -> Result<u64> {
        let request = Request::get("/metrics").query("store", store);
        let response = self.client.send_to(url, request).await.map_err(at(url))?;
        let metrics = String::from_utf8_lossy(&response.body);
        let id = samples(&metrics, "etcd_server_id").next();
        let id = id.and_then(|(id, _)| u64::from_str_radix(id, 16).ok());
        id.ok_or_else(|| Error::new(format!("{url} cannot reach {store} ({})", response.status)))
    }

    pub(super) async fn hold(&self) -> Result<()> {
        self.route.set(None);
        let holds = self.urls.iter().map(async |url| {
            loop {
                let report = self.report(url).await?;
                if report.uptime < UPTIME_SECONDS_MIN {
                    return Err(Error::new(format!("{url} has just started")));
                }
                // Even a proxy that holds needs a new version, since a release may be on its way.
                if self.send(url, &report, "hold").await? {
                    return Ok(report.process);
                }
            }
        });
        self.held.replace(try_join_all(holds).await?);
        Ok(())
    }

    /// The states of all proxies. Fails unless each has held without a break.
    pub(super) async fn held_reports(&self) -> Result<Vec<Report>> {
        let reports = try_join_all(self.urls.iter().map(|url| self.report(url))).await?;
        let holding = reports.iter().filter(|it| it.route == "hold");
        if !holding.map(|it| &it.process).eq(&*self.held.borrow()) {
            return Err(Error::new("a proxy has restarted, or has another director"));
        }
        Ok(reports)
    }

    /// Ends the requests that the proxies have forwarded, and returns whether there were none.
    pub(super) async fn end_requests(&self) -> Result<bool> {
        let reports = self.held_reports().await?;
        let busy = self.urls.iter().zip(&reports);
        let busy = busy.filter(|(_, report)| report.calls + report.streams > 0);
        let ended = try_join_all(busy.map(|(url, report)| self.send(url, report, "end"))).await?;
        Ok(ended.is_empty())
    }

    /// Routes the proxies to a store. One that cannot be reached is released when it returns.
    pub(super) async fn release(&self, store: Side) {
        self.route.set(Some(store));
        join_all(self.urls.iter().map(|url| self.direct(url))).await;
    }

    pub(super) async fn keep_directing(&self) -> Infallible {
        let loops = self.urls.iter().map(async |url| {
            let mut was_directed = None;
            loop {
                let result = self.direct(url).await;
                if was_directed.replace(result.is_ok()) != Some(result.is_ok()) {
                    match result {
                        Ok(()) => info!(url, "reached a proxy"),
                        Err(error) => warn!(%error, "cannot direct a proxy"),
                    }
                }
                sleep(DIRECT_INTERVAL).await;
            }
        });
        join_all(loops).await;
        std::future::pending().await
    }

    /// Releases a proxy that holds, unless a switch is in progress.
    pub(super) async fn direct(&self, url: &str) -> Result<()> {
        loop {
            // The route is read after the version. If a hold comes in between, the route is `None`,
            // and if it comes later, the version is outdated or the hold overrides this.
            let (before, report) = (self.route.get(), self.report(url).await?);
            let Some(store) = self.route.get().filter(|&it| before == Some(it)) else {
                return Ok(());
            };
            let store = store.to_string();
            if report.route != "hold" && report.route != store {
                return Err(Error::new(format!(
                    "{url} routes to {}, although {store} is the primary; stop or restart it now",
                    report.route
                )));
            }
            if report.route == store || self.send(url, &report, &store).await? {
                return Ok(());
            }
        }
    }

    /// Returns `false` if the proxy has changed since `report`.
    async fn send(&self, url: &str, report: &Report, command: &str) -> Result<bool> {
        let path = format!("/{}/{}/{command}", report.process, report.version);
        let response = self
            .client
            .send_to(url, Request::new(Method::PUT, path))
            .await;
        let response = response.map_err(at(url))?;
        if response.status == StatusCode::CONFLICT {
            return Ok(false);
        }
        response.success().map(|_| true).map_err(at(url))
    }
}

fn at(url: &str) -> impl Fn(Error) -> Error {
    move |error| Error::new(format!("{url}: {error}"))
}
