// The layout of Leases, Locks, Users and Roles: a filtered, paged list beside the selected item.

import { keyLabel, unescapeBytes } from '../lib/bytes.js';
import { badge, button, emptyState, fill, h, notice } from '../lib/dom.js';
import { message, number } from '../lib/format.js';
import { arrowNavigation } from '../lib/keyboard.js';
import { keyed, patch } from '../lib/patch.js';
import { link } from '../lib/route.js';
import { latestOnly, repeat } from '../lib/tasks.js';
import { pager } from './pager.js';

/** @import { Bytes } from '../lib/bytes.js' */
/** @import { Target, View } from '../lib/route.js' */
/**
 * @typedef {object} Item
 * @property {Target} target
 * @property {Bytes} name
 * @property {string} [detail] A second line.
 * @property {() => Node} [status]
 */
/**
 * @typedef {object} Listing
 * @property {Item[]} items
 * @property {(string | false | undefined)[]} notes
 * @property {import('../api/leases.js').Scan} [scan]
 */
/**
 * @typedef {object} ListOptions
 * @property {string} title In lower case, it is also the view's name.
 * @property {string} filter The label of the search field.
 * @property {string} empty What to say if there are no items.
 * @property {string} hint What to say if nothing is selected.
 * @property {(filter: Bytes, signal: AbortSignal) => Promise<Listing>} load
 * @property {(target: Target, signal: AbortSignal) => Node[]} details
 */

const PAGE_ITEMS = 100;
const REFRESH_MS = 2000;
/** Limits an open list to reading about 1,000 keys or items per second. */
const REFRESH_MS_PER_ITEM = 1;

/** @param {ListOptions} options @param {AbortSignal} signal @returns {View} */
export function listView({ title, filter, empty, hint, load, details }, signal) {
  const view = title.toLowerCase();
  /** @type {Item[] | undefined} */
  let items;
  let [selected, dueAt] = ['', 0];
  const [list, errors, notes, placeholder] = [h('ol', 'items'), h('div'), h('div'), h('div')];
  const scroller = h('div', 'scroll', errors, notes, placeholder, list);
  const input = h('input', {
    type: 'search', placeholder: filter, ariaLabel: filter, spellcheck: false,
  });
  const count = badge('');
  const panel = h('section', { className: 'card', ariaLabel: 'Details' });
  const [loadSignal, panelSignal] = [latestOnly(signal), latestOnly(signal)];
  const updateTabStop = arrowNavigation(list);
  const pages = pager(PAGE_ITEMS, () => {
    render();
    scroller.scrollTop = 0;
  });

  /** @param {Item} item */
  const hrefOf = ({ target }) => link(view, target.key, target.isDirectory);

  function render() {
    patch(list, ...pages.page(items ?? [], { list, href: hrefOf }).map(item => {
      const { name, detail, status } = item;
      const href = hrefOf(item);
      const anchor = h('a', { href },
        h('span', 'name', keyLabel(name)), status?.(), detail && h('span', 'name muted', detail));
      return keyed(href, h('li', { ariaCurrent: href === selected ? 'true' : null }, anchor));
    }));
    updateTabStop();
    patch(count, items && number(items.length));
    const state = input.value
      ? emptyState('No matches', 'Change or clear the search.') : emptyState(`No ${view}`, empty);
    patch(placeholder, items ? !items.length && state : h('p', 'padded muted', 'Loading…'));
  }

  const wake = repeat(async () => {
    if (performance.now() < dueAt) return;
    const loading = loadSignal();
    try {
      const { scan, ...listing } = await load(unescapeBytes(input.value), loading);
      loading.throwIfAborted();
      items = listing.items;
      const work = Math.max(scan?.scanned ?? 0, items.length);
      dueAt = performance.now() + work * REFRESH_MS_PER_ITEM;
      const limit = scan?.rest && `The scan stopped after ${number(scan.scanned)} keys, at `
        + `${keyLabel(scan.rest)}. Search for a prefix to see later keys.`;
      patch(notes, ...[...listing.notes, limit].map(text => (text ? notice('info', text) : null)));
      patch(errors);
      render();
    } catch (error) {
      if (loading.aborted) return;
      patch(errors, notice('warn', message(error)));
      if (!items) patch(placeholder);
    }
  }, REFRESH_MS, signal);

  function reload() {
    dueAt = 0;
    loadSignal();
    wake();
  }
  input.oninput = () => {
    pages.reset();
    reload();
  };
  render();
  return {
    element: h('div', 'split',
      h('section', { className: 'card', ariaLabel: title },
        h('header', {}, h('h2', {}, `${title} `, count), button('Refresh', reload)),
        h('div', 'toolbar', input), scroller, pages.element),
      panel),
    select(target) {
      selected = link(view, target.key, target.isDirectory);
      const shown = panelSignal();
      if (target.key) fill(panel, ...details(target, shown));
      else fill(panel, emptyState('Nothing selected', hint));
      if (items) render();
    },
  };
}
