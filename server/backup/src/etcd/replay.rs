//! Applies etcd's log to its two stores. The v2 store starts from etcd's last snapshot, and the v3
//! store from its database. The two can be at different indexes, so each gets only what it lacks.

use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;

use prost::Message;

use super::members::{self, Peer};
use super::merge::merge;
use super::proto::{
    Entry, Envelope, MEMBER_CHANGE, MemberChange, Metadata, NORMAL, Position, Publication, Request,
};
use super::snapshot::Snapshot;
use super::store::Store;
use super::v2_records::{self, Import};
use super::v3_apply;
use super::v3_store::V3Store;
use super::wal::Log;
use crate::format::Contents;

pub(super) struct Replayed {
    pub(super) store: Store,
    pub(super) metadata: Metadata,
    pub(super) members: Vec<Peer>,
    pub(super) last: Position,
    pub(super) committed: u64,
    pub(super) is_unused_restore: bool,
    /// The leader's clock when it last expired v2 keys, if any key has a TTL.
    pub(super) clock: Option<i64>,
    pub(super) warnings: Vec<String>,
}

/// Computes the v2 store that the member would serve at `now`, in nanoseconds since the Unix epoch.
/// Fails if committed entries are missing or malformed, or a key exceeds quorate's limits.
pub fn replay(snapshot: Snapshot, log: Log, now: i64) -> Result<Import, String> {
    let replayed = run(snapshot, log, None)?;
    let mut import = v2_records::convert(replayed.store, replayed.metadata.cluster_id, now)?;
    import.warnings.splice(..0, replayed.warnings);
    Ok(import)
}

/// Like [`replay`], for both stores of a member that has only a log. For the fuzz target.
pub fn replay_v3(log: Log, now: i64) -> Result<Contents, String> {
    let mut v3 = V3Store::default();
    let replayed = run(Snapshot::default(), log, Some(&mut v3))?;
    let v2 = v2_records::convert(replayed.store, replayed.metadata.cluster_id, now)?;
    merge(v2.header, v2.records, v3)
}

pub(super) fn run(
    snapshot: Snapshot,
    log: Log,
    mut v3: Option<&mut V3Store>,
) -> Result<Replayed, String> {
    let Snapshot {
        mut last,
        mut store,
    } = snapshot;
    let is_unused_restore = log.is_unused_restore(&last);
    let metadata = log.metadata.ok_or("the WAL is empty")?;
    // The last index that the v3 database holds, and whether it records its etcd version.
    let (applied, is_versioned) = v3
        .as_ref()
        .map_or((0, false), |it| (it.applied, it.minor_version.is_some()));
    let (mut names, mut clock) = (BTreeMap::new(), None);
    let (start, start_term) = (last.index, last.term);
    let mut started = BTreeSet::new();
    for entry in log.entries {
        let command = Command::decode(&entry);
        names.extend(command.as_ref().ok().and_then(Command::member_name));
        if let Ok(Command::Publish(publication)) = &command {
            started.insert(publication.member_id);
        }
        if entry.index <= start {
            continue;
        }
        // An entry of an older term is left over from a log that the snapshot replaced.
        if entry.term < start_term {
            break;
        }
        if entry.index - 1 != last.index {
            return Err(missing(last.index));
        }
        (last.index, last.term) = (entry.index, entry.term);
        let malformed = |error| format!("cannot replay log entry {}: {error}", entry.index);
        // etcd responds to a client before it syncs the commit index, so after a crash the stored
        // index lags. Any entry may therefore have been acknowledged, and all are applied.
        match command.map_err(malformed)? {
            Command::V2(request) if members::is_from_removed(&store, &request) => {}
            Command::V2(request) => {
                store.apply(&request);
                // `SYNC` is the leader's request to expire keys, and carries its time.
                let synced = (request.method == "SYNC").then_some(request.time);
                clock = synced.or(clock).filter(|_| store.has_deadlines());
            }
            Command::Members(change) => {
                members::apply(&mut store, &change, is_versioned).map_err(malformed)?;
            }
            Command::V3 => {
                if let Some(v3) = v3.as_mut().filter(|_| entry.index > applied) {
                    v3_apply::apply(v3, &entry.data).map_err(malformed)?;
                }
            }
            Command::Publish(_) => {}
        }
    }
    if last.index < log.commit {
        return Err(missing(last.index));
    }

    let mut warnings = Vec::new();
    if log.torn {
        warnings.push("ignored an incomplete write at the end of the WAL".to_owned());
    }
    Ok(Replayed {
        members: members::list(&store, &names, &started),
        store,
        metadata,
        last,
        committed: log.commit,
        is_unused_restore,
        clock,
        warnings,
    })
}

pub(super) fn has_v3_write(log: &Log) -> bool {
    log.entries.iter().any(|entry| {
        matches!(Command::decode(entry), Ok(Command::V3)) && v3_apply::is_write(&entry.data)
    })
}

fn missing(after: u64) -> String {
    format!("the log entries after {after} are in neither the WAL nor an intact snapshot")
}

enum Command {
    V2(Request),
    Members(MemberChange),
    Publish(Publication),
    V3,
}

impl Command {
    fn decode(entry: &Entry) -> Result<Self, Box<dyn Error>> {
        let data = &*entry.data;
        Ok(match entry.kind {
            // Nothing marks a bare v2 request, but it never decodes as an envelope: its method, in
            // field 2, is not a valid nested message.
            NORMAL => match Envelope::decode(data) {
                Err(_) => Self::V2(Request::decode(data)?),
                Ok(Envelope {
                    v2: Some(request), ..
                }) => Self::V2(request),
                Ok(envelope) => envelope.publication.map_or(Self::V3, Self::Publish),
            },
            MEMBER_CHANGE => Self::Members(MemberChange::decode(data)?),
            kind => return Err(format!("unknown entry type {kind}").into()),
        })
    }

    fn member_name(&self) -> Option<(u64, String)> {
        match self {
            Self::Members(change) => Some((change.member_id, members::name_in(change)?)),
            Self::Publish(it) => Some((it.member_id, it.attributes.name.clone())),
            Self::V2(_) | Self::V3 => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::proto::Attributes;
    use super::*;

    #[test]
    fn etcd_3_6_publishes_names_through_v3_and_has_several_learners() {
        let add = |member_id: u64, is_learner: bool| {
            let member = format!(r#"{{"peerURLs":["u{member_id}"],"isLearner":{is_learner}}}"#);
            let change = MemberChange {
                kind: 0,
                member_id,
                member: member.into(),
            };
            (MEMBER_CHANGE, change.encode_to_vec())
        };
        let publish = Envelope {
            v2: None,
            publication: Some(Publication {
                member_id: 1,
                attributes: Attributes { name: "a".into() },
            }),
        };
        let entries = [
            add(1, false),
            add(2, true),
            add(3, true),
            (NORMAL, publish.encode_to_vec()),
        ];
        let mut log = Log::default();
        log.metadata = Some(Metadata::default());
        for ((kind, data), index) in entries.into_iter().zip(1..) {
            log.entries.push(Entry {
                kind,
                term: 1,
                index,
                data,
            });
        }
        let mut v3 = V3Store::default();
        v3.minor_version = Some(6);
        let members = run(Snapshot::default(), log, Some(&mut v3))
            .unwrap()
            .members;
        let names: Vec<_> = members.iter().map(|member| &*member.name).collect();
        assert_eq!(names, ["a", "", ""]);
    }
}
