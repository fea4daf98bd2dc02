// The page header: navigation, cluster health, the theme, the user and the cluster's ID.

import { access, session } from '../api/access.js';
import { badge, button, h, notice } from '../lib/dom.js';
import { capitalize } from '../lib/format.js';
import { patch } from '../lib/patch.js';
import { VIEWS, currentRoute } from '../lib/route.js';
import { otherConsoles, verdict } from './findings.js';

/** @import { Monitor } from '../api/cluster.js' */

const THEME_KEY = 'quorate-theme';

/** @param {Monitor} monitor @param {() => void} signIn */
export function pageHeader(monitor, signIn) {
  const links = VIEWS.map(name => h('a', { href: `#${name}` }, capitalize(name)));
  const [state, banner] = [h('div', 'actions'), h('div', 'banner')];
  const account = h('section', { className: 'actions account', ariaLabel: 'Session' });
  const bar = h('header', 'top',
    h('h1', {}, h('img', { src: 'icon.svg', alt: '', width: 24, height: 24 }), 'quorate'),
    h('nav', {}, ...links), state, themeButton(), account);

  function render() {
    for (const link of links) {
      link.ariaCurrent = link.hash === `#${currentRoute().view}` ? 'page' : null;
      if (link.ariaCurrent) document.title = `${link.text} · quorate`;
    }
    const { text, tone, cause, isOutage } = verdict(monitor);
    patch(state, h('a', { href: '#cluster' }, badge(text, tone)));
    // The Cluster view says this itself, once it has something to show.
    const isShown = isOutage && !(currentRoute().view === 'cluster' && monitor.snapshot);
    patch(banner, isShown
      && notice('bad', h('strong', {}, `${text}. `), cause, otherConsoles(monitor)));
    if (access.state === 'signed-in') {
      // Reloading discards the credentials and everything that they loaded.
      patch(account, identity(), button('Sign out', () => location.reload()));
    } else {
      patch(account, identity(), access.state !== 'open' && button('Sign in', signIn));
    }
  }
  monitor.addEventListener('change', render);
  return { elements: [bar, banner], render };
}

function identity() {
  if (!session) return undefined;
  const user = access.user ?? session.user;
  let note = '';
  if (!session.authEnabled) note = 'Authentication off';
  else if (!user) note = 'Not signed in';
  else if (access.state !== 'signed-in') note = 'by certificate';
  return h('div', 'identity',
    h('div', {}, user && h('strong', { title: user }, user), ' ', note),
    h('div', {}, `Cluster ${session.clusterId}`));
}

function themeButton() {
  const { style } = document.documentElement;
  /** @type {Storage | undefined} */
  let storage;
  try {
    storage = localStorage;
  } catch {
    // With site data blocked, the choice lasts until the page is reloaded.
  }
  style.colorScheme = storage?.getItem(THEME_KEY) ?? '';
  const toggle = button('', () => {
    const opposite = matchMedia('(prefers-color-scheme: dark)').matches ? 'light' : 'dark';
    style.colorScheme = style.colorScheme === opposite ? '' : opposite;
    storage?.setItem(THEME_KEY, style.colorScheme);
  }, 'quiet theme');
  toggle.title = toggle.ariaLabel = 'Switch between light and dark';
  return toggle;
}
