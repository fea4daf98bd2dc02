//! Recognizes client libraries by their headers, to choose their [`Failover`] class: how soon a
//! member that cannot serve them returns an error, so that they try another member. An unknown
//! client is assumed not to retry, because an error may end its watch for good.

use http::header::{ACCEPT, HeaderMap, HeaderValue, USER_AGENT};
use quorate_client::headers::FAILOVER;
use quorate_core::Failover;

use super::grpc_metadata::Metadata;

pub(crate) fn v3_failover(headers: &HeaderMap, metadata: &Metadata<'_>) -> Failover {
    let agent = text(metadata.user_agent);
    let requested = metadata.may_name_failover.then(|| requested(headers));
    requested.flatten().unwrap_or_else(|| {
        if metadata.api_version.is_some() && agent.contains("grpc-go") {
            // clientv3, unlike a bare stub, retries for long and resumes its streams.
            Failover::Immediate
        } else if agent.contains("grpc-node") {
            // npm's etcd3 resumes too, but shuns an endpoint after three errors, even its only one.
            Failover::Delayed
        } else {
            Failover::LastResort
        }
    })
}

pub(crate) fn v2_failover(headers: &HeaderMap) -> Failover {
    requested(headers).unwrap_or_else(|| {
        let (agent, accept) = (text(headers.get(USER_AGENT)), text(headers.get(ACCEPT)));
        let is_node_etcd = agent.is_empty() && accept == "application/json";
        let is_event_source = accept.contains("text/event-stream");
        // etcd's Go client and node-etcd try each endpoint once.
        if agent.starts_with("Go-http-client/") || is_node_etcd || is_event_source {
            Failover::Delayed
        } else {
            Failover::LastResort
        }
    })
}

pub(crate) fn is_grpc_go(headers: &HeaderMap) -> bool {
    text(headers.get(USER_AGENT)).contains("grpc-go")
}

/// Whether the client looks like python-etcd, which changes endpoints after a broken connection,
/// but never because of an HTTP status.
pub(crate) fn needs_broken_connection(headers: &HeaderMap) -> bool {
    text(headers.get(USER_AGENT)).starts_with("python-urllib3/") && requested(headers).is_none()
}

/// The class that the client or a proxy has asked for.
fn requested(headers: &HeaderMap) -> Option<Failover> {
    match headers.get(FAILOVER)?.as_bytes() {
        b"immediate" => Some(Failover::Immediate),
        b"delayed" => Some(Failover::Delayed),
        b"last-resort" => Some(Failover::LastResort),
        _ => None,
    }
}

fn text(value: Option<&HeaderValue>) -> &str {
    value.and_then(|it| it.to_str().ok()).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use Failover::{Delayed, Immediate, LastResort};

    use super::*;

    #[test]
    fn only_known_libraries_are_sent_away_early() {
        let agent = |name| ("user-agent", name);
        let version = ("client-api-version", "3.5");
        let cases: [(&[_], _, _); 10] = [
            (&[], LastResort, LastResort),
            (&[agent("grpc-go/1.59.0"), version], Immediate, LastResort),
            (&[agent("grpc-go/1.59.0")], LastResort, LastResort),
            (&[agent("grpc-node-js/1.14.0")], Delayed, LastResort),
            (&[agent("grpc-python/1.76.0")], LastResort, LastResort),
            (&[agent("Go-http-client/1.1")], LastResort, Delayed),
            (&[("accept", "application/json")], LastResort, Delayed),
            (&[("accept", "text/event-stream")], LastResort, Delayed),
            (&[("x-quorate-failover", "immediate")], Immediate, Immediate),
            (&[("x-quorate-failover", "soon")], LastResort, LastResort),
        ];
        for (fields, v3, v2) in cases {
            let mut headers = HeaderMap::new();
            for &(name, value) in fields {
                headers.insert(name, HeaderValue::from_static(value));
            }
            let metadata = Metadata::of(&headers);
            assert_eq!(v3_failover(&headers, &metadata), v3, "{fields:?}");
            assert_eq!(v2_failover(&headers), v2, "{fields:?}");
        }
    }
}
