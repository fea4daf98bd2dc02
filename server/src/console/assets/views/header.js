// The page header: navigation, cluster health, the theme and the signed-in user.

import { access } from '../api/access.js';
import { badge, button, h, notice, patch } from '../lib/dom.js';
import { capitalize, plural } from '../lib/format.js';
import { VIEWS, currentRoute } from '../lib/route.js';
import { problems } from './findings.js';

/** @import { Monitor } from '../api/cluster.js' */

const THEME_KEY = 'quorate-theme';

/** @param {Monitor} monitor @param {() => void} signIn */
export function pageHeader(monitor, signIn) {
  const links = VIEWS.map(name => h('a', { href: `#${name}` }, capitalize(name)));
  const [state, account, banner] = [h('div', 'actions'), h('div', 'actions'), h('div', 'banner')];
  const bar = h('header', 'top',
    h('h1', {}, h('img', { src: 'icon.svg', alt: '', width: 24, height: 24 }), 'quorate'),
    h('nav', {}, ...links), state, themeButton(), account);

  function render() {
    for (const link of links) {
      link.ariaCurrent = link.hash === `#${currentRoute().view}` ? 'page' : null;
      if (link.ariaCurrent) document.title = `${link.text} · quorate`;
    }
    const { snapshot } = monitor;
    const name = snapshot?.members.find(member => member.id === snapshot.id)?.name ?? snapshot?.id;
    const { text, tone, advice } = health(monitor);
    const member = snapshot && h('span', 'muted', `${name} · v${snapshot.version}`);
    patch(state, member, badge(text, tone));
    patch(banner, advice ? notice('bad', h('strong', {}, `${text}. `), advice) : null);
    if (access.user) {
      // Reloading discards the credentials and everything that they loaded.
      patch(account, h('strong', {}, access.user), button('Sign out', () => location.reload()));
    } else {
      patch(account, access.state !== 'open' && button('Sign in', signIn));
    }
  }
  monitor.addEventListener('change', render);
  return { elements: [bar, banner], render };
}

/** @param {Monitor} monitor */
function health({ snapshot, isReachable }) {
  if (!isReachable) {
    const advice = 'This member is not responding, so the page shows its last known state. '
      + 'Reconnecting…';
    return { text: 'Disconnected', tone: 'bad', advice };
  }
  if (!snapshot) return { text: 'Connecting' };
  if (!snapshot.leader && !snapshot.namesLeader) {
    const advice = 'This member has no leader. Writes fail and keys may be out of date until a '
      + 'majority of the members is connected.';
    return { text: 'No quorum', tone: 'bad', advice };
  }
  const found = problems(snapshot);
  const outage = found.find(it => it.unhealthy && it.severity === 'failure');
  if (outage) return { text: 'Unhealthy', tone: 'bad', advice: `${outage.message}.` };
  for (const [severity, tone] of [['failure', 'bad'], ['warning', 'warn']]) {
    const count = found.filter(it => it.severity === severity).length;
    if (count) return { text: plural(count, severity), tone };
  }
  if (!snapshot.hasMetrics) return { text: 'Through a proxy' };
  if (found.length || !snapshot.health) return { text: 'Health unknown' };
  return { text: 'Healthy', tone: 'good' };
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
