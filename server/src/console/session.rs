//! `GET /ui/session`: tells the page which cluster it shows, and to whom.
//!
//! A page cannot read its own client certificate, and no v3 call returns the caller's name. The
//! other fields are those that v3's `AuthStatus` gives to any client.

use http::request::Parts;
use http::{StatusCode, header};
use quorate_core::session::{Credentials as _, Identity};
use serde_json::json;

use crate::auth::caller::Caller;
use crate::http::reply::{self, Reply};
use crate::member::Member;

/// Uses the member's own state, so that the console works without a quorum.
pub(super) async fn serve(member: &Member, head: &Parts) -> Reply {
    let node = &member.node;
    let mut caller = Caller::new(head, node, &member.passwords);
    caller.finish(head, &member.passwords).await;
    let auth = node.recovered_auth().unwrap_or_else(|| node.auth());
    let user = match caller.identify(&auth) {
        Identity::User(name) | Identity::Certificate(name) => Some(name),
        Identity::Anonymous | Identity::Invalid => None,
    };
    let document = json!({
        "clusterId": format!("{:x}", node.cluster_id()),
        "authEnabled": auth.is_enabled(),
        "user": user,
    });
    let reply = reply::json(StatusCode::OK, document.to_string());
    reply::with_header(reply, header::CACHE_CONTROL, "no-store")
}
