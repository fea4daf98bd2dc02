// The Keys view: search, the tree and the details panel, kept current by one watch.

import { access } from '../api/access.js';
import { follow } from '../api/watch.js';
import { keyLabel, unescapeBytes } from '../lib/bytes.js';
import { badge, button, emptyState, fill, h } from '../lib/dom.js';
import { patch } from '../lib/patch.js';
import { link } from '../lib/route.js';
import { latestOnly } from '../lib/tasks.js';
import { Countdowns } from './countdown.js';
import { directoryDetails, keyDetails } from './details.js';
import { openEditor } from './editor.js';
import { Tree } from './tree.js';

/** @param {AbortSignal} signal @returns {import('../lib/route.js').View} */
export function keysView(signal) {
  const countdowns = new Countdowns(signal);
  const tree = new Tree(countdowns, signal);
  const panel = h('section', { className: 'card', ariaLabel: 'Details' });
  const panelSignal = latestOnly(signal);
  const state = h('span', { role: 'status' });
  let selected = '';
  /** The directory that was deleted, until something else is selected. */
  let deleted = '';
  let refreshPanel = () => {};

  follow('', {
    onChanges(changes) {
      tree.apply(changes);
      if (changes.some(change => change.key.startsWith(selected))) refreshPanel();
    },
    onState(error) {
      patch(state, error ? badge('Not live', 'warn') : badge('Live', 'good'));
      if (error) return;
      tree.reload();
      refreshPanel();
    },
  }, signal);

  const create = () => openEditor(selected.slice(0, selected.lastIndexOf('/') + 1));
  // The button that had the focus disappears with its key or directory.
  const onKeyDeleted = () => tree.focus();
  /** @param {string} prefix */
  const onDirectoryDeleted = prefix => {
    deleted = prefix;
    location.hash = '#keys';
    tree.focus();
    tree.reload();
  };
  return {
    element: h('div', 'split',
      h('section', 'card',
        h('header', {}, h('h2', {}, 'Keys'), state,
          access.write.length > 0 && button('New key', create, 'primary')),
        searchBar(tree), tree.element),
      panel),
    select(target) {
      selected = target.key;
      tree.select(target);
      const shown = panelSignal();
      if (!selected) return fill(panel, placeholder(deleted));
      deleted = '';
      const details = target.isDirectory
        ? directoryDetails(selected, () => onDirectoryDeleted(target.key), shown)
        : keyDetails(selected, countdowns, onKeyDeleted, shown);
      refreshPanel = details.refresh;
      fill(panel, ...details.children);
    },
  };
}

/** @param {string} deleted The directory that has just been deleted, if any. */
function placeholder(deleted) {
  const hint = 'Select a key to see its value. Press / to search.';
  if (!deleted) return emptyState('No key selected', hint);
  return emptyState(`Deleted ${keyLabel(deleted)}`, 'Its history can bring the keys back.',
    h('a', { href: link('history', deleted, true) }, 'Undo the deletion'));
}

/** @param {Tree} tree */
function searchBar(tree) {
  const input = h('input', {
    type: 'search', placeholder: 'Search keys', ariaLabel: 'Search keys', spellcheck: false,
  });
  const mode = h('select', { ariaLabel: 'Search mode' },
    h('option', {}, 'Contains'), h('option', { value: 'prefix' }, 'Starts with'));
  let timer = 0;
  input.oninput = mode.onchange = () => {
    clearTimeout(timer);
    const query = { text: unescapeBytes(input.value), isPrefix: mode.value === 'prefix' };
    timer = setTimeout(() => tree.search(query), 200);
  };
  input.onkeydown = event => {
    if (event.key !== 'ArrowDown' && event.key !== 'Enter') return;
    event.preventDefault();
    tree.focus(0);
  };
  return h('div', 'toolbar', input, mode);
}
