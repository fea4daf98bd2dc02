// Polls the state of all members, which the serving one collects. That needs no quorum.

import { access } from './access.js';
import { adminRequest, plainRequest } from './gateway.js';

/** @typedef {import('./types.js').Health & {traffic?: import('./types.js').Traffic}} Snapshot */

const TIMEOUT_MS = 5000;

/** The traffic has a point for every few seconds of this window. */
export const WINDOW_SECONDS = 600;
export const POINT_SECONDS = 5;

/** @param {string} path */
const optionalJson = (path, request = plainRequest) =>
  request(path, { signal: AbortSignal.timeout(TIMEOUT_MS) })
    .then(response => (response.ok ? response.json() : undefined)).catch(() => undefined);

async function readHealth() {
  const path = 'admin/health?members=all';
  // `access` may be outdated.
  return access.isRoot && await optionalJson(`${path}&details=true`) || optionalJson(path);
}

/** @returns {Promise<import('./types.js').Events | undefined>} */
export const readEvents = () => optionalJson('admin/events');

/**
 * Without credentials, only v2 lists the members. If v2 is off, that is no denied request.
 * @returns {Promise<{members: import('./types.js').Address[]} | undefined>}
 */
const readAddresses = () => (access.state === 'signed-out'
  ? optionalJson('v2/members') : optionalJson('members', adminRequest));

/** Emits `change` after each poll. */
export class Monitor extends EventTarget {
  /** The last successful poll. @type {Snapshot | undefined} */
  snapshot;
  isReachable = true;
  /** The members' client URLs, for when this one fails. @type {import('./types.js').Address[]} */
  addresses = [];
  /** The members and the user for which `addresses` was read. */
  #addressesFor = '';
  /** By member ID. @type {Map<string, {seconds: number, points: import('./types.js').Point[]}>} */
  #lines = new Map();

  async poll() {
    const [health, traffic] = await Promise.all([readHealth(), optionalJson('admin/traffic')]);
    this.isReachable = Boolean(health);
    if (traffic) this.#keepLines(traffic);
    if (this.isReachable) this.snapshot = { ...health, traffic };
    this.dispatchEvent(new Event('change'));
    if (this.isReachable) await this.#updateAddresses();
  }

  /** A member publishes its URLs when it starts, so they are read again whenever one returns. */
  async #updateAddresses() {
    const members = this.snapshot?.members.map(({ id, name, error }) => [id, name, !error]);
    const inputs = JSON.stringify([members, access.user]);
    if (inputs === this.#addressesFor) return;
    this.#addressesFor = inputs;
    this.addresses = (await readAddresses())?.members ?? this.addresses;
  }

  /**
   * Adds the points that a member had reported before it died or restarted.
   * @param {import('./types.js').Traffic} traffic
   */
  #keepLines({ members = [] }) {
    const seconds = Date.now() / 1000;
    for (const member of members) {
      const last = this.#lines.get(member.id) ?? { seconds, points: [] };
      const oldest = member.points.length ? member.points[0].ago + POINT_SECONDS : 0;
      const aged = last.points.map(it => ({ ...it, ago: it.ago + seconds - last.seconds }));
      member.points.unshift(...aged.filter(it => oldest < it.ago && it.ago <= WINDOW_SECONDS));
    }
    this.#lines = new Map(members.map(({ id, points }) => [id, { seconds, points }]));
  }
}
