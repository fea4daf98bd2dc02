//! The web console at `/ui/`: static files that run in the browser and call the public APIs.
//! They hold no data, so they are served without authentication.

#[cfg(not(runbooks_in_main))]
mod runbooks;
mod session;

use http::header::{self, HeaderValue};
use http::request::Parts;
use http::{Method, StatusCode};

use crate::http::reply::{self, Reply};
use crate::member::Member;

/// Allows only the console's own files and requests to this server. Trusted Types also make the
/// browser refuse to parse any string as HTML.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; \
    connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; \
    require-trusted-types-for 'script'; trusted-types 'none'";

macro_rules! embed {
    ($directory:literal: $($path:literal,)*) => {
        &[$(($path, include_str!(concat!($directory, $path))),)*]
    };
}

/// Paths below `/ui`, with their contents.
type Files = &'static [(&'static str, &'static str)];

const ASSETS: Files = embed!["assets":
    "/api/access.js",
    "/api/changes.js",
    "/api/cluster.js",
    "/api/gateway.js",
    "/api/history.js",
    "/api/kv.js",
    "/api/leases.js",
    "/api/listing.js",
    "/api/readable.js",
    "/api/undo.js",
    "/api/usage.js",
    "/api/users.js",
    "/api/v2.js",
    "/api/watch.js",
    "/base.css",
    "/icon.svg",
    "/index.html",
    "/kubernetes.json",
    "/lib/amount.js",
    "/lib/bytes.js",
    "/lib/diff.js",
    "/lib/dom.js",
    "/lib/format.js",
    "/lib/json.js",
    "/lib/keyboard.js",
    "/lib/kubernetes.js",
    "/lib/patch.js",
    "/lib/point.js",
    "/lib/protobuf.js",
    "/lib/ranges.js",
    "/lib/route.js",
    "/lib/tasks.js",
    "/lib/treemap.js",
    "/lib/yaml.js",
    "/main.js",
    "/views.css",
    "/views/branch.js",
    "/views/changes.js",
    "/views/chart.js",
    "/views/cluster.js",
    "/views/confirm.js",
    "/views/countdown.js",
    "/views/details.js",
    "/views/dialog.js",
    "/views/differences.js",
    "/views/editor.js",
    "/views/events.js",
    "/views/feed.js",
    "/views/findings.js",
    "/views/header.js",
    "/views/history.js",
    "/views/keys.js",
    "/views/leases.js",
    "/views/limits.js",
    "/views/list.js",
    "/views/load.js",
    "/views/locks.js",
    "/views/manual.js",
    "/views/name.js",
    "/views/pager.js",
    "/views/panel.js",
    "/views/report.js",
    "/views/space.js",
    "/views/time.js",
    "/views/tree.js",
    "/views/undo.js",
    "/views/users.js",
    "/views/value.js",
];

/// Like [`ASSETS`], for the pages of the manual. `build.rs` explains why `main.rs` may embed them.
#[cfg(runbooks_in_main)]
static RUNBOOKS: std::sync::OnceLock<Files> = std::sync::OnceLock::new();

/// Gives the console its runbooks. Only the first call has an effect.
#[cfg(runbooks_in_main)]
pub fn set_runbooks(pages: Files) {
    RUNBOOKS.get_or_init(|| pages);
}

#[cfg(runbooks_in_main)]
fn runbooks() -> Files {
    RUNBOOKS.get().copied().unwrap_or_default()
}

#[cfg(not(runbooks_in_main))]
const fn runbooks() -> Files {
    runbooks::PAGES
}

/// Serves `path`, the part of the request path that follows `/ui`.
pub(crate) async fn serve(member: &Member, head: &Parts, path: &[u8]) -> Reply {
    if !matches!(head.method, Method::GET | Method::HEAD) {
        return reply::not_allowed("GET,HEAD");
    }
    let path: &[u8] = match path {
        // Relative, so that it also works below a reverse proxy's prefix.
        b"" => return reply::redirect(&head.method, "ui/"),
        b"/" => b"/index.html",
        b"/session" => return session::serve(member, head).await,
        _ => path,
    };
    let mut files = ASSETS.iter().chain(runbooks());
    let Some(&(name, content)) = files.find(|(name, _)| name.as_bytes() == path) else {
        return reply::not_found();
    };
    let mut reply = reply::full(StatusCode::OK, content_type(name), content);
    for (name, value) in [
        (header::CONTENT_SECURITY_POLICY, POLICY),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (header::REFERRER_POLICY, "no-referrer"),
        // Cached modules could mix two versions after an upgrade.
        (header::CACHE_CONTROL, "no-cache"),
    ] {
        reply = reply::with_header(reply, name, value);
    }
    reply
}

fn content_type(name: &str) -> HeaderValue {
    HeaderValue::from_static(match name.rsplit('.').next() {
        Some("html") => "text/html; charset=utf-8",
        Some("css") => "text/css; charset=utf-8",
        Some("js") => "text/javascript; charset=utf-8",
        Some("json") => "application/json",
        Some("md") => "text/plain; charset=utf-8",
        Some("svg") => "image/svg+xml",
        _ => "application/octet-stream",
    })
}
