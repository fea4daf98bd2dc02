// Reads and conditional writes. Reads are serializable, so they also work without a quorum.

import { encodeRange, keyRange, prefixRange } from '../lib/ranges.js';
import { readableParts } from './access.js';
import { Unconfirmed, call, outcomeOf } from './gateway.js';

/** @import { Bytes } from '../lib/bytes.js' */
/** @import { KeyRange } from '../lib/ranges.js' */
/** @typedef {ReturnType<typeof decodeKv>} Kv */
/** @typedef {'keep' | 'never' | number} Expiry A number is the TTL of a new lease, in seconds. */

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
  /**
   * The attempts that may have been applied.
   * @type {{key: Bytes, value: Bytes, expiry: Expiry, lease?: bigint}[]}
   */
  #unconfirmed = [];

  /**
   * @param {Bytes} key @param {Bytes} value
   * @param {Kv | undefined} expected The state to replace; undefined if the key must be new.
   * @param {Expiry} expiry
   * @returns {Promise<void>}
   */
  async put(key, value, expected, expiry) {
    try {
      await this.#attempt(key, value, expected, expiry);
    } catch (error) {
      // An earlier attempt that was applied after all is no conflict with another client.
      const current = error instanceof Conflict ? error.current : undefined;
      const own = this.#unconfirmed.find(it => it.key === key && it.value === current?.value
        && (it.lease ?? current.lease) === current.lease);
      if (!own) throw error;
      if (own.value !== value || own.expiry !== expiry) {
        await this.#attempt(key, value, current, expiry);
      }
    }
  }

  /**
   * @param {Bytes} key @param {Bytes} value @param {Kv | undefined} expected @param {Expiry} expiry
   */
  async #attempt(key, value, expected, expiry) {
    const lease = typeof expiry === 'number' ? await grantLease(expiry) : undefined;
    const ignore_lease = expiry === 'keep' && expected !== undefined;
    try {
      const request_put = { key: btoa(key), value: btoa(value), lease, ignore_lease };
      await compareAndSwap(key, expected, { request_put });
    } catch (error) {
      // A browser or a proxy may repeat a request whose connection broke.
      if (lease && error instanceof Conflict && error.current?.lease === lease) return;
      // Revoking the lease of a put that was applied would delete the key.
      if (error instanceof Unconfirmed) this.#unconfirmed.push({ key, value, expiry, lease });
      else if (lease) await revokeUnused(lease);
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
