//! Checks the keys, history, leases and users in a snapshot of etcd.

use std::collections::BTreeSet;
use std::fs::File;

use prost::Message as _;
use quorate_backup::etcd::BCRYPT_COSTS;
use quorate_backup::etcd::{History, Inventory};
use quorate_client::v3::put_request;
use quorate_config::review::memory_for;
use quorate_core::store::v3::KEY_BYTES_MAX;
use quorate_core::store::{Auth, User};
use quorate_util::text::{byte_size, counted};
use tokio::task::spawn_blocking;

use super::settings::{Limits, REQUEST_BYTES_MAX};
use crate::error::{Error, Result};
use crate::follower::cluster::Cluster;
use crate::follower::name_keys;
use crate::moving::findings::Findings;
use crate::moving::snapshot;

/// Small keys take about this much more memory than the quota counts.
const UNCOUNTED_KEY_BYTES: u64 = 100;

/// The most keys of one finding that are remembered, and how much of each.
const NAMES_MAX: usize = 10_000;
const NAME_BYTES: usize = 80;

pub(super) async fn check(etcd: &Cluster, limits: Limits, found: &mut Findings) -> Result<()> {
    let file = snapshot::download(etcd, "Reading a snapshot", None).await?;
    let examined = spawn_blocking(move || examine(file, limits)).await;
    found.append(examined.map_err(Error::new)?.map_err(Error::new)?);
    Ok(())
}

fn examine(file: File, limits: Limits) -> std::result::Result<Findings, String> {
    let (mut history, mut found) = (History::new(file), Findings::default());
    check_sizes(&mut history, limits, &mut found)?;
    let floor = history.floor()?;
    let inventory = Inventory::read(history.into_file())?;
    if floor > 1 || limits.compacts {
        let revisions = counted(inventory.revision - floor, "revision");
        found.ok(
            "history",
            format!("{revisions} to replay since the last compaction"),
        );
    } else {
        found.warn(
            "history",
            "etcd has never compacted, while quorate drops history at its size limit",
            "if a client expects no compaction, raise quorate's --history-bytes",
        );
    }
    check_space(&inventory, limits, &mut found);
    check_leases(&inventory, &mut found);
    check_users(&inventory.auth, &mut found);
    Ok(found)
}

/// History counts too, because it is replayed.
fn check_sizes(
    history: &mut History<File>,
    limits: Limits,
    found: &mut Findings,
) -> std::result::Result<(), String> {
    let (mut long, mut large, mut largest) = (BTreeSet::new(), BTreeSet::new(), 0);
    history.visit_after(0, |event| {
        let kv = event.kv.unwrap_or_default();
        let is_put = kv.version > 0;
        let size = put_request(kv.key.clone(), kv.value, kv.lease).encoded_len() as u64;
        largest = largest.max(size);
        for (names, is_affected) in [
            (&mut long, kv.key.len() > KEY_BYTES_MAX),
            (&mut large, size > limits.request_bytes),
        ] {
            if is_put && is_affected && names.len() < NAMES_MAX {
                names.insert(kv.key[..kv.key.len().min(NAME_BYTES)].to_vec());
            }
        }
        Ok(())
    })?;
    let delete = "delete them, and compact etcd";
    if let Some(names) = name_keys(long) {
        found.fail(
            "keys",
            format!("these exceed {KEY_BYTES_MAX} bytes: {names}"),
            delete,
        );
    }
    let Some(names) = name_keys(large) else {
        found.ok(
            "values",
            format!("the largest put has {}", byte_size(largest)),
        );
        return Ok(());
    };
    let raise = format!("give quorate etcd's --max-request-bytes, and at least {largest}");
    found.fail(
        "values",
        format!("these exceed {} bytes: {names}", limits.request_bytes),
        if largest > REQUEST_BYTES_MAX {
            delete
        } else {
            &raise
        },
    );
    Ok(())
}

fn check_space(inventory: &Inventory, limits: Limits, found: &mut Findings) {
    let live = inventory.live_bytes;
    let size = format!(
        "quorate counts {} for {}",
        byte_size(live),
        counted(inventory.keys, "key")
    );
    let fix = format!("give quorate --quota-backend-bytes={} or more", 2 * live);
    match limits.quota {
        Some(quota) if live > quota => {
            found.fail(
                "quota",
                format!("{size}, above etcd's quota of {}", byte_size(quota)),
                &fix,
            );
        }
        None if memory_for(live).is_none() => {
            found.warn(
                "quota",
                format!("{size}, and its default quota is a quarter of the disk"),
                &format!("provide enough space, or {fix}"),
            );
        }
        Some(_) | None => found.ok("quota", size),
    }
    let resident = live + UNCOUNTED_KEY_BYTES * inventory.keys as u64;
    // A snapshot transfer needs a second copy of the data.
    let needed = memory_for(resident).unwrap_or(3 * resident);
    let message = format!(
        "a member needs {} to hold all data in memory",
        byte_size(needed)
    );
    let fix = "keep this free beside etcd. Values of 1 KiB or more can stay on disk instead";
    match Some(needed) == memory_for(0) {
        true => found.ok("memory", message),
        false => found.warn("memory", message, fix),
    }
}

fn check_leases(inventory: &Inventory, found: &mut Findings) {
    if inventory.orphans > 0 {
        let message = format!(
            "the lease of {} is missing",
            counted(inventory.orphans, "key")
        );
        found.fail("leases", message, "delete such keys, or put them again");
    }
    if let Some(ttl) = inventory.shortest_ttl {
        found.ok("leases", format!("the shortest TTL is {ttl} s"));
    }
}

fn check_users(auth: &Auth, found: &mut Findings) {
    let names = |is_affected: fn(&User) -> bool| {
        let users = auth.users().iter().filter(|(_, user)| is_affected(user));
        name_keys(users.map(|(name, _)| name))
    };
    let is_costly = |user: &User| {
        let hash = user.password.parse::<bcrypt::HashParts>();
        hash.is_ok_and(|it| !BCRYPT_COSTS.contains(&it.get_cost()))
    };
    if let Some(names) = names(is_costly) {
        found.fail(
            "users",
            format!(
                "the passwords of {names} have a bcrypt cost above {}",
                BCRYPT_COSTS.end()
            ),
            "lower etcd's --bcrypt-cost, and set them again",
        );
    }
    let all = auth.users().keys().chain(auth.roles().keys());
    if let Some(names) = name_keys(all.filter(|it| it.len() > Auth::NAME_BYTES_MAX)) {
        let message = format!("these names exceed {} bytes: {names}", Auth::NAME_BYTES_MAX);
        found.fail("users", message, "replace those users or roles");
    }
    if auth.is_enabled() {
        found.warn_of_tokens();
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    #[test]
    fn only_a_known_quota_fails_a_large_store() {
        let inventory = Inventory {
            revision: 1,
            keys: 1_000_000,
            live_bytes: 20 << 30,
            orphans: 0,
            shortest_ttl: None,
            auth: Arc::default(),
        };
        for (quota, expected) in [
            (None, "warning"),
            (Some(8 << 30), "failure"),
            (Some(40 << 30), "ok"),
        ] {
            let limits = Limits {
                request_bytes: REQUEST_BYTES_MAX,
                quota,
                compacts: true,
            };
            let mut found = Findings::default();
            check_space(&inventory, limits, &mut found);
            let first = &serde_json::json!(found)["findings"][0];
            assert_eq!([&first["check"], &first["severity"]], ["quota", expected]);
        }
    }
}
