// Plans and applies an undo, with the rules of `quoratectl undo`.

import { number, size } from '../lib/format.js';
import { prefixRange } from '../lib/ranges.js';
import { inParallel, sleep } from '../lib/tasks.js';
import { readChanges, removedDirectories } from './changes.js';
import { Unconfirmed, hasReason } from './gateway.js';
import { Conflict, compareAndSwap, get, grantLease, revokeUnused } from './kv.js';
import { leaseState, queueOf } from './leases.js';

/** @import { Bytes } from '../lib/bytes.js' */
/** @typedef {import('./kv.js').Kv & {deadline?: number}} State `deadline` ends a v2 TTL. */
/**
 * @typedef {object} Step
 * @property {Bytes} key
 * @property {State} [target] The key at the revision to restore.
 * @property {State} [current] The key when the history was read.
 * @property {boolean} [hasExpired] Whether the lease or TTL of `target` has ended.
 * @property {boolean} [isUnconfirmed] Whether a write was sent whose outcome is unknown.
 * @property {bigint} [written] A revision at which the undo had restored the key.
 */
/** @typedef {'restored' | 'conflict' | 'expired' | 'too large' | 'lost'} Outcome */

const KEYS_MAX = 10_000;
const CHANGES_MAX = 200_000;
const BYTES_MAX = 64 * 1024 * 1024;
const TTL_MAX = 9_000_000_000;
const SETTLE_MS = 2000;

/** @param {State | undefined} target @param {State | undefined} current */
function isRestored(target, current) {
  if (!target || !current) return target === current;
  if (target.value !== current.value) return false;
  // An undo restores a TTL as a new lease.
  if (target.deadline !== undefined) return current.lease !== 0n || current.deadline !== undefined;
  return target.lease === current.lease && current.deadline === undefined;
}

/** @param {import('./kv.js').Kv | undefined} kv @param {number | undefined} ttl */
const withTtl = (kv, ttl) =>
  kv && { ...kv, deadline: ttl === undefined ? undefined : performance.now() + ttl * 1000 };

/** @param {Step} step */
const bytesOf = ({ key, target, current }) =>
  key.length + (target?.value.length ?? 0) + (current?.value.length ?? 0);

/**
 * Returns the keys that differ between the revision `to` and the current `revision`. A key's first
 * change holds its earlier state, and its last change the current one.
 * @param {Bytes} prefix @param {bigint} to
 * @param {(changes: number) => void} onProgress @param {AbortSignal} signal
 */
export async function planUndo(prefix, to, onProgress, signal) {
  /** @type {Map<Bytes, Step>} */
  const steps = new Map();
  /** @type {bigint | undefined} */
  let revision;
  let [count, bytes] = [0, 0];
  for (let from = /** @type {string | null} */ (`${to + 1n}`); from;) {
    const page = await readChanges(prefixRange(prefix), { from, to: revision, values: true });
    signal.throwIfAborted();
    revision ??= page.revision;
    from = page.next;
    for (const { key, before, ttlBefore, after, ttlAfter } of page.changes) {
      const earlier = steps.get(key);
      const target = earlier ? earlier.target : withTtl(before, ttlBefore);
      const step = { key, target, current: withTtl(after, ttlAfter) };
      if (earlier) bytes -= bytesOf(earlier);
      steps.delete(key);
      // A key that came and went needs no step, and its next change has no earlier state either.
      if (!step.target && !step.current) continue;
      steps.set(key, step);
      bytes += bytesOf(step);
    }
    count += page.changes.length;
    if (steps.size > KEYS_MAX || bytes > BYTES_MAX || count > CHANGES_MAX) {
      throw new Error(`The console undoes at most ${number(KEYS_MAX)} keys, ${size(BYTES_MAX)} and `
        + `${number(CHANGES_MAX)} changes. Choose a smaller directory, or use quoratectl undo.`);
    }
    onProgress(count);
  }
  if (revision === undefined || to > revision) {
    throw new Error(`Revision ${to} is after the current revision ${revision}.`);
  }
  const differing = [...steps.values()].filter(step => !isRestored(step.target, step.current));
  const others = differing.filter(step => !isLock(step));
  if (others.some(step => step.target && step.key.startsWith('/'))) {
    const directories = await removedDirectories(prefixRange(prefix), to, revision, signal);
    for (const step of others) limitToDirectories(step, directories);
  }
  const rest = others.filter(step => !isRestored(step.target, step.current));
  await markExpired(rest, signal);
  return { steps: rest, locks: differing.filter(isLock), revision };
}

/**
 * Whether a key is a contender for a lock or an election. Its owner would never release a restored
 * one, and deleting one would give the lock two holders.
 * @param {Step} step
 */
const isLock = ({ key, target, current }) => [target, current].some(state => {
  const queue = state && queueOf(state);
  if (!queue?.isV2) return queue !== undefined;
  return state?.deadline !== undefined || /^\/_(locks|elections)\//.test(key);
});

