// What only the v2 API shows: v2 TTLs, empty directories and role patterns. Reads return nothing if
// v2 is disabled, the key is not a v2 path, or the user lacks permission.

import { fromText, percentEncode } from '../lib/bytes.js';
import { keyRange, prefixRange } from '../lib/ranges.js';
import { canRead } from './access.js';
import { plainRequest, textChunks } from './gateway.js';
import { countKeys } from './kv.js';

/** @import { Bytes } from '../lib/bytes.js' */
/** @import { V2Node } from './types.js' */

/** v2 cannot page a listing, so a longer one is abandoned. */
const LISTING_LENGTH_MAX = 512 * 1024;
/** Each directory above a key costs one request. */
const DIRECTORIES_MAX = 32;

let isDisabled = false;

/** Browsers and the server would rewrite other paths to a different key. @param {Bytes} path */
const isClean = path => path.startsWith('/') && !/\/\/|\/\.\.?(\/|$)/.test(path);

/**
 * @param {Bytes} path @param {boolean} withChildren
 * @returns {Promise<{node?: V2Node, errorCode?: number, cause?: string}>}
 */
async function lookUp(path, withChildren) {
  if (isDisabled || !isClean(path)) return {};
  const response = await plainRequest(`v2/keys${percentEncode(path)}?quorum=false`);
  if (!response.headers.get('Content-Type')?.includes('json')) {
    isDisabled = response.status === 404;
    return {};
  }
  let text = '';
  for await (const chunk of textChunks(response)) {
    text += chunk;
    if (withChildren && text.length > LISTING_LENGTH_MAX) return {};
    // Quotes inside keys and values are escaped, so this matches only the field. A directory's own
    // fields come before it.
    const children = withChildren ? -1 : text.indexOf(',"nodes":[');
    if (children >= 0) return JSON.parse(`${text.slice(0, children)}}}`);
  }
  return JSON.parse(text);
}

/** @param {Bytes} prefix */
export const children = async prefix => (await lookUp(prefix, true)).node?.nodes ?? [];

/** @param {Bytes} key */
export const keyTtl = async key =>
  (key.endsWith('/') ? undefined : (await lookUp(key, false)).node?.ttl);

/**
 * Finds the readable directory above a key that expires first, and takes the key with it.
 * @param {Bytes} key
 */
export async function expiringDirectory(key) {
  let first;
  for (const { index } of [...key.matchAll(/\//g)].slice(1, DIRECTORIES_MAX + 1)) {
    const prefix = key.slice(0, index + 1);
    const ttl = canRead(prefixRange(prefix)) ? (await lookUp(prefix, false)).node?.ttl : undefined;
    if (ttl !== undefined && ttl < (first?.ttl ?? Infinity)) first = { prefix, ttl };
  }
  return first;
}

/** @param {string} role @returns {Promise<{read?: string[], write?: string[]} | undefined>} */
export async function rolePatterns(role) {
  // v2 cannot name such a role.
  if (role.includes('/') || !isClean(`/${role}`)) return {};
  const response = await plainRequest(`v2/auth/roles/${percentEncode(fromText(role))}`);
  return response.ok ? (await response.json()).permissions.kv : undefined;
}

/** Returns the v2 key that creating `key` would turn into a directory. @param {Bytes} key */
export async function shadowedBy(key) {
  if (key.endsWith('/') || !canRead(keyRange(key))) return undefined;
  const { errorCode, cause } = await lookUp(key, false);
  return errorCode === 104 ? cause : undefined;
}

/** Removes the v2 directory that remains after v3 deleted its keys. @param {Bytes} prefix */
export async function removeDirectory(prefix) {
  if (!(await lookUp(prefix, false)).node?.dir) return;
  const path = `v2/keys${percentEncode(prefix)}`;
  let response = await plainRequest(`${path}?dir=true`, { method: 'DELETE' });
  if (response.status === 403) {
    // It holds either empty subdirectories, or keys that clients have just created again.
    if (await countKeys(prefix)) return;
    response = await plainRequest(`${path}?recursive=true`, { method: 'DELETE' });
  }
  if (!response.ok && response.status !== 404) {
    throw new Error(`${(await response.json()).message}.`);
  }
}
