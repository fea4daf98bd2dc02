//! Withholds all keys while authentication is off, although the environment asks for it.
//!
//! Bitnami's image enables authentication if it is given a password for root. Its script starts a
//! member with that variable in order to do so, which is why the start is not refused.

use quorate_runtime::Node;

use crate::config::Settings;

/// The gRPC services and methods that reveal and change no key or lease.
const KEYLESS_CALLS: [&str; 5] = [
    "/etcdserverpb.Auth/",
    "/etcdserverpb.Cluster/",
    "/etcdserverpb.Maintenance/Status",
    "/etcdserverpb.Maintenance/Alarm",
    "/grpc.health.v1.Health/",
];

/// The same for the routes below `/admin`.
const KEYLESS_ADMIN_ROUTES: [&[u8]; 3] = [b"status", b"health", b"members"];

/// The variable that asks for authentication, if one is set.
#[derive(Clone, Copy, Debug)]
pub(crate) struct AuthRequirement(Option<&'static str>);

impl AuthRequirement {
    pub(crate) const fn new(settings: &Settings) -> Self {
        Self(settings.root_password_variable)
    }

    /// The requirement for the gRPC method with this path.
    pub(crate) fn for_call(self, path: &str) -> Self {
        Self((self.0).filter(|_| !KEYLESS_CALLS.iter().any(|it| path.starts_with(it))))
    }

    /// The requirement for the HTTP route with this decoded and cleaned path.
    pub(crate) fn for_route(self, path: &[u8]) -> Self {
        Self(self.0.filter(|_| match path.strip_prefix(b"/admin/") {
            Some(rest) => !KEYLESS_ADMIN_ROUTES.iter().any(|it| rest.starts_with(it)),
            None => path.starts_with(b"/v2/keys") || path == b"/new",
        }))
    }

    /// The message for the client, if authentication is required and off.
    pub(crate) fn refusal(self, node: &Node) -> Option<String> {
        let variable = self.0.filter(|_| !node.auth().is_enabled())?;
        Some(format!(
            "quorate: no key is served while {variable} is set and authentication is off; run \
             `quoratectl user add root`, `quoratectl user grant-role root root` and `quoratectl \
             auth enable`"
        ))
    }

    /// Like [`Self::refusal`], but catches up first: another member may just have enabled it.
    pub(crate) async fn check(self, node: &Node) -> Result<(), String> {
        if self.refusal(node).is_some() {
            // Without a quorum, the local state decides.
            let _ = Box::pin(node.catch_up()).await;
        }
        self.refusal(node).map_or(Ok(()), Err)
    }
}
