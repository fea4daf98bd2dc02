//! The steps of the runbooks in docs/membership.md. `via` is the member that gets the request.

use serde_json::{Value, json};

use crate::support::client::Response;
use crate::support::cluster::Cluster;

pub(super) const JSON: (&str, &str) = ("Content-Type", "application/json");

#[track_caller]
pub(super) fn assert_refused(response: &Response, reason: &str) {
    assert_eq!(response.status, 500, "{response:?}");
    let given = response.header("X-Quorate-Reason").unwrap_or_default();
    assert!(given.contains(reason), "{given:?} lacks {reason:?}");
}

/// Whether a change failed only because a busy machine delayed a member or caused an election.
fn is_transient(response: &Response) -> bool {
    let reason = response.header("X-Quorate-Reason").unwrap_or_default();
    ["quorum", "caught up"]
        .iter()
        .any(|expected_text| reason.contains(expected_text))
}

impl Cluster {
    pub(super) async fn members_api(
        &self,
        via: usize,
        method: &str,
        path: &str,
        body: &Value,
    ) -> Response {
        let body = if body.is_null() {
            String::new()
        } else {
            body.to_string()
        };
        let mut client = self.client(via).await;
        client
            .ask_with(method, &format!("/v2/members{path}"), &[JSON], &body)
            .await
    }

    /// Repeats a change while it fails for a transient reason.
    pub(super) async fn change(
        &self,
        via: usize,
        method: &str,
        path: &str,
        body: &Value,
    ) -> Response {
        let attempt = || async {
            let response = self.members_api(via, method, path, body).await;
            (!is_transient(&response)).then_some(response)
        };
        self.until("a membership change", attempt).await
    }

    pub(super) async fn member_list(&self, via: usize) -> Vec<Value> {
        let list = self.get(via, "/v2/members").await.document();
        list["members"].as_array().expect("members").clone()
    }

    pub(super) async fn member_entry(&self, via: usize, member: usize) -> Value {
        let url = self.peer_url(member);
        let find = || async {
            let mut list = self.member_list(via).await.into_iter();
            list.find(|entry| entry["peerURLs"][0] == url)
        };
        self.until("the member is listed", find).await
    }

    pub(super) async fn member_id(&self, via: usize, member: usize) -> String {
        let entry = self.member_entry(via, member).await;
        entry["id"].as_str().expect("an ID").to_owned()
    }

    /// Adds `member` and starts it, without waiting for its promotion.
    pub(super) async fn add_and_start(&mut self, via: usize, member: usize, is_learner: bool) {
        let body = json!({"peerURLs": [self.peer_url(member)], "isLearner": is_learner});
        let added = self.change(via, "POST", "", &body).await;
        assert_eq!(added.status, 201, "{added:?}");
        self.set_joining(member);
        self.run(member);
    }

    /// Adds a new voter and returns its number.
    pub(super) async fn grow(&mut self, via: usize) -> usize {
        let member = self.allocate();
        self.add_and_start(via, member, false).await;
        self.wait_for_voter(via, member).await;
        member
    }

    pub(super) async fn wait_for_voter(&self, via: usize, member: usize) {
        let votes = async || {
            let entry = self.member_entry(via, member).await;
            entry["name"] != "" && entry["isLearner"].is_null()
        };
        self.eventually("the member is promoted", votes).await;
    }

    pub(super) async fn remove(&self, via: usize, member: usize) {
        let path = format!("/{}", self.member_id(via, member).await);
        let removed = self.change(via, "DELETE", &path, &Value::Null).await;
        assert_eq!(removed.status, 204, "{removed:?}");
    }

    pub(super) async fn expect_exit_after_removal(&mut self, member: usize) {
        self.expect_exit(member, 0).await;
        self.wait_for_log(member, "removed from the cluster").await;
    }

    pub(crate) async fn active_format(&self, via: usize) -> u8 {
        let response = self.get(via, "/v2/members").await;
        let format = response.header("X-Quorate-Cluster-Format");
        format.and_then(|text| text.parse().ok()).expect("a format")
    }

    pub(crate) async fn wait_for_format(&self, via: usize, format: u8) {
        let is_active = async || self.active_format(via).await == format;
        self.eventually("the format is active", is_active).await;
    }
}
