//! Measures the phases of a request and logs slow requests.
//!
//! The phases of a v2 keys request come from its [`RequestTimer`], and all else from its record.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use http::request::Parts;
use http::{Method, StatusCode};
use quorate_runtime::Node;
use quorate_util::LogThrottle;
use tracing::warn;

use crate::admission::Record;
use crate::usage::{Facts, Name, escape};

/// A response of up to this size fits into the connection's buffers, so sending it does not wait
/// for the client.
const UNREAD_BYTES_MAX: u64 = 16 << 10;

/// The method label of a keys request in etcd's metrics.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    /// A read.
    Get,
    /// A read with `quorum=true`.
    QuorumGet,
    /// `HEAD`.
    Head,
    /// `PUT`.
    Put,
    /// `POST`.
    Post,
    /// `DELETE`.
    Delete,
}

impl Kind {
    /// All kinds, indexed by discriminant.
    pub(crate) const ALL: [Self; 6] = [
        Self::Get,
        Self::QuorumGet,
        Self::Head,
        Self::Put,
        Self::Post,
        Self::Delete,
    ];

    /// Classifies a request whose method the keys API supports.
    #[must_use]
    pub(crate) fn of(method: &Method, quorum: bool) -> Self {
        match *method {
            Method::GET if quorum => Self::QuorumGet,
            Method::HEAD => Self::Head,
            Method::PUT => Self::Put,
            Method::POST => Self::Post,
            Method::DELETE => Self::Delete,
            _ => Self::Get,
        }
    }

    /// The value of the metric label.
    #[must_use]
    pub(crate) const fn label(self) -> &'static str {
        match self {
            Self::Get => "GET",
            Self::QuorumGet => "QGET",
            Self::Head => "HEAD",
            Self::Put => "PUT",
            Self::Post => "POST",
            Self::Delete => "DELETE",
        }
    }
}

/// Times the phases of one request.
#[derive(Debug)]
pub(crate) struct RequestTimer {
    started_at: Instant,
    parsed: Option<(Kind, Instant)>,
    replied_at: Option<Instant>,
}

/// The time from a request's headers until its response is ready. It excludes sending the response,
/// which depends on the client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Times {
    /// The total duration.
    pub(crate) whole: Duration,
    /// The kind and phases of a valid keys request.
    pub(crate) parts: Option<(Kind, Phases)>,
}

/// The durations of a request's phases.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Phases {
    /// Reading and parsing the body.
    pub(crate) body: Duration,
    /// Waiting for the member, including its queue, the leader and the log.
    pub(crate) member: Duration,
    /// Encoding the response.
    pub(crate) answer: Duration,
}

impl RequestTimer {
    /// Starts the timer when the request's headers have arrived.
    #[must_use]
    pub(crate) fn begin() -> Self {
        Self::since(Instant::now())
    }

    pub(crate) const fn since(started_at: Instant) -> Self {
        Self {
            started_at,
            parsed: None,
            replied_at: None,
        }
    }

    /// Marks the request as fully read and validated.
    pub(crate) fn understood(&mut self, kind: Kind) {
        self.parsed = Some((kind, Instant::now()));
    }

    /// Marks the arrival of the member's reply.
    pub(crate) fn answered(&mut self) {
        self.replied_at = Some(Instant::now());
    }

    /// Stops the timer when the response is ready to be sent.
    #[must_use]
    pub(crate) fn end(self) -> Times {
        let now = Instant::now();
        let parts = self.parsed.map(|(kind, parsed_at)| {
            let replied_at = self.replied_at.unwrap_or(now);
            let phases = Phases {
                body: parsed_at - self.started_at,
                member: replied_at - parsed_at,
                answer: now - replied_at,
            };
            (kind, phases)
        });
        Times {
            whole: now - self.started_at,
            parts,
        }
    }
}

/// Logs slow requests.
#[derive(Clone, Debug)]
pub(crate) struct SlowRequests {
    threshold: Option<Duration>,
    throttle: Arc<LogThrottle>,
}

/// A request that may turn out to be slow. It omits the query, which may hold a value or a secret.
struct Candidate {
    method: Method,
    path: String,
    client: Option<SocketAddr>,
    status: StatusCode,
    times: Times,
    /// The part of the wait for the member that went to its own disk.
    disk: Option<Duration>,
    /// The rest of that wait.
    replication: Option<Duration>,
}

impl SlowRequests {
    /// Logs requests that take at least `threshold`, or none if it is zero.
    #[must_use]
    pub(crate) fn new(threshold: Duration) -> Self {
        Self {
            threshold: (!threshold.is_zero()).then_some(threshold),
            throttle: Arc::new(LogThrottle::new(10, Duration::from_secs(10))),
        }
    }

    /// Logs a completed request if it was slow.
    pub(crate) fn look(&self, head: &Parts, status: StatusCode, times: &Times) {
        if self.is_slow(times.whole) {
            let candidate = Candidate::new(
                head,
                status,
                *times,
                Record::of(head).and_then(|it| it.client()),
            );
            self.log(&candidate, &Facts::default(), Duration::ZERO);
        }
    }

