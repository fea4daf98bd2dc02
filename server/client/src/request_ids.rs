//! Issues the request IDs of one client.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};

use http::HeaderValue;
use quorate_util::random;

use quorate_util::sync::lock;

#[derive(Debug)]
pub(super) struct RequestIds {
    session: u64,
    issued: Mutex<Issued>,
}

#[derive(Debug, Default)]
struct Issued {
    last: u64,
    /// Sequence numbers of writes that may still be retried.
    open: BTreeSet<u64>,
}

/// The ID of one write. Once it is dropped, the cluster may forget that write's result.
#[derive(Debug)]
pub(super) struct RequestId {
    ids: Arc<RequestIds>,
    sequence: u64,
}

impl RequestIds {
    pub(super) fn new() -> Self {
        Self {
            session: u64::from_le_bytes(random::bytes()),
            issued: Mutex::default(),
        }
    }

    /// The next ID and its header, [`REQUEST`](crate::headers::REQUEST). If write 7 is issued while
    /// 5 is still open, the header ends in `:7:4`.
    pub(super) fn next(self: &Arc<Self>) -> (RequestId, HeaderValue) {
        let mut issued = lock(&self.issued);
        issued.last += 1;
        let sequence = issued.last;
        issued.open.insert(sequence);
        let oldest = issued.open.first().expect("just inserted");
        let header = format!("{}:{sequence}:{}", self.session, oldest - 1);
        drop(issued);
        let ids = Arc::clone(self);
        let header = HeaderValue::try_from(header).expect("digits");
        (RequestId { ids, sequence }, header)
    }
}

impl Drop for RequestId {
    fn drop(&mut self) {
        lock(&self.ids.issued).open.remove(&self.sequence);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_finished_writes_are_acknowledged() {
        let ids = Arc::new(RequestIds::new());
        let next = || {
            let (id, header) = ids.next();
            let header = header.to_str().expect("digits").to_owned();
            let (session, rest) = header.split_once(':').expect("three fields");
            assert_eq!(session, ids.session.to_string());
            (id, rest.to_owned())
        };
        let (first, header) = next();
        assert_eq!(header, "1:0");
        let (second, header) = next();
        assert_eq!(header, "2:0");
        drop(second);
        let (_third, header) = next();
        assert_eq!(header, "3:0");
        drop(first);
        assert_eq!(next().1, "4:2");
    }
}
