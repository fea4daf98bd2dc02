//! Finds the earlier and the current state of the keys, from history or from a backup.
//!
//! `to` is the revision to restore, and `until` the last revision to undo. Changes to v2 TTLs have
//! no revisions of their own, so the history lists them separately.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::time::{Duration, Instant};

use bytes::Bytes;
use quorate_backup::format::Contents;
use quorate_client::v3::{self, Scan};
use quorate_core::store::backup::Record;

use super::plan::{Difference, Differences, Directories, Expiry, Origin, State};
use crate::client::Client;
use crate::error::{Error, Result, exit};
use crate::history::filter::KeyFilter;
use crate::history::pages::{Change, KeyValue, Kind, Next, Pages};
use crate::history::point::now_ms;
use crate::history::resolve::Resolved;
use crate::output;

pub(super) struct Comparison {
    pub(super) differences: Differences,
    pub(super) expiring: Vec<Bytes>,
    pub(super) revision: i64,
}

/// Finds the keys that changed after `resolved` and up to the revision `until`.
/// A key's first change holds its earlier state, and its last change the current one.
pub(super) async fn read_history(
    client: &Client,
    keys: &KeyFilter,
    resolved: &Resolved,
    until: i64,
) -> Result<Comparison> {
    let to = resolved.revision;
    let progress = output::count_progress("Reading changes", None);
    let mut pages = Pages::new(client, keys.range(), Some(to.saturating_add(1)));
    let mut differences = Differences::new();
    loop {
        let changes = match pages.next().await? {
            Next::Changes(changes) => changes,
            Next::Gap(reason) => {
                let oldest = pages.from.and_then(|it| it.parse::<i64>().ok());
                return Err(history_unavailable(&Error::new(format!(
                    "cannot undo to a revision before {}, because an undo needs all later changes: \
                     {reason}",
                    oldest.unwrap_or(to).saturating_sub(1)
                ))));
            }
            Next::End => break,
        };
        progress.inc(changes.len() as u64);
        for change in changes.into_iter().filter(|it| keys.contains(&it.kv.key)) {
            let difference = match differences.entry(change.kv.key.clone()) {
                Entry::Occupied(entry) => entry.into_mut(),
                Entry::Vacant(_) if change.revision > until => continue,
                Entry::Vacant(entry) => entry.insert(Difference {
                    target: change.previous.map(|kv| state(kv, change.prev_ttl)),
                    ..Difference::default()
                }),
            };
            difference.changed_at = change.revision;
            difference.current = (change.kind == Kind::Put).then(|| state(change.kv, change.ttl));
        }
    }
    let mut expiring = Vec::new();
    // Only v2 paths, which start with a slash, can have TTLs. Skip ranges that start after them.
    if keys.range().key.first().is_none_or(|&byte| byte <= b'/') {
        let changes = ttl_changes(client, keys, resolved, pages.to).await?;
        expiring = apply_ttl_changes(changes, keys, to, until, &mut differences);
    }
    differences.retain(|_, difference| !difference.is_empty());
    Ok(Comparison {
        differences,
        expiring,
        revision: pages.to,
    })
}

fn state(kv: KeyValue, ttl: Option<u64>) -> State {
    State {
        expiry: Expiry::new(kv.lease, ttl.map(Duration::from_secs)),
        value: kv.value,
        create_revision: kv.create_revision,
        origin: Origin::PutAt(kv.mod_revision),
    }
}

/// Adds the effects of `ttl_changes`. Returns the directories that gained a TTL and still have it.
fn apply_ttl_changes(
    changes: BTreeMap<Bytes, (Change, bool)>,
    keys: &KeyFilter,
    to: i64,
    until: i64,
    differences: &mut Differences,
) -> Vec<Bytes> {
    let (mut removed, mut expiring) = (Directories::new(), Vec::new());
    for (path, (first, has_ttl)) in changes {
        match (first.kind, first.prev_ttl) {
            // The restored keys of a removed directory get the expiry that it had.
            (Kind::Delete, Some(ttl)) => {
                let ttl = Duration::from_secs(if first.expired { 0 } else { ttl });
                removed.extend(Instant::now().checked_add(ttl).map(|end| (path, end)));
            }
            // The TTL was set after the revisions to undo.
            (Kind::Put, None) if first.revision > until => {}
            // A directory has gained a TTL. It is no v3 key, so its `create_revision` is 0.
            (Kind::Put, None) if first.kv.create_revision == 0 => {
                if has_ttl {
                    expiring.push(path);
                }
            }
            // A key has gained a TTL, and had this value at `to`. Restore it without one.
            (Kind::Put, None) if first.kv.mod_revision <= to && keys.contains(&path) => {
                let changed_at = first.kv.mod_revision;
                let current = state(first.kv, first.ttl);
                let mut target = current.clone();
                target.expiry = Expiry::Never;
                let unchanged = Difference {
                    current: Some(current),
                    changed_at,
                    ..Difference::default()
                };
                differences.entry(path).or_insert(unchanged).target = Some(target);
            }
            (Kind::Put | Kind::Delete, _) => {}
        }
    }
    for (key, difference) in differences.iter_mut().filter(|it| !it.1.is_empty()) {
        difference.set_directory_end(key, &removed);
    }
    expiring
}

