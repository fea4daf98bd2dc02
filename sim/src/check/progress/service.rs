//! Judges the profile `calm` by what its clients see, without a list of excuses.
//!
//! * **calm.** No call fails or times out, unless its member stops while it is in flight. A lease
//!   that its holder keeps renewing does not end.

use std::collections::BTreeMap;
use std::fmt;

use quorate_core::store::v3::{Reply, Request};

use crate::check::model::V3Response;
use crate::check::{Verdict, ensure};
use crate::env::clock::Time;

#[derive(Debug, Default)]
pub(crate) struct Service {
    /// When each client has sent its current attempt.
    sent: BTreeMap<usize, Time>,
    /// When each node began to serve. One that is stopping or down is missing.
    serving_since: BTreeMap<usize, Time>,
}

impl Service {
    pub(crate) fn on_start(&mut self, now: Time, node_index: usize) {
        self.serving_since.insert(node_index, now);
    }

    pub(crate) fn on_stop(&mut self, node_index: usize) {
        self.serving_since.remove(&node_index);
    }

    pub(crate) fn on_send(&mut self, now: Time, client: usize) {
        self.sent.insert(client, now);
    }

    /// The current attempt of `client` at this node has ended without a result.
    pub(crate) fn check_failure(
        &self,
        client: usize,
        node_index: usize,
        failure: &dyn fmt::Debug,
    ) -> Verdict {
        let (sent, serving_since) = (self.sent[&client], self.serving_since.get(&node_index));
        let has_stopped = serving_since.is_none_or(|&since| since > sent);
        ensure(has_stopped, "calm", &[node_index], || {
            format!("the call that c{client} sent to n{node_index} at {sent} fails: {failure:?}")
        })
    }
}

/// A holder's keepalive has got a response.
pub(crate) fn check_renewal(
    node_index: usize,
    request: &Request,
    response: &V3Response,
) -> Verdict {
    let is_renewed = match (request, &response.1) {
        (Request::KeepAlive(_), reply) => matches!(reply, Ok(Reply::Lease { ttl: 1.., .. })),
        _ => true,
    };
    ensure(is_renewed, "calm", &[node_index], || {
        format!("a lease ends although it is renewed: {request:?} returns {response:?}")
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::check::id_of;

    #[test]
    fn a_call_may_fail_only_if_its_member_stops_meanwhile() {
        let mut service = Service::default();
        service.on_start(Time(1), 0);
        service.on_send(Time(2), 7);
        assert_eq!(id_of(&service.check_failure(7, 0, &"busy")), "calm");
        service.on_stop(0);
        assert_eq!(service.check_failure(7, 0, &"lost"), Ok(()));
        service.on_start(Time(3), 0);
        assert_eq!(service.check_failure(7, 0, &"lost"), Ok(()));
        service.on_send(Time(4), 7);
        assert_eq!(id_of(&service.check_failure(7, 0, &"busy")), "calm");
    }
}
