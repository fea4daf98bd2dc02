// The `/admin` routes that list a range's changes with their times.

import { encodeRange, prefixRange } from '../lib/ranges.js';
import { canRead } from './access.js';
import { ApiError, adminRequest } from './gateway.js';
import { decodeKv } from './kv.js';

/** @import { Kv } from './kv.js' */
/** @import { KeyRange } from '../lib/ranges.js' */
/**
 * @typedef {object} Change
 * @property {bigint} revision
 * @property {number | null} time Approximate, in milliseconds since the Unix epoch.
 * @property {import('../lib/bytes.js').Bytes} key
 * @property {Kv} [before]
 * @property {Kv} [after]
 * @property {number} [ttlBefore] The seconds that are left now of the v2 TTL that `before` had.
 * @property {number} [ttlAfter]
 */
/**
 * @typedef {object} Revision
 * @property {Change[]} first A few of its changes.
 * @property {number} count
 * @property {boolean} hasMore Whether it has more than `count` changes.
 */

const PAGE_CHANGES = 500;
/** Bounds the requests of one search. A page can be empty if other keys changed a lot. */
const REQUESTS_MAX = 25;
const RECENT_REVISIONS = 50;
const CHANGES_PER_REVISION = 5;

export class TooOld extends Error {
  /** @param {bigint} oldest The first revision whose changes are available. */
  constructor(oldest) {
    super(`Your history reaches back only to revision ${oldest - 1n}. For an earlier state, use `
      + 'quoratectl undo as root, or with a backup.');
    this.oldest = oldest;
  }
}

/** @param {string} route @param {Record<string, unknown>} parameters */
async function query(route, parameters) {
  const present = Object.entries(parameters).filter(([, value]) => value !== undefined);
  const search = new URLSearchParams(present.map(([name, value]) => [name, `${value}`]));
  const response = await adminRequest(`${route}?${search}`);
  if (response.ok) return response.json();
  const { message, oldest } = await response.json().catch(() => ({}));
  if (response.status === 410 && route === 'history') throw new TooOld(BigInt(oldest));
  throw new ApiError(response.status, message ?? `the server returned status ${response.status}`);
}

/** The last revision at a time. @param {number} time */
export const revisionAt = async time =>
  BigInt((await query('revision', { at: Math.floor(time) })).revision);

/** The time by the clock that dates the changes. Only the leader reports it. */
export async function leaderTime() {
  return /** @type {number | null} */ ((await query('revision', { at: 'now' })).timeMs);
}

/**
 * The first change of `revision` and of the next one, among all keys or else in `range`.
 * @param {KeyRange} range @param {bigint} revision
 */
export const changesAround = (range, revision) =>
  Promise.all([revision, revision + 1n].map(async from => {
    const keys = canRead(prefixRange('')) ? prefixRange('') : range;
    try {
      return (await readChanges(keys, { from, to: from })).changes.at(0);
    } catch (error) {
      if (error instanceof TooOld) return undefined;
      throw error;
    }
  }));

/**
 * Returns the v2 directories that had a TTL at the revision `to` and were removed with it, each
 * with the seconds that would now remain.
 * @param {KeyRange} range @param {bigint} to @param {bigint} revision @param {AbortSignal} signal
 */
export async function removedDirectories(range, to, revision, signal) {
  /** @type {Map<string, number | undefined>} */
  const found = new Map();
  for (let from = /** @type {string | null} */ (`${to + 1n}`); from;) {
    /** @type {import('./types.js').HistoryResponse} */
    const page =
      await query('history', { ...encodeRange(range), from, to: revision, directories: true });
    signal.throwIfAborted();
    for (const { type, kv, prevTtl, expired } of page.events) {
      const ttl = type === 'DELETE' ? prevTtl : undefined;
      if (!found.has(atob(kv.key))) found.set(atob(kv.key), ttl && expired ? 0 : ttl);
    }
    from = page.next;
  }
  return found;
}

/**
 * Reads one page, oldest first. `next` is the `from` of the following page: a revision, or
 * `REVISION.OFFSET` within one that is too large for a page.
 * @param {KeyRange} range
 * @param {{from?: bigint | string, to?: bigint, limit?: number, values?: boolean}} options
 */
export async function readChanges(range, options) {
  const defaults = { limit: PAGE_CHANGES, values: false };
  /** @type {import('./types.js').HistoryResponse} */
  const page = await query('history', { ...encodeRange(range), ...defaults, ...options });
  /** @type {Change[]} */
  const changes = page.events.map(({ type, revision, timeMs, kv, prev_kv, ttl, prevTtl }) => ({
    revision: BigInt(revision), time: timeMs, key: atob(kv.key), ttlBefore: prevTtl, ttlAfter: ttl,
    before: prev_kv && decodeKv(prev_kv), after: type === 'PUT' ? decodeKv(kv) : undefined,
  }));
  return { changes, next: page.next, revision: BigInt(page.revision), oldest: BigInt(page.oldest) };
}

/**
 * Looks up the times of revisions that changed a range. It may return only the first ones: `next`
 * is the revision at which it stopped.
 * @param {KeyRange} range @param {bigint} from @param {bigint} to
 */
export async function readTimes(range, from, to) {
  try {
    const { changes, next } = await readChanges(range, { from, to });
    const times = new Map(changes.map(it => [it.revision, it.time]));
    const [revision, offset] = next?.split('.') ?? [to + 1n];
    return { times, next: BigInt(revision) + (offset ? 1n : 0n) };
  } catch (error) {
    if (!(error instanceof TooOld)) throw error;
    return { times: new Map(), next: error.oldest };
  }
}

/**
 * Returns the newest revisions up to `through` that changed a range, newest first. The route only
 * reads forward, so this steps back in windows that each fit into one page.
 * @param {KeyRange} range @param {bigint | undefined} through @param {AbortSignal} signal
 */
export async function recentChanges(range, through, signal) {
  const { revision, oldest } = await readChanges(range, { to: 0n });
  /** @type {Map<bigint, Revision>} */
  const found = new Map();
  let [to, span] = [through ?? revision, BigInt(RECENT_REVISIONS)];
  for (let sent = 0; to >= oldest && found.size < RECENT_REVISIONS && sent < REQUESTS_MAX; sent++) {
    signal.throwIfAborted();
    const from = to - span < oldest ? oldest : to - span + 1n;
    const { changes, next } = await readChanges(range, { from, to });
    if (next && from < to) {
      span = (to - from + 2n) / 4n || 1n;
      continue;
    }
    for (const change of changes) {
      const entry = found.get(change.revision) ?? { first: [], count: 0, hasMore: next !== null };
      if (entry.count++ < CHANGES_PER_REVISION) entry.first.push(change);
      found.set(change.revision, entry);
    }
    to = from - 1n;
    if (changes.length < PAGE_CHANGES / 4) span *= 4n;
  }
  const all = [...found].sort(([a], [b]) => Number(b - a));
  const older = all.at(RECENT_REVISIONS)?.[0] ?? (to >= oldest ? to : undefined);
  return { revisions: all.slice(0, RECENT_REVISIONS).map(([, entry]) => entry), older, oldest };
}
