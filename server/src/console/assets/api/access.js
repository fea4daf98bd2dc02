// The user's permissions. The server enforces them; the console needs them because v3 refuses a
// range that is only partly readable.

import { covers, decodeRange, intersect, merge, prefixRange } from '../lib/ranges.js';
import { call, hasReason, needsToken, userName } from './gateway.js';

/** @import { KeyRange } from '../lib/ranges.js' */
/**
 * @typedef {object} Access
 * @property {'open' | 'signed-in' | 'signed-out' | 'certificate'} state
 * @property {string} [user]
 * @property {boolean} isRoot
 * @property {KeyRange[]} read
 * @property {KeyRange[]} write
 */

const EVERYTHING = { read: [prefixRange('')], write: [prefixRange('')] };

/** @type {Access} */
export let access = { state: 'open', isRoot: true, ...EVERYTHING };

/** @param {KeyRange} range */
export const readableParts = range => intersect(access.read, range);

/** @param {KeyRange} range */
export const canRead = range => covers(access.read, range);

/** Every write is a compare-and-swap, which also reads. @param {KeyRange} range */
export const canWrite = range => canRead(range) && covers(access.write, range);

export async function refreshAccess() {
  const user = userName();
  const loaded = await (user ? userAccess(user) : anonymousAccess());
  if (user === userName()) access = loaded;
}

/** @returns {Promise<Access>} */
async function anonymousAccess() {
  try {
    await call('kv/range', { key: btoa('\0'), count_only: true, serializable: true });
    return { state: 'open', isRoot: true, ...EVERYTHING };
  } catch (error) {
    if (needsToken(error)) return { state: 'signed-out', isRoot: false, read: [], write: [] };
    if (!hasReason(error, /permission denied/)) throw error;
    // A page cannot read the name in its client certificate, so it cannot look up the roles.
    return { state: 'certificate', isRoot: false, ...EVERYTHING };
  }
}

/** @param {string} user @returns {Promise<Access>} */
async function userAccess(user) {
  // Without a leader each call takes a second, so known permissions are not refreshed then.
  const options = { needsLeader: access.user === user };
  const { roles = [] } = await call('auth/user/get', { name: user }, options);
  if (roles.includes('root')) return { state: 'signed-in', user, isRoot: true, ...EVERYTHING };
  const grants = await Promise.all(roles.map(async role => {
    try {
      return (await call('auth/role/get', { role }, options)).perm ?? [];
    } catch (error) {
      // v2 lets a user keep a deleted role.
      if (hasReason(error, /role name not found/)) return [];
      throw error;
    }
  }));
  const [read, write] = ['READ', 'WRITE'].map(kind =>
    merge(grants.flat().filter(it => (it.permType ?? 'READ').includes(kind)).map(decodeRange)));
  return { state: 'signed-in', user, isRoot: false, read, write };
}
