//! Finds out whether quorate or any version of etcd has authentication turned on.

use quorate_client::v3::{CallError, Client, ErrorKind};
use quorate_proto as pb;

pub(crate) async fn is_enabled(client: &Client) -> Result<bool, CallError> {
    match client.call_idempotent(pb::AuthStatusRequest {}).await {
        Ok(pb::AuthStatusResponse { enabled, .. }) => Ok(enabled),
        Err(error) if error.kind == ErrorKind::PermissionDenied => Ok(true),
        // etcd before 3.5 lacks this call.
        Err(error) if error.kind == ErrorKind::Unimplemented => checks_logins(client).await,
        Err(error) => Err(error),
    }
}

/// Like [`is_enabled`], but adds no entry to etcd's log. It attempts a login with an empty name:
/// etcd either says that authentication is off, or rejects the login, which shows that it is on.
pub(crate) async fn checks_logins(client: &Client) -> Result<bool, CallError> {
    let login = client.call_idempotent(pb::AuthenticateRequest::default());
    match login.await {
        Err(error) if error.kind == ErrorKind::AuthDisabled => Ok(false),
        Err(error) if error.kind.is_temporary() => Err(error),
        Ok(_) | Err(_) => Ok(true),
    }
}
