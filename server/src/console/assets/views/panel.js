// The panel that describes the selected item, and the links and tables in it.

import { hasReason } from '../api/gateway.js';
import { keyLabel } from '../lib/bytes.js';
import { h, notice } from '../lib/dom.js';
import { message } from '../lib/format.js';
import { patch } from '../lib/patch.js';
import { link } from '../lib/route.js';
import { repeat } from '../lib/tasks.js';

/** @import { Child } from '../lib/dom.js' */

/**
 * Loads the body now and periodically. After an error, it keeps the last content.
 * @param {string} key @param {Child[]} actions
 * @param {(body: HTMLElement) => Promise<void>} load @param {AbortSignal} signal
 */
export function panel(key, actions, load, signal) {
  const [errors, body] = [h('div'), h('div', 'stack')];
  /** @param {unknown} error */
  const report = error => patch(errors, notice('warn', message(error)));
  let isDenied = false;
  const refresh = repeat(() => isDenied || load(body).then(() => patch(errors), error => {
    // The member logs each denied request. New permissions rebuild the view.
    isDenied = hasReason(error, /permission denied/);
    report(error);
  }), 5000, signal);
  const header = h('header', {}, h('h2', 'mono', keyLabel(key)), ...actions);
  return { children: [header, h('div', 'scroll padded stack', errors, body)], refresh, report };
}

/** @param {string} view @param {import('../lib/bytes.js').Bytes} name */
export const nameLink = (view, name) =>
  h('a', { className: 'mono', href: link(view, name) }, keyLabel(name));

/** @param {bigint} id */
export const leaseLink = id => nameLink('leases', id.toString(16));

/** @param {Child[]} cells */
export const row = (...cells) => h('tr', {}, ...cells.map(cell => h('td', {}, cell)));

/** @param {Child[]} columns @param {HTMLElement} body */
export const table = (columns, body) => h('table', 'boxed',
  h('thead', {}, h('tr', {}, ...columns.map(name => h('th', { scope: 'col' }, name)))), body);
