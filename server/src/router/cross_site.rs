//! Applies `AccessPolicy::refuse_cross_site` before routing, so that no API or protocol misses it.

use http::request::Parts;
use http::{Method, header};
use quorate_client::is_discovery;
use tokio::time::timeout;

use super::{Audience, Opened, Router, STARTUP_TIMEOUT, still_starting};
use crate::admin::health;
use crate::http::RequestBody;
use crate::http::access::{AccessPolicy, Route};
use crate::http::body_reader::pass_over;
use crate::http::reply::{self, Reply};

impl Router {
    /// Returns the refusal of a cross-site request, or `None` if it may go on without its cookies.
    pub(super) async fn check_cross_site(
        &self,
        head: &mut Parts,
        body: &mut impl RequestBody,
    ) -> Option<Reply> {
        // Browsers send a host's cookies to all of its ports, so cookies are dropped, not refused.
        head.headers.remove(header::COOKIE);
        let refusal = match self.access_policy().await {
            Some(policy) => reply::signed(policy.refuse_cross_site(head, self.route(head))?),
            None => still_starting(),
        };
        if !head.headers.contains_key(header::EXPECT) {
            pass_over(body).await;
        }
        Some(refusal)
    }

    /// The policy of the member or proxy, or `None` if it does not start in time.
    async fn access_policy(&self) -> Option<&AccessPolicy> {
        if let Some(starting) = &self.starting {
            return Some(&starting.access);
        }
        match timeout(STARTUP_TIMEOUT, self.backend.wait()).await.ok()? {
            Opened::Member { member, .. } => Some(&member.gatekeeper),
            Opened::Proxy(proxy) => Some(&proxy.gatekeeper),
        }
    }

    fn route(&self, head: &Parts) -> Route {
        let is_read = matches!(head.method, Method::GET | Method::HEAD);
        match head.uri.path() {
            _ if self.audience != Audience::Clients => Route::Probe,
            "/ui" | "/ui/" if is_read => Route::Page,
            "/version" => Route::Probe,
            // A path with `..` or percent escapes could resolve to a route that is not a probe.
            path if health::is_probe(path) && !path.contains(['.', '%']) => Route::Probe,
            path if is_discovery(path) => Route::WritesOnGet,
            _ => Route::Other,
        }
    }
}
