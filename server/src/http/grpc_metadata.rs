//! The request headers that each v3 call is searched for. One pass over its few headers costs less
//! than a lookup for each.

use http::{HeaderMap, HeaderValue};

/// The first value of each header.
#[derive(Default)]
pub(crate) struct Metadata<'a> {
    pub(crate) timeout: Option<&'a HeaderValue>,
    pub(crate) encoding: Option<&'a HeaderValue>,
    /// Either may carry a v3 token.
    pub(crate) token: Option<&'a HeaderValue>,
    pub(crate) authorization: Option<&'a HeaderValue>,
    /// Asks for an error instead of a wait for a leader.
    pub(crate) has_leader: Option<&'a HeaderValue>,
    /// Sent by etcd's Go client.
    pub(crate) api_version: Option<&'a HeaderValue>,
    pub(crate) user_agent: Option<&'a HeaderValue>,
    pub(crate) expect: Option<&'a HeaderValue>,
    pub(crate) move_epoch: Option<&'a HeaderValue>,
    /// Whether any header may ask for a failover class.
    pub(crate) may_name_failover: bool,
}

impl<'a> Metadata<'a> {
    pub(crate) fn of(headers: &'a HeaderMap) -> Self {
        let mut this = Self::default();
        for (name, value) in headers {
            let field = match name.as_str() {
                "grpc-timeout" => &mut this.timeout,
                "grpc-encoding" => &mut this.encoding,
                "token" => &mut this.token,
                "authorization" => &mut this.authorization,
                "hasleader" => &mut this.has_leader,
                "client-api-version" => &mut this.api_version,
                "user-agent" => &mut this.user_agent,
                "expect" => &mut this.expect,
                quorate_client::headers::MOVE_EPOCH => &mut this.move_epoch,
                name => {
                    this.may_name_failover |= matches!(name, "via" | "x-quorate-failover");
                    continue;
                }
            };
            field.get_or_insert(value);
        }
        this
    }

    pub(crate) fn token_text(&self) -> Option<&'a str> {
        let mut values = self.token.into_iter().chain(self.authorization);
        let token = values.find(|it| !it.is_empty())?;
        Some(token.to_str().unwrap_or_default())
    }
}
