//! `/debug/vars` and `/config/local/log`: process details and the runtime log level.

use std::time::SystemTime;

use bytes::Bytes;
use http::header::HeaderValue;
use http::request::Parts;
use http::{Method, StatusCode};
use serde::Deserialize;
use serde_json::json;

use crate::config::mask_secrets;
use crate::http::reply::{self, Failure, Reply};
use crate::member::Member;

/// `GET /debug/vars`: details of the process and its Raft state, for debugging.
pub(crate) async fn serve_variables(member: &Member, method: &Method) -> Reply {
    if *method != Method::GET {
        return reply::not_allowed("GET");
    }
    let arguments = mask_secrets(std::env::args_os());
    let uptime = SystemTime::now().duration_since(member.started);
    let raft = member.node.view().await.ok().map(|view| {
        let status = view.status;
        json!({
            "id": status.id.to_string(),
            "term": status.term.0,
            "leader": status.leader.map(|leader| leader.to_string()),
            "last": status.last.index.0,
            "persisted": status.persisted.0,
            "committed": status.committed.0,
            "applied": status.applied.index.0,
            "checkpointed": status.checkpointed.index.0,
            "first": status.first.0,
            "revision": status.revision.0,
            "stateHash": format!("{:032x}", status.state_hash),
        })
    });
    let variables = json!({
        "cmdline": arguments,
        "quorate": {
            "version": env!("CARGO_PKG_VERSION"),
            "uptimeSeconds": uptime.unwrap_or_default().as_secs(),
            "raft": raft,
        },
    });
    let mut document = serde_json::to_vec_pretty(&variables).expect("strings and numbers");
    document.push(b'\n');
    let kind = HeaderValue::from_static("application/json; charset=utf-8");
    reply::full(StatusCode::OK, kind, document)
}

/// `PUT /config/local/log`: changes the log level.
pub(crate) async fn serve_log_level<B>(member: &Member, head: &Parts, body: B) -> Reply
where
    B: http_body::Body<Data = Bytes> + Unpin,
{
    #[derive(Deserialize)]
    struct RequestBody {
        #[serde(rename = "Level", alias = "level", default)]
        level: String,
    }

    if head.method != Method::PUT {
        return reply::not_allowed("PUT");
    }
    if let Err(denied) = member.admit_root(head).await {
        return Failure::from(denied).reply();
    }
    let body = match member.read_json(head, body).await {
        Ok(body) => body,
        Err(failure) => return failure.reply(),
    };
    let wanted = match serde_json::from_slice::<RequestBody>(&body) {
        Ok(wanted) => wanted.level,
        Err(_) => return Failure::bad("Invalid json body").reply(),
    };
    if member.log_level.set(&wanted) {
        reply::empty(StatusCode::NO_CONTENT)
    } else {
        Failure::bad(format!("Invalid log level {wanted}")).reply()
    }
}
