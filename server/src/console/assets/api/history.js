// Walks a key's history backward, one read per version.

import { keyRange } from '../lib/ranges.js';
import { hasReason, watchStream } from './gateway.js';
import { read } from './kv.js';

/** @import { Bytes } from '../lib/bytes.js' */
/** @typedef {{revision: bigint, kv?: import('./kv.js').Kv}} Version A deletion has no `kv`. */

/**
 * Returns the last change at or before `revision` (0 is now), or why there is none.
 * @param {Bytes} key @param {bigint} revision @param {AbortSignal} signal
 * @returns {Promise<Version | 'start' | 'compacted'>}
 */
export async function versionAt(key, revision, signal) {
  try {
    const { kvs: [kv], revision: current } = await read(keyRange(key), { revision });
    if (kv) return { revision: kv.revision, kv };
    return await lastDeletion(key, revision || current, signal);
  } catch (error) {
    if (hasReason(error, /compacted/)) return 'compacted';
    throw error;
  }
}

/**
 * A read cannot tell when a missing key was deleted, so this replays the key's deletions.
 * @param {Bytes} key @param {bigint} through @param {AbortSignal} signal
 * @returns {Promise<Version | 'start' | 'compacted'>}
 */
async function lastDeletion(key, through, signal, start = 1n) {
  const watch = { key: btoa(key), start_revision: start, filters: ['NOPUT'] };
  let [last, floor] = [0n, 0n];
  for await (const response of watchStream([watch], signal)) {
    const revisions = (response.events ?? []).map(event => BigInt(event.kv.mod_revision));
    last = revisions.findLast(revision => revision <= through) ?? last;
    floor = BigInt(response.compact_revision ?? 0);
    const isCaughtUp = response.watch_id === '-1';
    if (floor || isCaughtUp || revisions.some(revision => revision >= through)) break;
  }
  if (floor) return floor > start ? lastDeletion(key, through, signal, floor) : 'compacted';
  if (last) return { revision: last };
  return start > 1n ? 'compacted' : 'start';
}