/// Returns, for each path, the first change of its TTL after `to`, and whether it has a TTL after
/// the last one. Changes at revision `to` count as later only if `--to` was an earlier time.
async fn ttl_changes(
    client: &Client,
    keys: &KeyFilter,
    to: &Resolved,
    current: i64,
) -> Result<BTreeMap<Bytes, (Change, bool)>> {
    let mut starts_at_to_revision = to.time_ms.is_some();
    let from = to
        .revision
        .saturating_add(i64::from(!starts_at_to_revision));
    let mut pages = Pages::new(client, keys.range(), Some(from));
    (pages.to, pages.lists_directories) = (current, true);
    let is_later = |it: &Change| it.revision > to.revision || it.time_ms > to.time_ms;
    let mut found = BTreeMap::new();
    loop {
        let may_be_gone = std::mem::take(&mut starts_at_to_revision);
        let changes = match pages.next().await? {
            Next::Changes(changes) => changes,
            // Only the first page asks for revision `to` itself, which may be the last one that the
            // history has dropped. The undo does not depend on it, so continue after the gap.
            Next::Gap(_) if may_be_gone => continue,
            Next::Gap(reason) => return Err(history_unavailable(&reason)),
            Next::End => break,
        };
        for change in changes.into_iter().filter(is_later) {
            let has_ttl = change.kind == Kind::Put && change.ttl.is_some();
            let entry = found.entry(change.kv.key.clone());
            entry.or_insert((change, false)).1 = has_ttl;
        }
    }
    Ok(found)
}

pub(super) fn history_unavailable(reason: &Error) -> Error {
    let advice = "choose a later point from `quoratectl history`, or use --from with a backup";
    Error::new(format!("{reason}; {advice}")).with_exit(exit::REQUEST_FAILED)
}

/// The selected keys of a backup, as targets. Reads it to the end, which verifies its checksum.
pub(super) fn read_backup(
    contents: Contents,
    keys: &KeyFilter,
) -> std::result::Result<Differences, String> {
    let age = (now_ms() / 1000).saturating_sub(contents.header.taken_at);
    let age = Duration::from_secs(age.try_into().unwrap_or(0));
    let progress = output::count_progress("Reading the backup", Some(contents.header.keys));
    let (mut differences, mut directories) = (Differences::new(), Directories::new());
    for record in progress.wrap_iter(contents.records) {
        let record = record?;
        let (key, value, lease, create_revision) = if let Record::Kv { kv, .. } = &record {
            (&kv.key[..], &kv.value, kv.lease, kv.create_revision)
        } else if let Record::Key { node, value, .. } = &record {
            (&node.path[..], value, 0, node.created.cast_signed())
        } else {
            if let Some((node, ttl)) = record.node().and_then(|it| Some((it, it.ttl?))) {
                let end = Instant::now().checked_add(ttl.saturating_sub(age));
                directories.extend(end.map(|end| (Bytes::copy_from_slice(&node.path), end)));
            }
            continue;
        };
        if keys.contains(key) {
            let ttl = record.node().and_then(|node| node.ttl);
            let is_v3 = matches!(record, Record::Kv { by_v2: false, .. });
            let target = Some(State {
                value: Bytes::copy_from_slice(value),
                expiry: Expiry::new(lease, ttl.map(|ttl| ttl.saturating_sub(age))),
                create_revision,
                origin: if is_v3 { Origin::V3 } else { Origin::V2 },
            });
            let difference = Difference {
                target,
                ..Difference::default()
            };
            differences.insert(Bytes::copy_from_slice(key), difference);
        }
    }
    for (key, difference) in &mut differences {
        difference.set_directory_end(key, &directories);
    }
    Ok(differences)
}

/// Adds the cluster's keys to the targets from a backup, and returns their revision.
pub(super) async fn compare_with_cluster(
    client: &v3::Client,
    keys: &KeyFilter,
    differences: &mut Differences,
) -> Result<i64> {
    let mut scan = Scan::new(client, vec![keys.range()]);
    while let Some(mut kv) = scan.next().await? {
        if !keys.contains(&kv.key) {
            continue;
        }
        // Copy the key and the value, which would otherwise keep their whole page in memory.
        let key = Bytes::copy_from_slice(&kv.key);
        kv.value = Bytes::copy_from_slice(&kv.value);
        let mut difference = differences.remove(&key).unwrap_or_default();
        difference.changed_at = kv.mod_revision;
        let mut current = State::from(kv);
        // v3 does not show a v2 TTL, so a key with the same value is taken to have kept it.
        if let Some(target) = &difference.target
            && let (Expiry::Ttl(_), Expiry::Never) = (target.expiry, current.expiry)
        {
            current.expiry = target.expiry;
        }
        // A key without a lease expires with its current directory, not with the backup's.
        if !matches!(current.expiry, Expiry::Lease(_)) {
            difference.directory_end = None;
        }
        difference.current = Some(current);
        if !difference.is_empty() {
            differences.insert(key, difference);
        }
    }
    Ok(scan.revision)
}
