//! Translates the settings into the runtime's options.

use std::time::Duration;

use quorate_core::Config;
use quorate_core::replica::MemoryLimit;
use quorate_core::wal::WalLimits;

use crate::config::Settings;
use crate::config::memory::memory_limit;
use crate::history_size;

pub(crate) fn runtime_options(settings: &Settings) -> quorate_runtime::Options {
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
    let base = quorate_runtime::Options::new(&settings.data_dir);
    let listen = settings.cluster.listen.iter();
    quorate_runtime::Options {
        name: settings.cluster.listed_as.clone(),
        token: settings.cluster.token.clone(),
        cluster: settings.cluster.members.clone(),
        peer_listen: listen.flat_map(|one| one.addresses.clone()).collect(),
        peer_tls: settings.cluster.tls.clone(),
        // As a disk is formatted: whether an empty data directory may be initialized.
        format: settings.cluster.may_format,
        // etcd's request timeout.
        request_timeout: Duration::from_secs(5) + 2 * settings.election_timeout,
        core,
        wal: WalLimits {
            segment_bytes: settings.segment_bytes.next_multiple_of(8),
            ..base.wal
        },
        reserve_bytes: settings.reserve_bytes,
        ..base
    }
}

pub(crate) fn extended_options(settings: &Settings) -> quorate_runtime::ExtendedOptions {
    let mut extended = quorate_runtime::ExtendedOptions::default();
    extended.join = !settings.cluster.may_format;
    extended.permit = super::permit::find(settings);
    extended.force_new_cluster = settings.force_new_cluster;
    extended.forces_another_member = settings.forces_another_member;
    extended.replaces_cluster = settings.replaces_cluster;
    extended.bump_revision = settings.bump_revision;
    extended.cluster_format = Some(settings.cluster_format);
    extended.peer_tls = settings.peer_tls.clone();
    extended.auto_compaction = settings.v3.auto_compaction;
    extended.reserve_first_indexes = true;
    // A member that cannot keep up refuses requests, so that its clients try another.
    extended.steps_aside = true;
    extended.scales_checkpoints = settings.scales_checkpoints;
    extended.memory = memory_limit().map(|bytes| {
        let mut limit = MemoryLimit::new(bytes, settings.client_memory_bytes as u64);
        // A program may have changed the option without the flag.
        limit.has_fixed_log =
            settings.has_fixed_log || settings.log_bytes_max != Config::default().log_bytes_max;
        limit
    });
    extended.wal_dir.clone_from(&settings.wal_dir);
    extended.leader_priority = settings.leader_priority;
    extended.backup_log_bytes = Some(settings.backup_log_bytes);
    if settings.history_bytes.is_none() {
        extended.snapshot_history_bytes = Some(history_size::SNAPSHOT_BYTES_MAX);
    }
    extended.drive_on_peer_thread = settings.worker_threads == 1;
    extended
}
