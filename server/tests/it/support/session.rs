//! Makes requests through the v2 API and the v3 JSON gateway as one user. In a v3 body, `<text>`
//! stands for the base64 of `text`.

use std::net::SocketAddr;

use serde_json::{Value, json};

use crate::support::client::{Client, Response};
use crate::support::v3::b64;

const PASSWORD: &str = "secret";

#[derive(Clone)]
pub(crate) struct Session {
    pub(crate) address: SocketAddr,
    /// The `Authorization` header for v3. Empty for an anonymous session.
    pub(crate) token: String,
    /// The `Authorization` header for v2. Empty for an anonymous session.
    pub(crate) basic: String,
}

/// Parses JSON after encoding each `<text>`.
pub(crate) fn expand(text: &str) -> Value {
    let pieces = text.split(['<', '>']).enumerate();
    let json: String = pieces
        .map(|(n, piece)| {
            if n % 2 == 1 {
                b64(piece)
            } else {
                piece.to_owned()
            }
        })
        .collect();
    serde_json::from_str(&json).expect(text)
}

/// The `Authorization` header for `user:password`.
pub(crate) fn basic(credentials: &str) -> String {
    format!("Basic {}", b64(credentials))
}

pub(crate) async fn get_as(address: SocketAddr, target: &str, authorization: &str) -> Response {
    let mut client = Client::connect(address).await;
    let headers = [("Authorization", authorization)];
    client.ask_with("GET", target, &headers, "").await
}

impl Session {
    pub(crate) fn anonymous(address: SocketAddr) -> Self {
        Self {
            address,
            token: String::new(),
            basic: String::new(),
        }
    }

    pub(crate) fn with_token(&self, token: &str) -> Self {
        Self {
            token: token.to_owned(),
            ..self.clone()
        }
    }

    pub(crate) async fn login(&self, name: &str) -> Self {
        let response = self
            .ok(
                "auth/authenticate",
                json!({"name": name, "password": PASSWORD}),
            )
            .await;
        Self {
            address: self.address,
            token: response["token"].as_str().expect("a token").to_owned(),
            basic: basic(&format!("{name}:{PASSWORD}")),
        }
    }

    /// Adds a user with a role of the same name and these grants: type, key and range end.
    pub(crate) async fn add_user(&self, name: &str, grants: &[[&str; 3]]) {
        // The lowest cost keeps the tests fast.
        let hash = bcrypt::hash_with_salt(PASSWORD, 4, [0; 16])
            .expect("a hash")
            .to_string();
        self.ok(
            "auth/user/add",
            json!({"name": name, "hashedPassword": b64(&hash)}),
        )
        .await;
        self.ok("auth/role/add", json!({"name": name})).await;
        self.ok("auth/user/grant", json!({"user": name, "role": name}))
            .await;
        for [kind, key, end] in grants {
            let perm = json!({"permType": kind, "key": b64(key), "range_end": b64(end)});
            self.ok("auth/role/grant", json!({"name": name, "perm": perm}))
                .await;
        }
    }

    /// Enables authentication through v3, and logs in as root.
    pub(crate) async fn enable_auth(&self) -> Self {
        self.add_user("root", &[]).await;
        self.ok("auth/enable", "{}").await;
        self.login("root").await
    }

    /// Sends a v3 request without waiting for the response.
    pub(crate) async fn send(&self, path: &str, body: impl ToString) -> Client {
        let mut client = Client::connect(self.address).await;
        let (target, body) = (format!("/v3/{path}"), expand(&body.to_string()).to_string());
        client
            .send_request("POST", &target, &[("Authorization", &self.token)], &body)
            .await;
        client
    }

    /// The response to a v3 request, or the first message of a stream.
    pub(crate) async fn call(&self, path: &str, body: impl ToString) -> Value {
        let mut client = self.send(path, body).await;
        let text = if matches!(path, "watch" | "election/observe") {
            let head = client.head().await;
            if head.status != 200 {
                return json!({"error": {"http_code": head.status}});
            }
            client.piece().await.expect("a message")
        } else {
            client.answer(true).await.body
        };
        serde_json::from_str(text.lines().next().expect("a response")).expect(&text)
    }

    pub(crate) async fn ok(&self, path: &str, body: impl ToString) -> Value {
        let response = self.call(path, body).await;
        assert!(response["error"].is_null(), "{path}: {response}");
        response
    }

    pub(crate) async fn grant(&self, id: u64, ttl: u64) {
        self.ok("lease/grant", json!({"ID": id, "TTL": ttl})).await;
    }

    pub(crate) async fn fails(&self, path: &str, body: impl ToString, message: &str) {
        let response = self.call(path, body).await;
        assert_eq!(
            response["message"],
            format!("etcdserver: {message}"),
            "{path}: {response}"
        );
    }

    pub(crate) async fn v2(&self, method: &str, path: &str, body: &str) -> Response {
        let mut client = Client::connect(self.address).await;
        client
            .ask_with(
                method,
                &format!("/v2/{path}"),
                &[("Authorization", &self.basic)],
                body,
            )
            .await
    }

    pub(crate) async fn v2_ok(&self, method: &str, path: &str, body: &str) {
        let response = self.v2(method, path, body).await;
        assert!(response.status < 300, "{path}: {response:?}");
    }

    pub(crate) async fn assert_root_can_write(&self) {
        let root = self.login("root").await;
        root.v2_ok("PUT", "keys/a", "value=1").await;
    }

    /// Every key with its revisions and lease.
    pub(crate) async fn dump(&self) -> Value {
        self.ok("kv/range", r#"{"key":"AA==","range_end":"AA=="}"#)
            .await["kvs"]
            .take()
    }
}
