//! Checks that a scan of the slices' indexes adds up to their events (F7).

use std::collections::BTreeMap;

use quorate_core::store::{Row, RowKey, Store};
use quorate_core::wal::{Files as _, slice};
use quorate_storage::history::{self, KeyScan, SliceFiles};

use crate::check::{Verdict, ensure};

const ALL_REVISIONS: i64 = -1;

/// `store` and `files` are those of a member that has just been recovered.
pub(super) fn check_key_scan(node_index: usize, store: &Store, files: &SliceFiles) -> Verdict {
    let (mut events, mut has_gap) = (Vec::new(), false);
    for info in store.slices() {
        match history::read(files, info.id) {
            Ok(read) => events.extend(read.iter().cloned()),
            Err(_) if files.directory.len(&slice::file_name(info.id)).is_err() => has_gap = true,
            // The index of a corrupt slice may be intact, so there are two right results.
            Err(_) => return Ok(()),
        }
    }
    for (key, row) in store.encode() {
        if let Some(Row::Event(event)) = RowKey::decode(&key).and_then(|it| Row::decode(&it, &row))
        {
            events.push((*event).clone().into());
        }
    }
    for prefix in ["", "/a", "/foo/"].map(str::as_bytes) {
        let mut expected = BTreeMap::<Vec<u8>, (u64, u64)>::new();
        for event in events.iter().filter(|it| it.path().starts_with(prefix)) {
            let (changes, bytes) = expected.entry(event.path().to_vec()).or_default();
            *changes += 1;
            *bytes += event.payload_bytes() as u64;
        }
        let mut scan = KeyScan::new(files, &store.history_view(), ALL_REVISIONS, prefix);
        let mut found = Vec::new();
        while !scan.is_finished() {
            scan.advance(files, &mut |key, changes, bytes| {
                found.push((key.to_vec(), (changes, bytes)))
            });
        }
        let expected = Vec::from_iter(expected);
        ensure(
            found == expected && scan.has_gap() == has_gap,
            "F7",
            &[node_index],
            || {
                let at = found
                    .iter()
                    .zip(&expected)
                    .take_while(|(a, b)| a == b)
                    .count();
                let [found, expected] = [&found, &expected].map(|it| {
                    it.get(at)
                        .map(|(key, sums)| (key.escape_ascii().to_string(), sums))
                });
                format!(
                    "a scan of the history of n{node_index} reports {found:?} and gap={}; expected \
                 {expected:?} and gap={has_gap}",
                    scan.has_gap()
                )
            },
        )?;
    }
    Ok(())
}
