//! Classifies clients by what an error costs them.

/// How soon a member that cannot keep up sends a client to other members. Until then, the client's
/// requests are served or wait, and its watches stay open.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Failover {
    /// At once. The client tries its other endpoints, and keeps retrying if it has none.
    #[default]
    Immediate,
    /// After a few seconds. The client tries its other endpoints, but soon gives up if it has none.
    Delayed,
    /// After a minute. The client may never repeat a request, or open a watch again.
    LastResort,
}

impl Failover {
    /// All values, in the order in which their clients are sent away.
    pub const ALL: &[Self] = &[Self::Immediate, Self::Delayed, Self::LastResort];
}
