// The Locks view: the holder and the waiters of each lock and election.

import { get } from '../api/kv.js';
import { contenders, findQueues, scanContenders } from '../api/leases.js';
import { keyLabel, label } from '../lib/bytes.js';
import { badge, emptyState, h } from '../lib/dom.js';
import { number, plural } from '../lib/format.js';
import { keyed, patch } from '../lib/patch.js';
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
      const scan = await scanContenders(filter, loading);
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
  /** Each contender's value, by revision and key. @type {Map<string, string>} */
  let values = new Map();
  /** @param {Kv} kv */
  const idOf = kv => `${kv.revision} ${kv.key}`;
  const columns = ['Turn', queue.isV2 ? 'Key' : 'Lease', 'Value', 'Fencing token', 'TTL'];

  /** @param {Kv} kv @param {number} turn */
  function contenderRow(kv, turn) {
    const { key, lease, created } = kv;
    const name = key.slice(queue.prefix.length);
    return keyed(key, row(turn ? badge(`Waiter ${turn}`) : badge('Holder', 'good'),
      name === lease.toString(16) ? leaseLink(lease)
        : h('a', { className: 'mono', href: link('keys', key) }, keyLabel(name)),
      h('span', 'mono', values.get(idOf(kv)) || '–'),
      queue.isV2 ? `${BigInt(name)}` : `${created}`,
      countdowns.timer(kv, 'None')));
  }

  return panel(nameOf(queue), [badge(queue.isV2 ? 'v2' : 'v3')], async body => {
    const { kvs, count } = await contenders(queue);
    /** @type {typeof values} */
    const current = new Map();
    for (const kv of kvs) {
      if (signal.aborted) return;
      const value = values.get(idOf(kv)) ?? label((await get(kv.key))?.value ?? '', VALUE_BYTES);
      current.set(idOf(kv), value);
    }
    values = current;
    if (!kvs.length) return patch(body, emptyState('No holder', 'No client holds this lock.'));
    patch(body, table(columns, h('tbody', {}, ...kvs.map(contenderRow))),
      count > kvs.length && h('p', 'muted', `And ${number(count - kvs.length)} more waiting.`));
  }, signal).children;
}
