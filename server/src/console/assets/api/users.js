// Users, roles and their permissions. Without the root role, a user can read only its own.

import { fromText } from '../lib/bytes.js';
import { decodeRange, keyRange, prefixRange } from '../lib/ranges.js';
import { inParallel } from '../lib/tasks.js';
import { access } from './access.js';
import { call, hasReason } from './gateway.js';
import { rolePatterns } from './v2.js';

/** @import { KeyRange } from '../lib/ranges.js' */
/**
 * @typedef {object} Permission
 * @property {boolean} read
 * @property {boolean} write
 * @property {KeyRange} [range] Absent for a pattern that matches no v3 key.
 * @property {string} [pattern] Present if it was granted through v2.
 */

/** Caches what it reads until a user or a role changes. */
export class Accounts {
  #revision = '';
  /** @type {Map<string, Promise<unknown>>} */
  #cache = new Map();

  /** Empties the cache if anything may have changed. */
  async refresh() {
    const revision = access.isRoot ? (await call('auth/status', {})).authRevision : '';
    if (revision && revision === this.#revision) return;
    this.#revision = revision;
    this.#cache.clear();
  }

  /** @template T @param {string} id @param {() => Promise<T>} load @returns {Promise<T>} */
  #cached(id, load) {
    const promise = this.#cache.get(id) ?? load();
    this.#cache.set(id, promise);
    promise.catch(() => this.#cache.delete(id));
    return /** @type {Promise<T>} */ (promise);
  }

  async users() {
    if (!access.isRoot) return access.user ? [access.user] : [];
    return (await this.#cached('users', () => call('auth/user/list', {}))).users ?? [];
  }

  async roles() {
    if (!access.isRoot) return (access.user && await this.rolesOf(access.user)) || [];
    const { roles = [] } = await this.#cached('roles', () => call('auth/role/list', {}));
    // The root role exists without being created.
    return [...new Set([...roles, 'root'])].sort();
  }

  /** Returns nothing if the user does not exist. @param {string} name */
  rolesOf(name) {
    return this.#cached(`user ${name}`, () =>
      call('auth/user/get', { name }).then(({ roles = [] }) => roles, ignoreNotFound));
  }

  /**
   * No API lists the users of a role, so this reads each candidate.
   * @param {string} role @param {string[]} candidates @param {AbortSignal} signal
   */
  async usersWith(role, candidates, signal) {
    const users = new Set();
    await inParallel(candidates, async name => {
      if ((await this.rolesOf(name))?.includes(role)) users.add(name);
    }, signal);
    return candidates.filter(name => users.has(name));
  }

  /** Returns nothing if the role does not exist. @param {string} role */
  permissions(role) {
    return this.#cached(`role ${role}`, () => readPermissions(role).catch(ignoreNotFound));
  }
}

/** @param {unknown} error */
function ignoreNotFound(error) {
  if (!hasReason(error, /name not found/)) throw error;
  return undefined;
}

/**
 * v3 lists patterns as ranges too. Only v2 tells them apart, and only for root.
 * @param {string} role
 */
async function readPermissions(role) {
  const [{ perm = [] }, v2] = await Promise.all([
    call('auth/role/get', { role }), access.isRoot ? rolePatterns(role) : undefined,
  ]);
  const [reads, writes] = [new Set(v2?.read), new Set(v2?.write)];
  /** @type {Permission[]} */
  const patterns = [...new Set([...reads, ...writes])].map(pattern => ({
    read: reads.has(pattern), write: writes.has(pattern), range: patternRange(pattern), pattern,
  }));
  /** @param {Permission} permission */
  const identity = ({ read, write, range }) => JSON.stringify([read, write, range]);
  /** @type {Map<string, number>} */
  const duplicates = new Map();
  for (const id of patterns.map(identity)) duplicates.set(id, (duplicates.get(id) ?? 0) + 1);
  /** @type {Permission[]} */
  const ranges = perm
    .map(it => ({ read: it.permType !== 'WRITE', write: !!it.permType, range: decodeRange(it) }))
    .filter(permission => {
      const count = duplicates.get(identity(permission)) ?? 0;
      duplicates.set(identity(permission), count - 1);
      return count <= 0;
    });
  return { permissions: [...ranges, ...patterns], knowsPatterns: v2 !== undefined };
}

/** @param {string} pattern */
function patternRange(pattern) {
  const bytes = fromText(pattern === '*' ? '/*' : pattern);
  if (!bytes.startsWith('/')) return undefined;
  return bytes.endsWith('*') ? prefixRange(bytes.slice(0, -1)) : keyRange(bytes);
}