    /// Records the latency of a request whose response is ready, and has this `length` if that is
    /// known. A slow request is logged once its client has taken the response.
    pub(crate) fn observe(
        &self,
        node: &Node,
        record: &Record,
        head: &Parts,
        status: StatusCode,
        times: &Times,
        length: Option<u64>,
    ) {
        record.facts(|facts| {
            let whole = times.whole;
            facts.on_response(whole, !status.is_server_error());
            // The time that the client takes to read a large response counts only for key requests.
            // Other downloads, such as backups, are expected to take long.
            let waits_for_client =
                facts.key.is_some() && length.is_none_or(|it| it > UNREAD_BYTES_MAX);
            let may_be_slow = self.is_slow(whole) || waits_for_client && self.threshold.is_some();
            if !may_be_slow && facts.traced.is_none() {
                return;
            }
            let mut candidate = Candidate::new(head, status, *times, record.client());
            let (log, started) = (self.clone(), record.started().into_std());
            let now = started + whole;
            let pending = match times.parts {
                Some((_, it)) => Some((it.body, it.body + it.member)),
                None => (facts.submitted).map(|from| (from, facts.replied.unwrap_or(whole))),
            };
            if let Some((from, to)) = pending.map(|(from, to)| (started + from, started + to)) {
                let disk = facts.is_write.then(|| node.metrics().disk_wait(from, to));
                let disk = disk.unwrap_or_default();
                candidate.disk = Some(disk);
                candidate.replication = Some((to - from).saturating_sub(disk));
            }
            if let Some(traced) = &mut facts.traced {
                traced.phases = candidate.phases();
                traced.unread_since = waits_for_client.then_some(whole);
            }
            facts.add_epilogue(move |facts| {
                let reader = if waits_for_client {
                    now.elapsed()
                } else {
                    Duration::ZERO
                };
                if log.is_slow(whole + reader) {
                    log.log(&candidate, facts, reader);
                }
            });
        });
    }

    fn is_slow(&self, took: Duration) -> bool {
        self.threshold.is_some_and(|least| took >= least)
    }

    /// `reader` is how long the client took to read the response.
    fn log(&self, request: &Candidate, facts: &Facts, reader: Duration) {
        let Some(left_out) = self.throttle.admit(Instant::now()) else {
            return;
        };
        let (phases, client) = (request.times.parts.map(|it| it.1), facts.client.as_ref());
        let user = client.and_then(|it| it.user.as_ref());
        let range_end = facts.range_end.as_ref().map(|end| Name::new(end));
        let (request_bytes, response_bytes) = facts.bytes();
        warn!(
            method = %request.method,
            path = request.path,
            status = request.status.as_u16(),
            client = request.client.map(tracing::field::display),
            user = user.map(|user| escape(user.as_bytes())),
            library = client.map(|it| &it.library),
            key = facts.key.map(|key| escape(key.bytes())),
            range_end = range_end.map(|end| escape(end.bytes())),
            count = facts.count,
            request_bytes,
            response_bytes,
            took_ms = millis(request.times.whole + reader),
            admission_ms = millis(facts.admission),
            disk_ms = request.disk.map(millis),
            replication_ms = request.replication.map(millis),
            reader_ms = millis(reader),
            body_ms = phases.map(|phases| millis(phases.body)),
            member_ms = phases.map(|phases| millis(phases.member)),
            answer_ms = phases.map(|phases| millis(phases.answer)),
            trace_id = facts.traced.as_ref().map(|it| it.trace_id.to_string()),
            left_out,
            "slow request"
        );
    }
}

impl Candidate {
    fn new(head: &Parts, status: StatusCode, times: Times, client: Option<SocketAddr>) -> Self {
        Self {
            method: head.method.clone(),
            path: format!("{:.256}", head.uri.path()),
            client,
            status,
            times,
            disk: None,
            replication: None,
        }
    }

    /// The phases that it has had, under their names in the log.
    fn phases(&self) -> Vec<(&'static str, Duration)> {
        let parts = self.times.parts.map(|(_, phases)| phases);
        let all = [
            ("disk", self.disk),
            ("replication", self.replication),
            ("body", parts.map(|it| it.body)),
            ("member", parts.map(|it| it.member)),
            ("answer", parts.map(|it| it.answer)),
        ];
        all.into_iter()
            .filter_map(|(name, time)| Some((name, time?)))
            .collect()
    }
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_phases_add_up_to_the_total() {
        let mut timer = RequestTimer::begin();
        assert_eq!(RequestTimer::begin().end().parts, None);
        timer.understood(Kind::of(&Method::GET, true));
        timer.answered();
        let Times { whole, parts } = timer.end();
        let (kind, phases) = parts.expect("the request was parsed");
        assert_eq!(kind, Kind::QuorumGet);
        assert_eq!(phases.body + phases.member + phases.answer, whole);
    }

    #[test]
    fn all_kinds_are_listed_in_discriminant_order() {
        for (position, kind) in Kind::ALL.into_iter().enumerate() {
            assert_eq!(kind as usize, position);
        }
    }
}
