//! The names of the gRPC metadata that each call is searched for. A name given as text would be
//! parsed at every lookup.

use http::HeaderName;

pub(crate) static TIMEOUT: HeaderName = HeaderName::from_static("grpc-timeout");
pub(crate) static ENCODING: HeaderName = HeaderName::from_static("grpc-encoding");
/// Carries a v3 token.
pub(crate) static TOKEN: HeaderName = HeaderName::from_static("token");
/// Asks for an error instead of a wait for a leader.
pub(crate) static HAS_LEADER: HeaderName = HeaderName::from_static("hasleader");
/// Sent by etcd's Go client.
pub(crate) static API_VERSION: HeaderName = HeaderName::from_static("client-api-version");
