// The Locks view: the holder and the waiters of each lock and election.

import { get } from '../api/kv.js';
import { contenders, findQueues, queueOf, scanKeys } from '../api/leases.js';
import { keyLabel, label } from '../lib/bytes.js';
import { arrange, badge, emptyState, fill, h, patch } from '../lib/dom.js';
import { number, plural } from '../lib/format.js';
import { link } from '../lib/route.js';
import { Countdowns } from './countdown.js';
import { listView } from './list.js';
import { leaseLink, panel, row, table } from './panel.js';

/** @import { Kv } from '../api/kv.js' */
/** @import { Queue } from '../api/leases.js' */

const VALUE_BYTES = 60;

/** @param {Queue} queue */
const nameOf = ({ prefix }) => prefix.slice(0, -1) || prefix;

/** The URL names a v2 queue as a directory. @param {AbortSignal} signal */
export function locksView(signal) {
  const countdowns = new Countdowns(signal);
  return listView({
    title: 'Locks',
    filter: 'Name prefix',
    empty: 'Locks and elections appear here while a client holds them.',
    hint: 'Select a lock or an election to see its holder and waiters.',
    async load(filter, loading) {
      const scan = await scanKeys(filter, queueOf, loading);
      const items = (await findQueues(scan.kvs)).map(queue => ({
        target: { key: queue.prefix, isDirectory: queue.isV2 },
        name: nameOf(queue),
        detail: queue.count > 1 ? plural(queue.count - 1, 'waiter') : 'No waiters',
        status: () => badge(queue.isV2 ? 'v2' : 'v3'),
      }));
      return { items, scan, notes: [] };
    },
    details: ({ key, isDirectory }, shown) =>
      queueDetails({ prefix: key, isV2: isDirectory }, countdowns, shown),
  }, signal);
}

/** @param {Queue} queue @param {Countdowns} countdowns @param {AbortSignal} signal */
function queueDetails(queue, countdowns, signal) {
  /** Each contender's row, by key and revision. @type {Map<string, HTMLElement>} */
  let rows = new Map();
  const [tbody, more] = [h('tbody'), h('p', 'muted')];
  const columns = ['Turn', queue.isV2 ? 'Key' : 'Lease', 'Value', 'Fencing token', 'TTL'];
  const list = table(columns, tbody);

  /** @param {Kv} kv @param {string} value */
  function contenderRow({ key, lease, created }, value) {
    const name = key.slice(queue.prefix.length);
    const isLeaseKey = name === lease.toString(16);
    return row('',
      isLeaseKey ? leaseLink(lease)
        : h('a', { className: 'mono', href: link('keys', key) }, keyLabel(name)),
      h('span', 'mono', value ? label(value, VALUE_BYTES) : '–'),
      queue.isV2 ? `${BigInt(name)}` : `${created}`,
      '–');
  }

  return panel(nameOf(queue), [badge(queue.isV2 ? 'v2' : 'v3')], async body => {
    const { kvs, count } = await contenders(queue);
    /** @type {typeof rows} */
    const current = new Map();
    for (const kv of kvs) {
      if (signal.aborted) return;
      const id = `${kv.revision} ${kv.key}`;
      current.set(id, rows.get(id) ?? contenderRow(kv, (await get(kv.key))?.value ?? ''));
    }
    rows = current;
    if (!kvs.length) return patch(body, emptyState('No holder', 'No client holds this lock.'));
    arrange(tbody, [...rows.values()]);
    more.textContent = count > kvs.length ? `And ${number(count - kvs.length)} more waiting.` : '';
    if (!list.isConnected) fill(body, list, more);
    for (const [at, { cells }] of [...tbody.rows].entries()) {
      patch(cells[0], at ? badge(`Waiter ${at}`) : badge('Holder', 'good'));
      countdowns.attach(cells[4], { kv: kvs[at] }, 'None');
    }
  }, signal).children;
}
