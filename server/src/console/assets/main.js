// Entry point: signs the user in and shows the view that the URL names.
// Imports point one way: views/, then api/, then lib/.

import { access, refreshAccess } from './api/access.js';
import { Monitor } from './api/cluster.js';
import { authenticate, hasReason } from './api/gateway.js';
import { button, emptyState, field, fill, h } from './lib/dom.js';
import { message } from './lib/format.js';
import { currentRoute } from './lib/route.js';
import { latestOnly, repeat } from './lib/tasks.js';
import { clusterView } from './views/cluster.js';
import { openDialog } from './views/dialog.js';
import { pageHeader } from './views/header.js';
import { historyView } from './views/history.js';
import { keysView } from './views/keys.js';
import { leasesView } from './views/leases.js';
import { loadView } from './views/load.js';
import { locksView } from './views/locks.js';
import { manualView } from './views/manual.js';
import { spaceView } from './views/space.js';
import { rolesView, usersView } from './views/users.js';

/** @import { View } from './lib/route.js' */

/** The views that need the v3 API. @type {Record<string, (signal: AbortSignal) => View>} */
const DATA_VIEWS = {
  keys: keysView, history: historyView, leases: leasesView, locks: locksView,
  users: usersView, roles: rolesView, load: loadView, space: spaceView,
};

const monitor = new Monitor();
const header = pageHeader(monitor, signIn);
const main = h('main');
const viewSignal = latestOnly();
/** @type {{view: View, inputs: string} | undefined} */
let mounted;
/** Why only Cluster can be shown. @type {[title: string, text: string] | undefined} */
let unavailable = ['Connecting…', 'Waiting for the member.'];

/** @param {string} name @param {AbortSignal} signal @returns {View} */
function createView(name, signal) {
  if (name === 'cluster') return clusterView(monitor, signal);
  if (name === 'manual') return manualView(signal);
  if (unavailable) return { element: h('div', 'card', emptyState(...unavailable)) };
  if (access.state === 'signed-out') {
    const prompt = emptyState('Authentication is on', `Sign in to see ${name}.`,
      button('Sign in', signIn, 'primary'));
    return { element: h('div', 'card', prompt) };
  }
  return DATA_VIEWS[name](signal);
}

/** Rebuilds the view if its name or the user's permissions changed. */
function render(hasNavigated = false) {
  const { view: name, target } = currentRoute();
  const inputs = JSON.stringify([name, access, unavailable]);
  header.render();
  if (mounted?.inputs !== inputs) {
    mounted = { view: createView(name, viewSignal()), inputs };
    fill(main, mounted.view.element);
  } else if (!hasNavigated) {
    return;
  }
  mounted.view.select?.(target);
}

function signIn() {
  const name = h('input', { autocomplete: 'username', autocapitalize: 'none', required: true });
  const password = h('input', { type: 'password', autocomplete: 'current-password' });
  openDialog({
    title: 'Sign in to quorate',
    body: [
      field('User name', name), field('Password', password),
      !isSecureContext && h('p', 'muted', 'This connection does not encrypt your password.'),
    ],
    action: 'Sign in', success: 'You are signed in.', mayStack: true,
    async onSubmit() {
      await authenticate(name.value, password.value);
      await checkAccess();
    },
  });
}

async function checkAccess() {
  const before = access.state;
  try {
    await refreshAccess();
    unavailable = undefined;
  } catch (error) {
    // During an outage, an open view keeps its content and the last known permissions.
    if (unavailable) unavailable = ['Data is not available', message(error)];
    if (hasReason(error, /user name is empty/)) checkAccessSoon();
  }
  render();
  if (access.state === 'signed-out' && before !== 'signed-out') signIn();
}

addEventListener('hashchange', () => render(true));
addEventListener('keydown', event => {
  if (event.key !== '/' || document.activeElement?.closest('input, dialog')) return;
  event.preventDefault();
  main.querySelector('input')?.focus();
});
fill(document.body, ...header.elements, main);
render();
const forever = new AbortController().signal;
/** @type {unknown} */
let monitoring;
const checkAccessSoon = repeat(async () => {
  await checkAccess();
  // The monitor asks for details only if the user may see them, so it waits for the first check.
  monitoring ??= repeat(() => monitor.poll(), 2000, forever);
}, 5000, forever);
