// Polls this member's view of the cluster. None of these requests needs a quorum.

import { Metrics, traffic } from '../lib/metrics.js';
import { access } from './access.js';
import { plainRequest } from './gateway.js';

/** @import { AdminStatus, Health, Member } from './types.js' */
/**
 * @typedef {object} Snapshot
 * @property {number} time
 * @property {string} id The member that responded.
 * @property {string | null} leader
 * @property {boolean} namesLeader Whether the member names one, even if its reads fail.
 * @property {string} version
 * @property {Member[]} members
 * @property {Metrics} metrics Empty unless `hasMetrics`.
 * @property {boolean} hasMetrics False behind a proxy, which serves its own metrics or none.
 * @property {Health} [health] Missing if the request failed.
 * @property {AdminStatus} [status] Only for root.
 */
/** @typedef {ReturnType<typeof traffic> & {time: number}} Point */

export const CHART_WINDOW_MS = 120_000;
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
  const [text, variables, list, status, health] = await Promise.all([
    request('metrics').then(response => response.text()),
    optionalJson('debug/vars'),
    optionalJson('admin/members'),
    access.isRoot ? optionalJson('admin/status') : undefined,
    optionalJson(access.isRoot ? 'admin/health?details=true' : 'admin/health'),
  ]);
  if (!variables?.quorate.raft) throw new Error('The member is starting or stopping.');
  const { raft: { id }, raft, version } = variables.quorate;
  // A member names a dead leader until its election timeout, but the health check makes a read.
  const { leader } = health ?? raft;
  const hasMetrics = /^etcd_server_id\b/m.test(text);
  const metrics = new Metrics(hasMetrics ? text : '');
  const members = list?.members ?? [];
  const [time, namesLeader] = [performance.now(), raft.leader !== null];
  return { time, id, leader, namesLeader, version, members, metrics, hasMetrics, status, health };
}

/** Emits `change` after each poll. */
export class Monitor extends EventTarget {
  /** The last successful poll. @type {Snapshot | undefined} */
  snapshot;
  /** @type {Point[]} */
  points = [];
  isReachable = true;

  async poll() {
    const [before, after] = [this.snapshot, await takeSnapshot().catch(() => undefined)];
    this.isReachable = after !== undefined;
    this.snapshot = after ?? before;
    // A load balancer may alternate between members, whose counters are unrelated.
    const [from, to] = [before, after].map(it => it?.metrics.all('etcd_server_id').at(0)?.labels);
    if (before && after && from?.server_id === to?.server_id) {
      const seconds = (after.time - before.time) / 1000;
      this.points = this.points.filter(point => point.time > after.time - CHART_WINDOW_MS);
      this.points.push({ time: after.time, ...traffic(before.metrics, after.metrics, seconds) });
    }
    this.dispatchEvent(new Event('change'));
  }
}
