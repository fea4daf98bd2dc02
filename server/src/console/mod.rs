//! The web console at `/ui/`: static files that run in the browser and call the public APIs.
//! They hold no data, so they are served without authentication.

use http::header::{self, HeaderValue};
use http::request::Parts;
use http::{Method, StatusCode};

use crate::http::reply::{self, Reply};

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
const ASSETS: &[(&str, &str)] = embed!["assets":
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
    "/lib/bytes.js",
    "/lib/diff.js",
    "/lib/dom.js",
    "/lib/format.js",
    "/lib/json.js",
    "/lib/keyboard.js",
    "/lib/kubernetes.js",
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
    "/views/editor.js",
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
    "/views/pager.js",
    "/views/panel.js",
    "/views/space.js",
    "/views/time.js",
    "/views/tree.js",
    "/views/undo.js",
    "/views/users.js",
    "/views/value.js",
];

/// The pages that findings cite, so that their links need neither the internet nor the source.
/// `manual` is a symbolic link, which `cargo package` follows.
const RUNBOOKS: &[(&str, &str)] = embed![".":
    "/manual/backup.md",
    "/manual/clustering.md",
    "/manual/configuration.md",
    "/manual/incidents.md",
    "/manual/limits.md",
    "/manual/load.md",
    "/manual/membership.md",
    "/manual/operations.md",
    "/manual/production.md",
    "/manual/quoratectl.md",
    "/manual/releases.md",
    "/manual/security.md",
    "/manual/troubleshooting.md",
    "/manual/undo.md",
];

/// Serves the file at `path`, the part of the request path that follows `/ui`.
pub(crate) fn serve(head: &Parts, path: &[u8]) -> Reply {
    if !matches!(head.method, Method::GET | Method::HEAD) {
        return reply::not_allowed("GET,HEAD");
    }
    let path: &[u8] = match path {
        // Relative, so that it also works below a reverse proxy's prefix.
        b"" => return reply::redirect(&head.method, "ui/"),
        b"/" => b"/index.html",
        _ => path,
    };
    let mut files = ASSETS.iter().chain(RUNBOOKS);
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
