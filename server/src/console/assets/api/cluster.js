// Polls this member's view of the cluster. None of these requests needs a quorum.

import { Metrics } from '../lib/metrics.js';
import { access } from './access.js';
import { plainRequest } from './gateway.js';

/** @import { AdminStatus, Health, Member, Traffic } from './types.js' */
/**
 * @typedef {object} Snapshot
 * @property {string} id The member that responded.
 * @property {string | null} leader
 * @property {boolean} namesLeader Whether the member names one, even if its reads fail.
 * @property {string} version
 * @property {Member[]} members
 * @property {Metrics} metrics Empty unless `hasMetrics`.
 * @property {boolean} hasMetrics False behind a proxy, which serves its own metrics or none.
 * @property {Health} [health] Missing if the request failed.
 * @property {AdminStatus} [status] Only for root.
 * @property {Traffic} [traffic] Of all members.
 */

const TIMEOUT_MS = 5000;

/** @param {string} path */
const request = path => plainRequest(path, { signal: AbortSignal.timeout(TIMEOUT_MS) });

/** @param {string} path */
async function optionalJson(path) {
  const response = await request(path).catch(() => undefined);
  return response?.ok ? response.json() : undefined;
}

/** @returns {Promise<Snapshot>} */
async function takeSnapshot() {
  const [text, variables, list, status, health, traffic] = await Promise.all([
    request('metrics').then(response => response.text()),
    optionalJson('debug/vars'),
    optionalJson('admin/members'),
    access.isRoot ? optionalJson('admin/status') : undefined,
    optionalJson(access.isRoot ? 'admin/health?details=true' : 'admin/health'),
    optionalJson('admin/traffic'),
  ]);
  if (!variables?.quorate.raft) throw new Error('The member is starting or stopping.');
  const { raft: { id }, raft, version } = variables.quorate;
  // A member names a dead leader until its election timeout, but the health check makes a read.
  const { leader } = health ?? raft;
  const hasMetrics = /^etcd_server_id\b/m.test(text);
  const metrics = new Metrics(hasMetrics ? text : '');
  const members = list?.members ?? [];
  const namesLeader = raft.leader !== null;
  return {
    id, leader, namesLeader, version, members, metrics, hasMetrics, status, health, traffic,
  };
}

/** Emits `change` after each poll. */
export class Monitor extends EventTarget {
  /** The last successful poll. @type {Snapshot | undefined} */
  snapshot;
  isReachable = true;

  async poll() {
    const [before, after] = [this.snapshot, await takeSnapshot().catch(() => undefined)];
    this.isReachable = after !== undefined;
    this.snapshot = after ?? before;
    this.dispatchEvent(new Event('change'));
  }
}
