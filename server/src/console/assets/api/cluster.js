// Polls the state of all members, which the serving one collects. That needs no quorum.

import { access } from './access.js';
import { plainRequest } from './gateway.js';

/** @typedef {import('./types.js').Health & {traffic?: import('./types.js').Traffic}} Snapshot */

const TIMEOUT_MS = 5000;

/** @param {string} path */
const optionalJson = path => plainRequest(path, { signal: AbortSignal.timeout(TIMEOUT_MS) })
  .then(response => (response.ok ? response.json() : undefined)).catch(() => undefined);

async function readHealth() {
  const path = 'admin/health?members=all';
  // `access` may be outdated.
  return access.isRoot && await optionalJson(`${path}&details=true`) || optionalJson(path);
}

/** Emits `change` after each poll. */
export class Monitor extends EventTarget {
  /** The last successful poll. @type {Snapshot | undefined} */
  snapshot;
  isReachable = true;

  async poll() {
    const [health, traffic] = await Promise.all([readHealth(), optionalJson('admin/traffic')]);
    // Behind a load balancer, a member of an older release may respond without the list.
    this.isReachable = Boolean(health?.members);
    if (this.isReachable) this.snapshot = { ...health, traffic };
    this.dispatchEvent(new Event('change'));
  }
}
