//! Decides how a process starts: as which member of which cluster, as a proxy, or not at all.
//!
//! The driver gathers [`Facts`] without changing a file, calls [`decide`], and carries out the
//! [`Decision`]. Some facts are slow to gather, so `decide` returns a [`Need`] for each one that
//! matters. An ordinary restart needs none.
//!
//! | File | Job |
//! |---|---|
//! | `facts`, `decision` | The input and the result |
//! | `new_member` | The rules for a directory that has not been part of a cluster |
//! | `member` | The rules for one that has, and so for recoveries and copies |
//! | `etcd` | The rules for etcd's data |
//! | `survivor` | The rule for two forced survivors that meet later |
//! | `message` | The reason of each decision, and the advice of each refusal |
//!
//! # Promises
//!
//! * No member serves an empty store while it has evidence of earlier data, or a flag that makes
//!   sense only with data. `--force-new-cluster` alone does not count, because etcd accepts it.
//! * With `--initial-cluster-state existing`, a member bootstraps only if it has a [`Permit`] and
//!   no listed member runs a cluster. So a configuration from `quoratectl init` bootstraps once.
//! * `--force-new-cluster` takes effect, or is left over from the last start of the same member, or
//!   stops the start.
//! * A directory that is known to be a copy never joins the cluster that it came from.
//! * Of the survivors of one cluster that can reach each other, at most one is forced. Of two
//!   that meet later, one stops, unless both clusters have regrown.
//! * A member is not forced out of a cluster whose majority responds, or beside a member with
//!   committed writes that it lacks, unless `--replaces-cluster` names that cluster. A copy at
//!   another address can be forced.
//! * A member that was refused because a survivor has replaced its cluster is not forced later.
//! * A new `--replaces-cluster` names the right cluster, or stops the start.
//! * No data is created where removing a package would delete it.
//! * The advice of a refusal is safe even if a supervisor restarts the member between its steps.

mod decision;
mod etcd;
mod facts;
mod member;
mod message;
mod new_member;
mod survivor;

pub use decision::{Action, Decision, Need};
pub use etcd::{Conversion, EtcdData, EtcdDirectory};
pub use facts::{
    Address, Directory, Facts, Files, Flags, Force, LastStart, Log, OtherData, OtherKind, Peer,
    PeerState, Permit, Replacement, Stage,
};
pub use survivor::Standing;

/// Decides how to start.
///
/// # Errors
/// The decision depends on a fact that is still `None`. Gather it, and call this again.
pub fn decide(facts: &Facts) -> Result<Decision, Need> {
    let (flags, directory) = (&facts.flags, &facts.directory);
    if directory.backup_file.is_some() {
        return Ok(Decision::UnrestoredBackup);
    }
    if flags.is_proxy {
        return Ok(Decision::Proxy);
    }
    if let Some(decision) = facts.etcd.as_ref().and_then(|it| it.decide(facts)) {
        return Ok(decision);
    }
    match directory.stage {
        Stage::Empty | Stage::Bootstrapping | Stage::Restored => new_member::decide(facts),
        _ if facts.lacks_listen_urls => Ok(Decision::MissingListenUrls),
        Stage::Initialized | Stage::Forcing => member::decide(facts),
    }
}
