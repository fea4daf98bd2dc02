// Reads and conditional writes. Reads are serializable, so they also work without a quorum.

import { keyLabel } from '../lib/bytes.js';
import { encodeRange, keyRange, prefixRange } from '../lib/ranges.js';
import { readableParts } from './access.js';
import { Unconfirmed, call, hasReason, outcomeOf } from './gateway.js';

/** @import { Bytes } from '../lib/bytes.js' */
/** @import { KeyRange } from '../lib/ranges.js' */
/** @import { EarlierAttempt } from './gateway.js' */
/** @typedef {ReturnType<typeof decodeKv>} Kv */
/** @typedef {'keep' | 'never' | number} Expiry A number is the TTL of a new lease, in seconds. */

/** @typedef {{key: Bytes, value: Bytes, expiry: Expiry}} Write What the user has asked for. */
/** @typedef {Write & {expected?: Kv, lease: bigint}} Attempt `lease` is the key's afterwards. */

const EXPIRY_ENDED = 'An earlier attempt changed the key’s expiry, and its former TTL or lease has '
  + 'ended since. Choose another expiry.';

/** A compare-and-swap failed. */
export class Conflict extends Error {
  /** @param {Kv | undefined} current */
  constructor(current) {
    super(current
      ? `Another client changed this key at revision ${current.revision}.`
      : 'This key has been deleted or has expired.');
    this.current = current;
  }
}

/** @param {import('./types.js').KeyValue} kv */
export function decodeKv(kv) {
  return {
    key: atob(kv.key),
    value: atob(kv.value ?? ''),
    created: BigInt(kv.create_revision ?? 0),
    revision: BigInt(kv.mod_revision),
    version: BigInt(kv.version ?? 0),
    lease: BigInt(kv.lease ?? 0),
  };
}

/**
 * @param {KeyRange} range
 * @param {{limit?: number, revision?: bigint, keys_only?: boolean, count_only?: boolean,
 *   sort_target?: 'CREATE', sort_order?: 'ASCEND'}} options
 */
export async function read(range, options = {}) {
  const reply = await call('kv/range', { ...encodeRange(range), ...options, serializable: true });
  return {
    kvs: (reply.kvs ?? []).map(decodeKv),
    count: Number(reply.count ?? 0),
    more: reply.more ?? false,
    revision: BigInt(reply.header.revision),
  };
}

/** @param {Bytes} key @param {{revision?: bigint, keys_only?: boolean}} [options] */
export const get = async (key, options) => (await read(keyRange(key), options)).kvs.at(0);

/** Counts the readable keys with a prefix. @param {Bytes} prefix */
export async function countKeys(prefix) {
  const ranges = readableParts(prefixRange(prefix));
  const parts = await Promise.all(ranges.map(range => read(range, { count_only: true })));
  return parts.reduce((sum, part) => sum + part.count, 0);
}

/** @param {object} request */
const transact = request => outcomeOf(call('kv/txn', request, { needsLeader: true }));

/**
 * Returns the revision of the write.
 * @param {Bytes} key @param {Kv | undefined} expected @param {object} operation
 */
export async function compareAndSwap(key, expected, operation) {
  const mod_revision = expected?.revision ?? 0n;
  const { header, succeeded, responses } = await transact({
    compare: [{ key: btoa(key), target: 'MOD', result: 'EQUAL', mod_revision }],
    success: [operation],
    failure: [{ request_range: { key: btoa(key) } }],
  });
  if (!succeeded) throw new Conflict(responses?.[0].response_range?.kvs?.map(decodeKv)[0]);
  return BigInt(header.revision);
}

/** @param {number} TTL In seconds. */
export const grantLease = async TTL =>
  BigInt((await call('lease/grant', { TTL }, { needsLeader: true })).ID);

/** If this fails, the lease remains until it expires. @param {bigint} ID */
export async function revokeUnused(ID) {
  await call('lease/revoke', { ID }, { needsLeader: true }).catch(() => {});
}

/** Makes the attempts of one dialog to write a key. */
export class KeyWriter {
  /** The attempts that may have been applied. @type {Attempt[]} */
  #unconfirmed = [];
  /**
   * When the v2 TTL ends that the key had at a revision, by `performance.now()`.
   * @type {Map<bigint, number>}
   */
  #deadlines = new Map();
  #readTtl;

  /** @param {(key: Bytes) => Promise<number | undefined>} readTtl Reads a key's v2 TTL. */
  constructor(readTtl) {
    this.#readTtl = readTtl;
  }

  get hasUnconfirmed() {
    return this.#unconfirmed.length > 0;
  }

