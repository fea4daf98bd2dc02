// Leases, and the locks and elections that are built on expiring keys. No API lists locks, and a
// restricted user may not list leases, so both are found by scanning the readable key names.

import { prefixRange } from '../lib/ranges.js';
import { call } from './gateway.js';
import { read } from './kv.js';
import { nextRange } from './listing.js';
import { keyTtl } from './v2.js';

/** @import { Bytes } from '../lib/bytes.js' */
/** @import { Kv } from './kv.js' */
/**
 * @typedef {object} Scan
 * @property {Kv[]} kvs Without values.
 * @property {number} scanned
 * @property {Bytes} [rest] The key at which a limit stopped the scan.
 */
/** @typedef {{prefix: Bytes, isV2: boolean}} Queue The contenders for a lock or an election. */

const SCAN_BATCH = 2000;
const SCAN_REQUESTS_MAX = 100;
const SCAN_KEPT_BYTES_MAX = 16 * 1024 * 1024;
/** The approximate memory of a key, without its name. */
const KEY_BYTES = 200;
const V2_LOOKUPS_MAX = 20;
const CONTENDERS_MAX = 50;

/**
 * @param {Bytes} prefix @param {(kv: Kv) => unknown} isWanted @param {AbortSignal} signal
 * @returns {Promise<Scan>}
 */
export async function scanKeys(prefix, isWanted, signal) {
  const kvs = [];
  let [range, scanned, bytes] = [nextRange(prefix, ''), 0, 0];
  for (let sent = 0; range && sent < SCAN_REQUESTS_MAX && bytes < SCAN_KEPT_BYTES_MAX; sent++) {
    signal.throwIfAborted();
    const batch = await read(range, { limit: SCAN_BATCH, keys_only: true });
    for (const kv of batch.kvs.filter(isWanted)) {
      kvs.push(kv);
      bytes += KEY_BYTES + kv.key.length;
    }
    scanned += batch.kvs.length;
    range = nextRange(prefix, batch.more ? `${batch.kvs.at(-1)?.key}\0` : range.end);
  }
  return { kvs, scanned, rest: range?.start };
}

/**
 * Scans for the contenders whose names start with `name`. As for `quoratectl lock` and `elect`, it
 * may also be a name within their directories.
 * @param {Bytes} name @param {AbortSignal} signal @returns {Promise<Scan>}
 */
export async function scanContenders(name, signal) {
  const scan = await scanKeys(name, queueOf, signal);
  for (const prefix of [`/_locks/${name}`, `/_elections/${name}`]) {
    if (prefix.startsWith(name)) continue;
    const { kvs, scanned, rest } = await scanKeys(prefix, queueOf, signal);
    scan.kvs = scan.kvs.concat(kvs);
    scan.scanned += scanned;
    scan.rest ??= rest;
  }
  return scan;
}

export async function leaseIds() {
  const { leases = [] } = await call('lease/leases', {}, { needsLeader: true });
  return leases.map(lease => BigInt(lease.ID));
}

/** Returns nothing if the lease has ended. @param {bigint} id */
export async function leaseState(id, withKeys = false) {
  const reply = await call('lease/timetolive', { ID: id, keys: withKeys }, { needsLeader: true });
  if (Number(reply.TTL) < 0) return undefined;
  return { granted: Number(reply.grantedTTL), keys: (reply.keys ?? []).map(atob).sort() };
}

/**
 * A v3 contender is `NAME/LEASE`, with the lease in hexadecimal. A v2 contender is an in-order key.
 * @param {Kv} kv @returns {Queue | undefined}
 */
export function queueOf({ key, lease }) {
  const prefix = key.slice(0, key.lastIndexOf('/') + 1);
  const name = key.slice(prefix.length);
  // Go writes a negative ID with a sign, and Rust in two's complement.
  const isV3 = lease && [lease, BigInt.asUintN(64, lease)].some(id => id.toString(16) === name);
  const isV2 = !lease && key.startsWith('/') && /^\d{20}$/.test(name);
  return prefix && (isV3 || isV2) ? { prefix, isV2: !isV3 } : undefined;
}

/**
 * Groups contenders into queues. In-order keys also serve other purposes, so outside quoratectl's
 * own directories they count only if they have a TTL.
 * @param {Kv[]} kvs
 */
export async function findQueues(kvs) {
  /** @type {Map<string, Queue & {first: Kv, count: number}>} */
  const queues = new Map();
  for (const kv of kvs) {
    const queue = queueOf(kv);
    if (!queue) continue;
    const id = `${queue.isV2} ${queue.prefix}`;
    const { first = kv, count = 0 } = queues.get(id) ?? {};
    queues.set(id, { ...queue, first, count: count + 1 });
  }
  let lookups = 0;
  for (const [id, { isV2, prefix, first }] of queues) {
    if (!isV2 || /^\/_(locks|elections)\//.test(prefix)) continue;
    if (++lookups > V2_LOOKUPS_MAX || await keyTtl(first.key) === undefined) queues.delete(id);
  }
  return [...queues.values()];
}

/**
 * Returns the first contenders in order, without values. In v3 every key below the name takes a
 * turn, including the contenders for a nested name.
 * @param {Queue} queue
 */
export async function contenders({ prefix, isV2 }) {
  const options = { limit: CONTENDERS_MAX, keys_only: true };
  if (!isV2) {
    return read(prefixRange(prefix), { ...options, sort_target: 'CREATE', sort_order: 'ASCEND' });
  }
  const { kvs, count } = await read(prefixRange(`${prefix}0`), options);
  const queued = kvs.filter(kv => queueOf(kv)?.prefix === prefix);
  return { kvs: queued, count: count - kvs.length + queued.length };
}
