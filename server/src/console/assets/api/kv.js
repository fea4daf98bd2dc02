// Reads and conditional writes. Reads are serializable, so they also work without a quorum.

import { encodeRange, keyRange, prefixRange } from '../lib/ranges.js';
import { readableParts } from './access.js';
import { ApiError, UNAVAILABLE, call, hasReason } from './gateway.js';

/** @import { Bytes } from '../lib/bytes.js' */
/** @import { KeyRange } from '../lib/ranges.js' */
/** @typedef {ReturnType<typeof decodeKv>} Kv */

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
async function transact(request) {
  try {
    return await call('kv/txn', request, { needsLeader: true });
  } catch (error) {
    if (error instanceof ApiError && error.code === UNAVAILABLE && !hasReason(error, /no leader/)) {
      error.message += ' The change may still take effect. Trying again is safe.';
    }
    throw error;
  }
}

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

/**
 * @param {Bytes} key @param {Bytes} value
 * @param {Kv | undefined} expected The state to replace; undefined if the key must be new.
 * @param {'keep' | 'never' | number} expiry A number is the TTL of a new lease, in seconds.
 */
export async function put(key, value, expected, expiry) {
  const lease = typeof expiry === 'number'
    ? (await call('lease/grant', { TTL: expiry }, { needsLeader: true })).ID
    : undefined;
  const ignore_lease = expiry === 'keep' && expected !== undefined;
  try {
    const request_put = { key: btoa(key), value: btoa(value), lease, ignore_lease };
    await compareAndSwap(key, expected, { request_put });
  } catch (error) {
    // After any other error the put may have been applied, and revoking would delete the key.
    if (lease && error instanceof Conflict) call('lease/revoke', { ID: lease }).catch(() => {});
    throw error;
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
