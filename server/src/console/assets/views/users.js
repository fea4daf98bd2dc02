// The Users and Roles views.

import { access } from '../api/access.js';
import { Accounts } from '../api/users.js';
import { fromText, keyLabel, toText } from '../lib/bytes.js';
import { badge, button, emptyState, h } from '../lib/dom.js';
import { number } from '../lib/format.js';
import { patch, retained } from '../lib/patch.js';
import { UNBOUNDED, keyRange, prefixRange } from '../lib/ranges.js';
import { link } from '../lib/route.js';
import { listView } from './list.js';
import { pager } from './pager.js';
import { nameLink, panel, row, table } from './panel.js';

/** @import { Permission } from '../api/users.js' */
/** @import { Bytes } from '../lib/bytes.js' */

const PAGE_ROLES = 10;
const PAGE_ROWS = 50;
/** Each user costs one request. */
const USERS_PER_CHECK = 200;

/** @param {AbortSignal} signal */
export function usersView(signal) {
  const accounts = new Accounts();
  return listView({
    title: 'Users',
    filter: 'Search users',
    empty: 'Add one with quoratectl user add.',
    hint: 'Select a user to see its roles and permissions.',
    load: filter => listNames(accounts, () => accounts.users(), filter, 'user'),
    details: ({ key }, shown) => userDetails(accounts, key, shown),
  }, signal);
}

/** @param {AbortSignal} signal */
export function rolesView(signal) {
  const accounts = new Accounts();
  return listView({
    title: 'Roles',
    filter: 'Search roles',
    empty: 'A role grants access to keys.',
    hint: 'Select a role to see its permissions and users.',
    load: filter => listNames(accounts, () => accounts.roles(), filter, 'roles'),
    details: ({ key }, shown) => roleDetails(accounts, key, shown),
  }, signal);
}

/**
 * @param {Accounts} accounts @param {() => Promise<string[]>} list @param {Bytes} filter
 * @param {string} own What a restricted user sees.
 */
async function listNames(accounts, list, filter, own) {
  await accounts.refresh();
  const text = toText(filter).toLowerCase();
  const items = (await list()).filter(name => name.toLowerCase().includes(text)).map(fromText)
    .map(name => ({ target: { key: name, isDirectory: false }, name }));
  const note = access.state === 'open'
    ? 'Authentication is off, so every client has full access.'
    : !access.isRoot && `Without the root role, you see only your own ${own}.`;
  return { items, notes: [note] };
}

/** @param {Accounts} accounts @param {Bytes} name @param {AbortSignal} signal */
function userDetails(accounts, name, signal) {
  /** @type {Map<string, ReturnType<typeof permissionList>>} */
  const lists = new Map();
  const pages = pager(PAGE_ROLES, () => details.refresh());
  const details = panel(name, [badge('User')], async body => {
    const roles = await accounts.rolesOf(toText(name));
    if (!roles?.length) {
      return patch(body, roles
        ? emptyState('No roles', 'This user cannot read or write any key.')
        : emptyState('This user does not exist', 'It may have been deleted.'));
    }
    const shown = [];
    for (const role of pages.page(roles)) {
      if (signal.aborted) return;
      const list = lists.get(role)
        ?? permissionList(accounts, role, 'Role ', nameLink('roles', fromText(role)));
      lists.set(role, list);
      await list.load();
      shown.push(list.element);
    }
    patch(body, ...shown, pages.element);
  }, signal);
  return details.children;
}

/** @param {Accounts} accounts @param {Bytes} name @param {AbortSignal} signal */
function roleDetails(accounts, name, signal) {
  const role = toText(name);
  let checked = USERS_PER_CHECK;
  const permissions = permissionList(accounts, role, 'Permissions');
  const [names, progress] = [h('p', 'names', h('span', 'muted', 'Loading…')), h('span', 'muted')];
  const pages = pager(PAGE_ROWS, () => details.refresh());
  const checkMore = button('Check more', () => {
    checked += USERS_PER_CHECK;
    details.refresh();
  }, 'quiet');
  const rest = h('p', { hidden: true }, progress, checkMore);
  const users = retained(h('article', { ariaLabel: 'Users' },
    h('h3', {}, 'Users'), names, pages.element, rest));

  const details = panel(name, [badge('Role')], async body => {
    await permissions.load();
    patch(body, permissions.element, access.isRoot && users);
    if (!access.isRoot) return;
    const all = await accounts.users();
    const candidates = all.slice(0, checked);
    const members = pages.page(await accounts.usersWith(role, candidates, signal),
      { list: names, href: user => link('users', fromText(user)) });
    patch(names, ...members.map(user => nameLink('users', fromText(user))),
      !members.length && h('span', 'muted', 'None'));
    patch(progress, `Checked ${number(candidates.length)} of ${number(all.length)} users.`);
    rest.hidden = candidates.length === all.length;
  }, signal);
  return details.children;
}

/** @param {Accounts} accounts @param {string} role @param {(string | Node)[]} title */
function permissionList(accounts, role, ...title) {
  /** @type {Awaited<ReturnType<Accounts['permissions']>>} */
  let loaded;
  const [rows, note] = [h('tbody'), h('p', 'muted')];
  const list = table(['Keys', 'Access', 'Granted as'], rows);
  list.classList.add('permissions');
  const pages = pager(PAGE_ROWS, render);

  function render() {
    const { permissions = [], knowsPatterns = true } = loaded ?? {};
    patch(rows, ...pages.page(permissions).map(it => permissionRow(it, knowsPatterns)));
    list.hidden = !permissions.length;
    let text = knowsPatterns ? '' : 'Any v2 patterns are shown as their v3 ranges.';
    if (role === 'root') text = 'Has access to all keys and all administration.';
    else if (!loaded) text = 'This role does not exist.';
    else if (!permissions.length) text = 'No permissions.';
    patch(note, text);
    note.hidden = !text;
  }

  return {
    element: retained(h('article', { ariaLabel: `Role ${keyLabel(fromText(role))}` },
      h('h3', {}, ...title), list, pages.element, note)),
    async load() {
      if (role !== 'root') loaded = await accounts.permissions(role);
      render();
    },
  };
}

/** @param {Permission} permission @param {boolean} knowsPatterns */
function permissionRow({ read, write, range, pattern }, knowsPatterns) {
  const [kind, ...keys] = pattern === undefined && range
    ? describeRange(range) : ['pattern', code(fromText(pattern ?? ''))];
  const api = pattern === undefined ? 'v3' : 'v2';
  return row(h('span', {}, ...keys),
    h('span', 'names', read && badge('Read', 'info'), write && badge('Write', 'warn')),
    knowsPatterns ? `${api} ${kind}` : kind);
}

/** @param {Bytes} key */
const code = key => h('code', {}, keyLabel(key));

/** @param {import('../lib/ranges.js').KeyRange} range @returns {[string, ...(string | Node)[]]} */
function describeRange({ start, end }) {
  if (end === keyRange(start).end) return ['key', code(start)];
  if (end === UNBOUNDED && start <= '\0') return ['range', 'All keys'];
  if (end === UNBOUNDED) return ['range', code(start), ' ≤ key'];
  if (end === prefixRange(start).end) return ['prefix', code(start)];
  return ['range', code(start), ' ≤ key < ', code(end)];
}
