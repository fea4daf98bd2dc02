// The user's permissions. The server enforces them; the console needs them because v3 refuses a
// range that is only partly readable.

import { covers, decodeRange, intersect, merge, prefixRange } from '../lib/ranges.js';
import { call, hasReason, needsToken, readSession, userName } from './gateway.js';

/** @import { KeyRange } from '../lib/ranges.js' */
/** @import { Session } from './types.js' */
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
const OPEN = { state: 'open', isRoot: true, ...EVERYTHING };
/** @type {Access} */
const SIGNED_OUT = { state: 'signed-out', isRoot: false, read: [], write: [] };

export let access = OPEN;

/** Absent until the server has responded. @type {Session | undefined} */
export let session;

/** @param {KeyRange} range */
export const readableParts = range => intersect(access.read, range);

/** @param {KeyRange} range */
export const canRead = range => covers(access.read, range);

/** Every write is a compare-and-swap, which also reads. @param {KeyRange} range */
export const canWrite = range => canRead(range) && covers(access.write, range);

export async function refreshAccess() {
  const signedIn = userName();
  session = await readSession().catch(error => {
    // If the request fails, keep the last known session.
    if (!session) throw error;
    return session;
  });
  const loaded = await loadAccess(session, signedIn);
  if (signedIn === userName()) access = loaded;
}

/** @param {Session} session @param {string | undefined} signedIn @returns {Promise<Access>} */
async function loadAccess({ authEnabled, user }, signedIn) {
  if (authEnabled && signedIn) return userAccess('signed-in', signedIn);
  if (authEnabled && user) return userAccess('certificate', user);
  // The member logs each denied request, and reports a client that keeps sending them.
  if (authEnabled) return SIGNED_OUT;
  try {
    // This fails with the reason if the v3 API is not available.
    await call('kv/range', { key: btoa('\0'), count_only: true, serializable: true });
  } catch (error) {
    if (!needsToken(error)) throw error;
    return SIGNED_OUT;
  }
  return OPEN;
}

/** @param {Access['state']} state @param {string} user @returns {Promise<Access>} */
async function userAccess(state, user) {
  // Without a leader each call takes a second, so known permissions are not refreshed then.
  const options = { needsLeader: access.user === user };
  const { roles = [] } = await call('auth/user/get', { name: user }, options).catch(error => {
    // A certificate may name a user that does not exist.
    if (hasReason(error, /user name not found|permission denied/)) return { roles: [] };
    throw error;
  });
  if (roles.includes('root')) return { state, user, isRoot: true, ...EVERYTHING };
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
  return { state, user, isRoot: false, read, write };
}
