// The Load view: this member's requests by client, prefix, method and key.

import { readLoad } from '../api/usage.js';
import { h, notice, patch } from '../lib/dom.js';
import { duration, message, number, size } from '../lib/format.js';
import { repeat } from '../lib/tasks.js';
import { limitTable } from './limits.js';
import { row, table } from './panel.js';

/** @import { LoadColumn, LoadRow } from '../api/types.js' */

const ROWS_MAX = 10;

/** @param {number} value */
const millis = value => `${number(value)} ms`;

/** @type {[string, LoadColumn, (value: number) => string][]} */
const COLUMNS = [
  ['Calls/s', 'calls', number], ['In/s', 'receivedBytes', size], ['Out/s', 'sentBytes', size],
  ['Mean', 'meanMs', millis], ['Max', 'maxMs', millis], ['Watches', 'watches', number],
  ['Events/s', 'events', number], ['Lag', 'lagRevisions', number],
  ['Stalled', 'stalledSeconds', duration], ['Leases/s', 'leases', number],
  ['Memory', 'memoryBytes', size], ['Refused/s', 'refused', number],
];

/** @param {AbortSignal} signal @returns {import('../lib/route.js').View} */
export function loadView(signal) {
  const period = h('select', { ariaLabel: 'Period' },
    h('option', { value: '10' }, 'Last 10 seconds'), h('option', { value: '60' }, 'Last minute'),
    h('option', { value: '600' }, 'Last 10 minutes'));
  const [errors, tables] = [h('div'), h('div', 'stack')];
  const limits = h('div');
  const refresh = repeat(() => readLoad(Number(period.value)).then(load => {
    const refusals = Object.entries(load.refusals).map(([limit, count]) => `${count} by ${limit}`);
    patch(errors, refusals.length > 0 && notice('warn', `Refused: ${refusals.join(', ')}.`));
    patch(limits, limitTable(load.limits, refresh));
    patch(tables,
      rowTable('Clients', load.clients), rowTable('Prefixes', load.prefixes),
      rowTable('Requests', load.requests), rowTable('Methods', load.methods));
  }, error => patch(errors, notice('warn', message(error)))), 2000, signal);
  period.onchange = refresh;
  const scope = h('p', 'muted', 'The clients of this member. For those of all members, run ',
    h('code', {}, 'quoratectl top'), '.');
  return { element: h('div', 'stack', h('header', {}, scope, period), errors, limits, tables) };
}

/** Leaves out the columns that are empty. @param {string} title @param {LoadRow[]} all */
function rowTable(title, all) {
  const rows = all.slice(0, ROWS_MAX);
  const columns = COLUMNS.filter(([, field]) => rows.some(it => it[field]));
  const body = rows.map(it => row(h('span', 'mono', rowName(it)),
    ...columns.map(([, field, format]) => (it[field] ? format(it[field]) : '–'))));
  return h('section', { className: 'card usage', ariaLabel: title },
    h('header', {}, h('h2', {}, title)),
    h('div', 'scroll', table(['Name', ...columns.map(([name]) => name)], h('tbody', {}, ...body))));
}

/** @param {LoadRow} row */
function rowName({ user, address, library, method, key }) {
  const client = address && `${user ? `${user}@` : ''}${address}${library ? ` (${library})` : ''}`;
  return [method, key === '' ? '(none)' : key, client].filter(Boolean).join('  ');
}
