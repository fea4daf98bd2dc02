//! Applies `AccessPolicy::refuse_cross_site` before routing, so that no API or protocol misses it.

use http::request::Parts;
use http::{Method, header};
use quorate_client::is_discovery;

use super::{Audience, Router};
use crate::admin::health;
use crate::http::RequestBody;
use crate::http::access::Route;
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
        let policy = &self.starting.access;
        let refusal = reply::signed(policy.refuse_cross_site(head, self.route(head))?);
        if !head.headers.contains_key(header::EXPECT) {
            pass_over(body).await;
        }
        Some(refusal)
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
