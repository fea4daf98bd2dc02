//! Translates the settings into the runtime's options.

use std::time::Duration;

use quorate_core::Config;
use quorate_core::replica::MemoryLimit;
use quorate_core::wal::WalLimits;
use quorate_runtime::Options;
use quorate_util::memory::data_within;

use crate::config::Settings;

pub(crate) fn runtime_options(settings: &Settings) -> Options {
    let core = Config {
        heartbeat_interval: settings.heartbeat_interval,
        election_timeout: settings.election_timeout,
        checkpoint_bytes: settings.checkpoint_bytes,
        log_bytes_max: settings.log_bytes_max,
        checkpoint_interval: settings.checkpoint_interval,
        // The budget limits watches instead. Unlike a count, it keeps a reserve for the root user.
        watches_max: usize::MAX,
        ..Config::default()
    };
    let base = Options::new(&settings.data_dir);
    let memory = base.memory.map(|machine| {
        let (total, clients) = (machine.total_bytes, settings.client_memory_bytes as u64);
        let mut limit = MemoryLimit::new(total, clients).holding(data_within(total, clients));
        // A program may have changed the option without the flag.
        limit.has_fixed_log =
            settings.has_fixed_log || settings.log_bytes_max != base.core.log_bytes_max;
        limit
    });
    let listen = settings.cluster.listen.iter();
    Options {
        wal_dir: settings.wal_dir.clone(),
        name: settings.cluster.listed_as.clone(),
        token: settings.cluster.token.clone(),
        cluster: settings.cluster.members.clone(),
        join: !settings.cluster.may_format,
        permit: super::permit::find(settings),
        cluster_format: settings.cluster_format,
        leader_priority: settings.leader_priority,
        // A cluster converted from etcd must first agree on its password hashes.
        completes_start: false,
        peer_listen: listen.flat_map(|one| one.addresses.clone()).collect(),
        peer_tls: settings.cluster.tls.clone(),
        peer_tls_options: settings.peer_tls.clone(),
        force_new_cluster: settings.force_new_cluster,
        forces_another_member: settings.forces_another_member,
        replaces_cluster: settings.replaces_cluster,
        bump_revision: settings.bump_revision,
        quota_bytes: settings.quota_bytes,
        // A default quota that the directory has kept from a larger machine is not a choice.
        default_quota_bytes: settings.quota_bytes.filter(|_| settings.has_default_quota),
        memory,
        auto_compaction: settings.v3.auto_compaction,
        core,
        scales_checkpoints: settings.scales_checkpoints,
        wal: WalLimits {
            segment_bytes: settings.segment_bytes.next_multiple_of(8),
            ..base.wal
        },
        reserve_bytes: settings.reserve_bytes,
        backup_log_bytes: settings.backup_log_bytes,
        // An operator who sizes the history wants all of it on each member.
        snapshot_history_bytes: match settings.history_bytes {
            Some(_) => u64::MAX,
            None => base.snapshot_history_bytes,
        },
        // etcd's request timeout.
        request_timeout: Duration::from_secs(5) + 2 * settings.election_timeout,
        drive_on_peer_thread: settings.worker_threads == 1,
        ..base
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{Invocation, parse};

    #[test]
    fn an_embedded_member_has_the_defaults_of_the_server() {
        let Ok(Invocation::Serve(settings)) = parse([], []) else {
            panic!("a server needs no flag");
        };
        let server = runtime_options(&settings);
        let mut embedded = Options::new(&server.data_dir);
        // An embedded member opens no port unless it is given one.
        embedded.peer_listen.clone_from(&server.peer_listen);
        // It has no budget for clients, so it limits the number of watches.
        embedded.core.watches_max = usize::MAX;
        // The server starts them itself.
        embedded.completes_start = false;
        assert_eq!(embedded, server);
    }
}