  /**
   * Returns what the unconfirmed attempts did, as far as that differs from this one.
   * @param {Bytes} key @param {Bytes} value
   * @param {Kv | undefined} expected The state to replace; undefined if the key must be new.
   * @param {Expiry} expiry `keep` refers to `expected`, whatever an earlier attempt has written.
   * @returns {Promise<EarlierAttempt[]>}
   */
  async put(key, value, expected, expiry) {
    const write = { key, value, expiry };
    if (expected && !expected.lease && expiry !== 'keep') await this.#rememberTtl(expected);
    /** @type {EarlierAttempt[]} */
    const earlier = [];
    try {
      await this.#attempt(write, expected);
    } catch (error) {
      // An earlier attempt that was applied after all is no conflict with another client.
      const current = error instanceof Conflict ? error.current : undefined;
      if (!current || !this.#authorsOf(current).length) throw error;
      if (await this.#replaceOwn(write, expected, current)) {
        earlier.push({ name: keyLabel(key), outcome: 'replaced' });
      }
    }
    const others = new Set(this.#unconfirmed.map(it => it.key).filter(it => it !== key));
    for (const other of others) {
      const kv = await get(other).catch(() => undefined);
      const outcome = kv && this.#authorsOf(kv).length ? 'remains' : 'unknown';
      earlier.push({ name: keyLabel(other), outcome });
    }
    return earlier;
  }

  /** A write that changes the expiry discards a v2 TTL. @param {Kv} kv */
  async #rememberTtl({ key, revision }) {
    if (this.#deadlines.has(revision)) return;
    const ttl = await this.#readTtl(key);
    this.#deadlines.set(revision, performance.now() + (ttl ?? Infinity) * 1000);
  }

  /** The unconfirmed attempts that would have left this state. @param {Kv} kv */
  #authorsOf({ key, value, lease }) {
    return this.#unconfirmed.filter(it =>
      it.key === key && it.value === value && it.lease === lease);
  }

  /**
   * Writes over the result of an earlier attempt. Returns false if that already is what is wanted.
   * @param {Write} write @param {Kv | undefined} original @param {Kv} current
   */
  async #replaceOwn(write, original, current) {
    const hasExpiry = this.#authorsOf(current).every(it => it.expiry === write.expiry);
    const isWanted = hasExpiry && current.value === write.value;
    // An attempt that expects this revision could still be applied, unless another write is first.
    const isFinal = !this.#unconfirmed.some(it => it.expected?.revision === current.revision);
    if (isWanted && isFinal) return false;
    const mustRestore = write.expiry === 'keep' && !hasExpiry;
    try {
      await this.#attempt(write, current, mustRestore ? this.#expiryOf(original) : write.expiry);
    } catch (cause) {
      if (mustRestore && hasReason(cause, /lease not found/)) {
        throw new Error(EXPIRY_ENDED, { cause });
      }
      throw cause;
    }
    return !isWanted;
  }

  /** Returns a lease, or else what is left of a v2 TTL. @param {Kv | undefined} kv */
  #expiryOf(kv) {
    if (kv?.lease) return kv.lease;
    const deadline = (kv && this.#deadlines.get(kv.revision)) ?? Infinity;
    if (deadline === Infinity) return 'never';
    if (deadline <= performance.now()) throw new Error(EXPIRY_ENDED);
    return Math.ceil((deadline - performance.now()) / 1000);
  }

  /**
   * @param {Write} write @param {Kv | undefined} expected
   * @param {Expiry | bigint} expiry The expiry to send. A bigint is an existing lease.
   */
  async #attempt(write, expected, expiry = write.expiry) {
    const { key, value } = write;
    const granted = typeof expiry === 'number' ? await grantLease(expiry) : undefined;
    const lease = typeof expiry === 'bigint' ? expiry : granted;
    const ignore_lease = expiry === 'keep' && expected !== undefined;
    try {
      const request_put = { key: btoa(key), value: btoa(value), lease, ignore_lease };
      await compareAndSwap(key, expected, { request_put });
    } catch (error) {
      // A browser or a proxy may repeat a request whose connection broke.
      if (granted && error instanceof Conflict && error.current?.lease === granted) return;
      // Revoking the lease of a put that was applied would delete the key.
      if (error instanceof Unconfirmed) {
        this.#unconfirmed.push(
          { ...write, expected, lease: ignore_lease ? expected.lease : lease ?? 0n });
      } else if (granted) {
        await revokeUnused(granted);
      }
      throw error;
    }
  }
}

/** @param {Kv} kv */
export async function remove(kv) {
  await compareAndSwap(kv.key, kv, { request_delete_range: { key: btoa(kv.key) } });
}

/**
 * Deletes a prefix. Returns false, deleting nothing, if it has a key created after `revision`.
 * @param {Bytes} prefix @param {bigint} revision
 */
export async function removePrefix(prefix, revision) {
  const range = encodeRange(prefixRange(prefix));
  const { succeeded = false } = await transact({
    compare: [{ ...range, target: 'CREATE', result: 'LESS', create_revision: revision + 1n }],
    success: [{ request_delete_range: range }],
  });
  return succeeded;
}
