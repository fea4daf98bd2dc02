//! How a v3 client connects and logs in.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use super::{CallError, ErrorKind};
use crate::connector::Trust;
use crate::grpc::{GrpcClient, GrpcSettings};
use crate::pin::ClusterPin;

/// The settings of a [`Client`](super::Client).
#[derive(Clone, Debug)]
pub struct Settings {
    trust: Trust,
    pub(super) grpc: GrpcSettings,
    pub(super) total_timeout: Duration,
    /// These are tried in order.
    pub logins: Vec<Login>,
    /// A token that replaces the login.
    pub token: Option<String>,
    /// The epoch of a move. A session sends the value that this had when it was opened.
    pub move_epoch: Option<Arc<AtomicU64>>,
    /// Whether a denied call is sent once more after a new login, because authentication may have
    /// been enabled since the last one.
    pub logs_in_when_denied: bool,
    /// Keeps all calls on one cluster.
    pub pin: Option<ClusterPin>,
    /// Repeats an idempotent call for this long after its first failure, and at least once for each
    /// endpoint. Each attempt then gets all of `total_timeout`, and other calls are not repeated.
    pub outage_timeout: Option<Duration>,
    /// Receives a line for each call and each failed attempt.
    pub debug: fn(fmt::Arguments<'_>),
    /// Receives the cause when a watch has failed several times in a row.
    pub on_watch_outage: fn(&str),
}

/// A user and a password.
#[derive(Clone, PartialEq, Eq)]
pub struct Login {
    /// The user's name.
    pub user: String,
    /// `Debug` leaves it out.
    pub password: String,
}

impl Settings {
    /// `total_timeout` is the limit for a call with its retries.
    pub fn new(trust: Trust, grpc: GrpcSettings, total_timeout: Duration) -> Self {
        Self {
            trust,
            grpc,
            total_timeout,
            logins: Vec::new(),
            token: None,
            move_epoch: None,
            logs_in_when_denied: false,
            pin: None,
            outage_timeout: None,
            debug: |_| {},
            on_watch_outage: |_| {},
        }
    }

    /// A connection that opens on its first call. Fails if the URL or a TLS file is invalid.
    pub fn connection(&self, url: &str) -> Result<GrpcClient, CallError> {
        GrpcClient::with_settings(url, &self.trust, self.grpc)
            .map_err(|message| CallError::new(ErrorKind::Other, message))
    }
}

impl fmt::Debug for Login {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut login = f.debug_struct("Login");
        login.field("user", &self.user).finish_non_exhaustive()
    }
}
