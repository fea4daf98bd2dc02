// The Load view: all members' requests by client, prefix, method and key.

import { readLoad } from '../api/usage.js';
import { h, notice } from '../lib/dom.js';
import { duration, message, number, size } from '../lib/format.js';
import { keyed, patch } from '../lib/patch.js';
import { repeat } from '../lib/tasks.js';
import { limitTable } from './limits.js';
import { row, table } from './panel.js';

/** @import { LoadColumn, LoadRow, MemberLoad } from '../api/types.js' */
/** @typedef {LoadRow & {name: string, member?: string}} NamedRow */

const ROWS_MAX = 10;

/** The columns that show the highest value of any member, not the sum. */
const PEAKS = ['maxMs', 'lagRevisions', 'stalledSeconds'];

/** @param {number} value */
const millis = value => `${number(value)} ms`;

/** @type {[string, LoadColumn, (value: number) => string][]} */
const COLUMNS = [
  ['Calls/s', 'calls', number], ['Denied/s', 'denied', number],
  ['In/s', 'receivedBytes', size], ['Out/s', 'sentBytes', size],
  ['Mean', 'meanMs', millis], ['Max', 'maxMs', millis], ['Watches', 'watches', number],
  ['Events/s', 'events', number], ['Lag', 'lagRevisions', number],
  ['Stalled', 'stalledSeconds', duration], ['Leases/s', 'leases', number],
  ['Leases held', 'leasesHeld', number],
  ['Memory', 'memoryBytes', size], ['Refused/s', 'refused', number],
];

/** @param {AbortSignal} signal @returns {import('../lib/route.js').View} */
export function loadView(signal) {
  const period = h('select', { ariaLabel: 'Period' },
    h('option', { value: '10' }, 'Last 10 seconds'), h('option', { value: '60' }, 'Last minute'),
    h('option', { value: '600' }, 'Last 10 minutes'));
  const [errors, tables] = [h('div', 'stack'), h('div', 'stack')];
  const limits = h('div');
  const refresh = repeat(() => readLoad(Number(period.value)).then(({ members }) => {
    patch(errors, ...members.map(memberNotice));
    const loads = members.flatMap(({ name, report }) => (report ? [{ name, ...report }] : []));
    patch(limits, limitTable(members, refresh));
    /** @param {'clients' | 'prefixes' | 'requests' | 'methods'} list */
    const merged = list => mergeRows(loads.flatMap(load =>
      load[list].map(it => ({ ...it, name: rowName(it), member: load.name }))));
    patch(tables,
      rowTable('Clients', merged('clients')), rowTable('Prefixes', merged('prefixes')),
      rowTable('Requests', merged('requests')), rowTable('Methods', merged('methods')),
      rowTable('Members', loads.map(({ name, summary }) => ({ ...summary.total, name }))));
  }).catch(error => patch(errors, notice('warn', message(error)))), 2000, signal);
  period.onchange = refresh;
  const scope = h('p', 'muted', 'The clients of all members, the heaviest first.');
  return { element: h('div', 'stack', h('header', {}, scope, period), errors, limits, tables) };
}

/** @param {MemberLoad} member */
function memberNotice({ id, name, error, report }) {
  if (!report) return notice('warn', `The load of ${name || id} is unknown, because ${error}.`);
  const refusals = Object.entries(report.refusals).map(([limit, count]) => `${count} by ${limit}`);
  return refusals.length > 0 && notice('warn', `Refused on ${name}: ${refusals.join(', ')}.`);
}

/** Adds up the rows that have the same name. @param {NamedRow[]} all */
function mergeRows(all) {
  const rows = [...Map.groupBy(all, it => it.name).values()].map(parts => {
    /** @param {(row: NamedRow) => number} value */
    const sum = value => parts.reduce((total, it) => total + value(it), 0);
    const merged = { ...parts[0], member: parts.map(it => it.member).join(', ') };
    for (const [, field] of COLUMNS) {
      const peak = Math.max(...parts.map(it => it[field]));
      merged[field] = PEAKS.includes(field) ? peak : sum(it => it[field] ?? 0);
    }
    const meanMs = sum(it => it.meanMs * it.calls) / merged.calls;
    return { ...merged, meanMs, load: sum(it => it.load) };
  });
  return rows.sort((a, b) => b.load - a.load).slice(0, ROWS_MAX);
}

/** Leaves out the columns that are empty. @param {string} title @param {NamedRow[]} rows */
function rowTable(title, rows) {
  const columns = COLUMNS.filter(([, field]) => rows.some(it => it[field]));
  const body = rows.map(it => keyed(it.name, row(h('span', 'mono', it.name), it.member,
    ...columns.map(([, field, format]) => (it[field] ? format(it[field]) : '–')))));
  const names = ['Name', rows[0]?.member ? 'Members' : '', ...columns.map(([name]) => name)];
  return h('section', { className: 'card usage', ariaLabel: title },
    h('header', {}, h('h2', {}, title)), h('div', 'scroll', table(names, h('tbody', {}, ...body))));
}

/** @param {LoadRow} row */
function rowName({ user, address, library, method, key }) {
  const client = address && `${user ? `${user}@` : ''}${address}${library ? ` (${library})` : ''}`;
  return [method, key === '' ? '(none)' : key, client].filter(Boolean).join('  ');
}
