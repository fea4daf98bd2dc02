// The Space view: a treemap of the prefixes, the largest keys, and what fills the history.

import { readLoad, readSpace } from '../api/usage.js';
import { keyLabel, unescapeBytes } from '../lib/bytes.js';
import { button, emptyState, h, notice } from '../lib/dom.js';
import { message, number, plural, size } from '../lib/format.js';
import { patch, retained } from '../lib/patch.js';
import { link } from '../lib/route.js';
import { latestOnly, repeat } from '../lib/tasks.js';
import { treemap } from '../lib/treemap.js';
import { limitTable } from './limits.js';
import { row, table } from './panel.js';

/** @import { Breakdown, SpaceEntry } from '../api/types.js' */
/** @typedef {{prefix: string, count: number, bytes: number, children: Directory[]}} Directory */

const PREFIXES_MAX = 200;
const TABLE_ROWS_MAX = 10;
const LIMITS_POLL_MS = 5000;

/**
 * Each load walks all keys, so this view polls only the limits.
 * @param {AbortSignal} signal @returns {import('../lib/route.js').View}
 */
export function spaceView(signal) {
  const element = h('div', 'stack');
  const loadSignal = latestOnly(signal);
  const [limits, errors] = [retained(h('div')), retained(h('div'))];
  let shown = '';
  const refreshLimits = repeat(async () => {
    try {
      patch(limits, limitTable((await readLoad(1)).members, refreshLimits, () => shown));
      patch(errors);
    } catch (error) {
      patch(errors, notice('warn', `The limits cannot be read. ${message(error)}`));
    }
  }, LIMITS_POLL_MS, signal);

  /** @param {string} prefix */
  async function load(prefix) {
    const wanted = loadSignal();
    shown = prefix;
    const parts = await readSpace(prefix, 2, PREFIXES_MAX, true).then(space => {
      const { keys, history, quotaBytes } = space;
      const quota = quotaBytes ? `; the quota is ${size(quotaBytes)}` : '';
      const about = history?.isEstimate ? 'about ' : '';
      return [
        h('section', { className: 'card', ariaLabel: 'Treemap' },
          h('header', {}, breadcrumbs(prefix),
            h('span', 'muted', `${size(keys.bytes)} in ${plural(keys.count, 'key')}${quota}`),
            button('Refresh', () => load(prefix))),
          keys.count ? drawTree(prefix, keys) : emptyState('No keys', 'None that you can read.')),
        errors, limits,
        h('div', 'charts',
          entryTable('Prefixes', 'Keys', keys.prefixes, 'space'),
          entryTable('Largest keys', 'Keys', keys.largest, 'keys'),
          ...(history ? [
            entryTable(`History: ${about}${size(history.bytes)}`, 'Changes', history.prefixes,
              'space'),
            entryTable('Busiest keys', 'Changes', history.largest, 'history'),
          ] : [notice('warn', space.historyError)])),
      ];
    }, error => [notice('warn', message(error), ' ', button('Try again', () => load(prefix)))]);
    if (!wanted.aborted) patch(element, ...parts);
  }
  patch(element, h('p', 'empty', 'Loading…'));
  return { element, select: ({ key }) => load(key) };
}

/** @param {string} prefix */
function breadcrumbs(prefix) {
  const parts = [...prefix.matchAll(/^\/?[^/]*\/?|[^/]*\/|[^/]+$/g)].filter(([text]) => text);
  return h('h2', {}, h('a', { href: '#space' }, 'All keys'), ' ', ...parts.map(part => h('a', {
    className: 'mono', href: link('space', prefix.slice(0, part.index + part[0].length), true),
  }, keyLabel(part[0]))));
}

/** @param {string} prefix @param {Breakdown} keys */
function drawTree(prefix, { count, bytes, prefixes }) {
  /** @type {Directory[]} */
  const all = [{ prefix, count, bytes, children: [] }];
  // A parent is listed before its children.
  for (const entry of prefixes) {
    const directory = { ...entry, prefix: unescapeBytes(entry.name), children: [] };
    all.findLast(it => directory.prefix.startsWith(it.prefix))?.children.push(directory);
    all.push(directory);
  }
  return h('div', 'treemap', ...drawChildren(all[0], 1400, 420));
}

/**
 * The size is only for the proportions.
 * @param {Directory} parent @param {number} width @param {number} height
 * @returns {HTMLElement[]}
 */
function drawChildren({ prefix, count, bytes, children }, width, height) {
  const rest = children.reduce(
    (sum, it) => ({ ...sum, count: sum.count - it.count, bytes: sum.bytes - it.bytes }),
    { prefix, count, bytes, children: [] });
  const parts = [...children, rest].filter(it => it.bytes > 0).sort((a, b) => b.bytes - a.bytes);
  return treemap(parts.map(it => it.bytes), width, height).map((box, at) => {
    const part = parts[at];
    const name = part === rest ? 'Other keys' : keyLabel(part.prefix.slice(prefix.length));
    const title = `${keyLabel(part.prefix)}: ${size(part.bytes)} in ${plural(part.count, 'key')}`;
    const href = link(part === rest ? 'keys' : 'space', part.prefix, true);
    const inner = part.children.length ? drawChildren(part, box.width, box.height) : [];
    // One color would say nothing about a prefix that holds most of the data, such as `/registry/`.
    const kind = inner.length > 1 && part.bytes > bytes / 2 ? 'box frame' : 'box';
    const element = h('div', part === rest ? 'box rest' : kind,
      h('a', { href, title }, h('span', 'name', name), ' ', size(part.bytes)),
      inner.length > 0 && h('div', {}, ...inner));
    const percent = (/** @type {number} */ share) => `${100 * share}%`;
    Object.assign(element.style, {
      left: percent(box.x / width), width: percent(box.width / width),
      top: percent(box.y / height), height: percent(box.height / height),
    });
    element.style.setProperty('--hue', `${230 + 67 * at}`);
    return element;
  });
}

/** @param {string} title @param {string} unit @param {SpaceEntry[]} entries @param {string} view */
function entryTable(title, unit, entries, view) {
  const rows = entries.slice(0, TABLE_ROWS_MAX).map(({ name, count, bytes }) => {
    const key = unescapeBytes(name);
    const href = link(view, key, view === 'space');
    return row(h('a', { className: 'mono', href }, keyLabel(key)), size(bytes), number(count));
  });
  return h('section', { className: 'card usage', ariaLabel: title },
    h('header', {}, h('h2', {}, title)),
    h('div', 'scroll', table(['Name', 'Size', unit], h('tbody', {}, ...rows))));
}
