//! Measures the phases of a request and logs slow requests.

use std::time::{Duration, Instant};

use http::request::Parts;
use http::{Method, StatusCode};
use quorate_runtime::LogThrottle;
use tracing::warn;

/// What a request for keys is, as etcd's metrics tell them apart.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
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
    /// All of them, each at the place of its number.
    pub const ALL: [Self; 6] = [
        Self::Get,
        Self::QuorumGet,
        Self::Head,
        Self::Put,
        Self::Post,
        Self::Delete,
    ];

    /// The kind of a request whose method is one that keys take.
    #[must_use]
    pub fn of(method: &Method, quorum: bool) -> Self {
        match *method {
            Method::GET if quorum => Self::QuorumGet,
            Method::HEAD => Self::Head,
            Method::PUT => Self::Put,
            Method::POST => Self::Post,
            Method::DELETE => Self::Delete,
            _ => Self::Get,
        }
    }

    /// How metrics call it.
    #[must_use]
    pub const fn label(self) -> &'static str {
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

/// A request on its way.
#[derive(Debug)]
pub struct RequestTimer {
    begun: Instant,
    understood: Option<(Kind, Instant)>,
    answered: Option<Instant>,
}

/// How long a request took, from its head to the whole answer. What a client takes to read that is
/// its own affair.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Times {
    /// All of it.
    pub whole: Duration,
    /// Of a request for keys that was understood: what it is, and its parts.
    pub parts: Option<(Kind, Phases)>,
}

/// The parts of that time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Phases {
    /// Until all of its body was there.
    pub body: Duration,
    /// Until the member answered: it waited for the log, a leader or its turn.
    pub member: Duration,
    /// Until the answer was written out.
    pub answer: Duration,
}

impl RequestTimer {
    /// The head of a request is here.
    #[must_use]
    pub fn begin() -> Self {
        Self {
            begun: Instant::now(),
            understood: None,
            answered: None,
        }
    }

    /// All of it is here and makes sense; the member is asked next.
    pub fn understood(&mut self, kind: Kind) {
        self.understood = Some((kind, Instant::now()));
    }

    /// The member has answered.
    pub fn answered(&mut self) {
        self.answered = Some(Instant::now());
    }

    /// The answer is ready to be sent.
    #[must_use]
    pub fn end(self) -> Times {
        let now = Instant::now();
        let parts = self.understood.map(|(kind, understood)| {
            let answered = self.answered.unwrap_or(now);
            let phases = Phases {
                body: understood - self.begun,
                member: answered - understood,
                answer: now - answered,
            };
            (kind, phases)
        });
        Times {
            whole: now - self.begun,
            parts,
        }
    }
}

/// Tells of requests that took long.
#[derive(Debug)]
pub struct SlowRequests {
    /// From when on they did; never where there is none.
    threshold: Option<Duration>,
    throttle: LogThrottle,
}

impl SlowRequests {
    /// Tells of what takes at least `threshold`; of nothing where that is 0.
    #[must_use]
    pub fn new(threshold: Duration) -> Self {
        Self {
            threshold: (!threshold.is_zero()).then_some(threshold),
            throttle: LogThrottle::new(10, Duration::from_secs(10)),
        }
    }

    /// Looks at a request that is over. What follows the path may be a value or a secret, and stays
    /// out of the log.
    pub fn look(&self, head: &Parts, status: StatusCode, times: &Times) {
        if self.threshold.is_none_or(|least| times.whole < least) {
            return;
        }
        let Some(left_out) = self.throttle.admit(Instant::now()) else {
            return;
        };
        let phases = times.parts.map(|(_, phases)| phases);
        warn!(
            method = %head.method,
            path = shortened(head.uri.path()),
            status = status.as_u16(),
            took_ms = millis(times.whole),
            body_ms = phases.map(|phases| millis(phases.body)),
            member_ms = phases.map(|phases| millis(phases.member)),
            answer_ms = phases.map(|phases| millis(phases.answer)),
            left_out,
            "slow request"
        );
    }
}

/// As much of a path as fits into a line.
fn shortened(path: &str) -> &str {
    const MOST: usize = 256;
    let end = path.char_indices().nth(MOST);
    end.map_or(path, |(end, _)| &path[..end])
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_parts_make_the_whole() {
        let mut progress = RequestTimer::begin();
        assert_eq!(RequestTimer::begin().end().parts, None);
        progress.understood(Kind::of(&Method::GET, true));
        progress.answered();
        let Times { whole, parts } = progress.end();
        let (kind, phases) = parts.expect("it was understood");
        assert_eq!(kind, Kind::QuorumGet);
        assert_eq!(phases.body + phases.member + phases.answer, whole);
    }

    #[test]
    fn kinds_stand_at_their_numbers() {
        for (place, kind) in Kind::ALL.into_iter().enumerate() {
            assert_eq!(kind as usize, place);
        }
    }
}
