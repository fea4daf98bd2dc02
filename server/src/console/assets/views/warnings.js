// Derives warnings from a member's metrics and status, with the thresholds of `quoratectl doctor`.

import { duration, number, size } from '../lib/format.js';
import { histogram, quantile } from '../lib/metrics.js';

/** @import { Snapshot } from '../api/cluster.js' */
/** @typedef {Generator<[problem: string, fix: string]>} Warnings */

const LAG_MAX = 5000;
const FSYNC_SECONDS_MAX = 0.064;
const CERTIFICATE_SECONDS_MIN = 30 * 86400;
const BACKUPS = [
  { kind: 'Continuous', ageMax: 300, fix: 'Check the log of quoratectl backup run.' },
  { kind: 'Snapshot', ageMax: 25 * 3600, fix: 'Another member may have sent a newer one.' },
];

/** A continuous backup counts before a snapshot. @param {Snapshot['metrics']} metrics */
export function newestBackup(metrics) {
  for (const backup of BACKUPS) {
    const age = metrics.value('quorate_backup_age_seconds', { kind: backup.kind.toLowerCase() });
    if (age !== undefined) return { ...backup, age };
  }
  return undefined;
}

/** @param {Snapshot} snapshot @param {import('../api/types.js').Member} member */
export function peerState({ id: self, leader, metrics }, { id, name: peer = '' }) {
  return {
    isConnected: id === self || metrics.value('etcd_network_active_peers', { Remote: id }) !== 0,
    lag: leader === self ? metrics.value('quorate_follower_lag_entries', { peer }) : undefined,
  };
}

/** @param {Snapshot} snapshot @returns {Warnings} */
export function* warnings(snapshot) {
  const { members, status } = snapshot;
  for (const { id, name } of members) {
    const { isConnected, lag = 0 } = peerState(snapshot, { id, name });
    if (!name) {
      yield [`Member ${id} has not started.`, 'Start it, or remove it from the cluster.'];
    } else if (!isConnected) {
      const cause = status?.peers.find(peer => peer.id === id)?.error;
      const fix = 'Check that it is running and that its peer port allows UDP.';
      yield [`${name} is unreachable.`, cause ?? fix];
    } else if (lag > LAG_MAX) {
      yield [`${name} is ${number(lag)} log entries behind.`, 'Check its disk and network.'];
    }
  }
  if (status?.repairing) {
    yield ['This member has a corrupt log.', 'It cannot vote until the leader has repaired it.'];
  }
  if (status?.authEnabled && status.guestWrite.length + status.guestRead.length) {
    const verb = status.guestWrite.length ? 'write' : 'read';
    yield [`v2 clients can ${verb} keys without signing in.`, 'Review the guest role.'];
  }
  const backup = newestBackup(snapshot.metrics);
  if (backup && backup.age > backup.ageMax) {
    yield [`The newest backup is ${duration(backup.age)} old.`, backup.fix];
  }
  yield* resourceWarnings(snapshot);
}

/** @param {Snapshot} snapshot @returns {Warnings} */
function* resourceWarnings({ metrics, status }) {
  const free = metrics.value('quorate_disk_free_bytes') ?? Infinity;
  const freeMin = Math.min(Math.max((status?.diskTotalBytes ?? 0) / 10, 2 ** 27), 2 ** 32);
  if (metrics.value('quorate_disk_full')) {
    yield ['The disk is full.', 'This member refuses writes until you free some space.'];
  } else if (free < freeMin) {
    yield [`The disk has only ${size(free)} free.`, 'Free some space or enlarge the volume.'];
  }
  const quota = metrics.value('etcd_server_quota_backend_bytes') ?? 0;
  const used = metrics.value('quorate_live_bytes') ?? 0;
  if (quota > 0 && used >= 0.9 * quota) {
    const fix = 'Delete keys, or raise --quota-backend-bytes.';
    yield [`Live data uses ${size(used)} of the ${size(quota)} quota.`, fix];
  }
  const fsyncs = histogram(metrics.all('etcd_disk_wal_fsync_duration_seconds_bucket'));
  const slowest = quantile([fsyncs], 0.99);
  if (slowest > FSYNC_SECONDS_MAX) {
    yield ['The disk is slow.', `1% of fsyncs took over ${number(slowest * 1000)} ms.`];
  }
  for (const { labels, value } of metrics.all('quorate_certificate_expiry_seconds')) {
    const left = value - Date.now() / 1000;
    if (left >= CERTIFICATE_SECONDS_MIN) continue;
    const state = left > 0 ? `expires in ${duration(left)}` : 'has expired';
    yield [`--${labels.flag} ${state}.`, 'Replace the file; no restart is needed.'];
  }
}
