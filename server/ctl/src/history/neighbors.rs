//! Prints the changes just before and after the revision that a time resolves to, so that the
//! operator can see whether it is the intended one.

use quorate_backup::archive::{Neighbor, Restored};
use quorate_client::v3::KeyRange;

use super::filter::KeyFilter;
use super::pages::{Next, Pages};
use super::point::format_time;
use crate::client::Client;
use crate::error::Result;
use crate::output::{errln, printable_bytes};

const BEFORE: &str = "  last change before:";
const AFTER: &str = "  first change after:";

/// Prints the neighbors from the cluster's history, and returns whether a later revision exists.
pub(super) async fn print(client: &Client, keys: &KeyFilter, revision: i64) -> Result<bool> {
    let mut has_next = false;
    for (label, wanted) in [(BEFORE, revision), (AFTER, revision.saturating_add(1))] {
        // If the cluster has not reached `wanted`, the first page lowers `pages.to`.
        let read = async |range| {
            let mut pages = Pages::new(client, range, Some(wanted));
            (pages.to, pages.has_values) = (wanted, false);
            pages.next().await.map(|next| (next, pages.to == wanted))
        };
        // Try all keys first. The user may not be allowed to read them, so fall back to the prefix.
        let (next, exists) = match read(KeyRange::prefix(b"")).await {
            Ok(found) => found,
            Err(_) => read(keys.range()).await?,
        };
        has_next = exists;
        let text = match next {
            Next::Changes(changes) => match changes.first() {
                Some(it) => line(it.time_ms, wanted, it.action(), &it.kv.key, changes.len()),
                // Revision 1 is the empty store, which no change has produced.
                None if exists && wanted > 1 => format!("revision {wanted}, of other keys"),
                None => "none".to_owned(),
            },
            Next::Gap(_) | Next::End => format!("revision {wanted}, which is not in the history"),
        };
        errln!("{label} {text}");
    }
    Ok(has_next)
}

pub(crate) fn print_restored(restored: &Restored) {
    let describe = |it: &Neighbor| {
        let time_ms = it.time_ms.try_into().ok();
        line(time_ms, it.revision, it.action, &it.key, it.keys)
    };
    for (label, neighbor) in [(BEFORE, &restored.before), (AFTER, &restored.after)] {
        let text = neighbor.as_ref().map(describe);
        errln!("{label} {}", text.as_deref().unwrap_or("not in the backup"));
    }
}

/// Describes one revision by its first changed `key`. `keys` is the number of keys that it changed.
fn line(time_ms: Option<i64>, revision: i64, action: &str, key: &[u8], keys: usize) -> String {
    let (time, key) = (time_ms.and_then(format_time), printable_bytes(key));
    let time = time.as_deref().unwrap_or("unknown");
    let others = (keys > 1).then(|| format!(" and {} more", keys - 1));
    let others = others.unwrap_or_default();
    format!("{time}  {revision}  {action}  {key}{others}")
}