/**
 * Makes a target end no later than the directories above it.
 * @param {Step} step @param {Map<string, number | undefined>} directories
 */
function limitToDirectories({ key, target }, directories) {
  for (let end = key.indexOf('/', 1); target && end > 0; end = key.indexOf('/', end + 1)) {
    const ttl = directories.get(key.slice(0, end));
    if (ttl === undefined || ttl > 0 && target.lease) continue;
    target.deadline = Math.min(target.deadline ?? Infinity, performance.now() + ttl * 1000);
  }
}

/** @param {Step[]} steps @param {AbortSignal} signal */
async function markExpired(steps, signal) {
  const ended = new Set();
  const leases = new Set(steps.flatMap(step => step.target?.lease || []));
  await inParallel([...leases], async id => {
    if (!await leaseState(id)) ended.add(id);
  }, signal);
  signal.throwIfAborted();
  for (const step of steps) {
    const { lease, deadline = Infinity } = step.target ?? {};
    step.hasExpired = ended.has(lease) || deadline <= performance.now();
  }
}

/**
 * Returns the steps to write: deletes with the newest key first, then puts in the order in which
 * the keys were created. A Kubernetes namespace or owner thus returns before its dependents.
 * @param {Step[]} steps
 * @param {boolean} withExpired Whether to restore expired keys, which then never expire.
 */
export function selectWrites(steps, withExpired) {
  /** @param {Step} step */
  const rank = ({ target, current }) => target?.created ?? -(current?.created ?? 0n);
  return steps
    .filter(step => withExpired || !step.hasExpired)
    .map(step => (step.hasExpired && step.target
      ? { ...step, target: { ...step.target, lease: 0n, deadline: undefined } } : step))
    .filter(step => !isRestored(step.target, step.current))
    .sort((a, b) => Number(rank(a) - rank(b)));
}

/**
 * Writes each step in its own transaction, because Kubernetes needs one revision per object. Stops
 * at the first error that is not about one key; steps without an outcome can then be repeated.
 * @param {Step[]} steps @param {(step: Step, outcome: Outcome) => void} onOutcome
 * @param {AbortSignal} signal
 */
export async function applyUndo(steps, onOutcome, signal) {
  /** Keys whose TTLs end in the same second share a lease. @type {Map<number, Promise<bigint>>} */
  const leases = new Map();
  /** The leases that may have keys. @type {Set<bigint | undefined>} */
  const used = new Set();
  /** @param {number} deadline */
  function leaseUntil(deadline) {
    const second = Math.ceil(deadline / 1000);
    const TTL = Math.min(TTL_MAX, Math.ceil(second - performance.now() / 1000));
    const lease = leases.get(second) ?? grantLease(TTL);
    leases.set(second, lease);
    return lease;
  }

  /** @param {Step} step @returns {Promise<Outcome>} */
  async function write(step) {
    const { key, target, current } = step;
    const deadline = target?.deadline;
    if (deadline !== undefined && deadline <= performance.now()) return 'expired';
    const lease = deadline === undefined ? target?.lease : await leaseUntil(deadline);
    try {
      step.written = await compareAndSwap(key, current, target
        ? { request_put: { key: btoa(key), value: btoa(target.value), lease } }
        : { request_delete_range: { key: btoa(key) } });
      used.add(lease);
      return 'restored';
    } catch (error) {
      if (error instanceof Unconfirmed) {
        used.add(lease);
        step.isUnconfirmed = true;
      }
      if (hasReason(error, /lease not found/)) return 'expired';
      if (hasReason(error, /too large|larger than/)) return 'too large';
      if (!(error instanceof Conflict)) throw error;
      // The guard also fails after an earlier attempt whose response was lost.
      step.written = error.current?.revision;
      used.add(error.current?.lease);
      return isRestored(target, error.current) ? 'restored' : 'conflict';
    }
  }

  try {
    await inParallel(steps, async step => onOutcome(step, await write(step)), signal);
  } finally {
    for (const granted of await Promise.allSettled(leases.values())) {
      if (granted.status === 'fulfilled' && !used.has(granted.value)) revokeUnused(granted.value);
    }
  }
}

/**
 * Reads the restored keys again a little later, and reports those that have not stayed.
 * @param {Step[]} restored @param {(step: Step, outcome: Outcome) => void} onOutcome
 * @param {AbortSignal} signal
 */
export async function checkUndo(restored, onOutcome, signal) {
  const puts = restored.filter(step => step.target);
  if (puts.length) await sleep(SETTLE_MS);
  await inParallel(puts, async step => {
    const { key, target, written = 0n } = step;
    const kv = await get(key, { keys_only: true });
    if (kv && kv.created <= written) return;
    const hasEnded = (target?.deadline ?? Infinity) <= performance.now()
      || target?.lease && !await leaseState(target.lease);
    onOutcome(step, hasEnded ? 'expired' : 'lost');
  }, signal);
}
