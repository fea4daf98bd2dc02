// The Leases view: each lease with its remaining time and its keys.

import { canRead } from '../api/access.js';
import { hasReason } from '../api/gateway.js';
import { leaseIds, leaseState, scanKeys } from '../api/leases.js';
import { keyLabel } from '../lib/bytes.js';
import { badge, emptyState, fact, h, notice } from '../lib/dom.js';
import { duration, number } from '../lib/format.js';
import { keyed, patch, retained } from '../lib/patch.js';
import { prefixRange } from '../lib/ranges.js';
import { Countdowns } from './countdown.js';
import { link } from '../lib/route.js';
import { listView } from './list.js';
import { pager } from './pager.js';
import { nameLink, panel, row, table } from './panel.js';

/** @import { Bytes } from '../lib/bytes.js' */

const PAGE_KEYS = 100;
/** The API cannot page a lease's keys, so a longer list is read only once. */
const REFRESHED_KEYS_MAX = 1000;
const NO_LEADER = 'Without a leader, the remaining time is unknown, and the keys come from this '
  + 'member’s own state.';
const PARTIAL = 'This lease has keys that you cannot read.';

/** @param {AbortSignal} signal */
export function leasesView(signal) {
  const countdowns = new Countdowns(signal);
  /** The keys that the last scan found for each lease. @type {Map<bigint, Bytes[]>} */
  let scanned = new Map();
  let refreshPanel = () => {};
  /** @param {bigint} lease */
  const timer = lease => countdowns.timer({ key: '', lease, revision: 0n });

  /** @param {Bytes} filter @param {AbortSignal} loading */
  async function load(filter, loading) {
    const [scan, { ids, note }] =
      await Promise.all([scanKeys(filter, kv => kv.lease, loading), listIds()]);
    const isFirst = !scanned.size;
    scanned = new Map(ids.filter(id => id.toString(16).includes(filter)).map(id => [id, []]));
    for (const { key, lease } of scan.kvs) {
      if (!scanned.get(lease)?.push(key)) scanned.set(lease, [key]);
    }
    if (isFirst && scanned.size) refreshPanel();
    const items = [...scanned].sort(([a], [b]) => (a < b ? -1 : 1)).map(([id, keys]) => {
      const more = keys.length > 1 ? ` and ${number(keys.length - 1)} more` : '';
      const none = filter || scan.rest ? undefined : 'No keys';
      const name = id.toString(16);
      const detail = keys.length ? keyLabel(keys[0]) + more : none;
      return { target: { key: name, isDirectory: false }, name, detail, status: () => timer(id) };
    });
    return { items, scan, notes: [note] };
  }

  /** @param {bigint} id @param {AbortSignal} shown */
  function leaseDetails(id, shown) {
    /** @type {Bytes[]} */
    let keys = [];
    let isPartial = false;
    const rows = h('tbody');
    const remaining = retained(h('span', { role: 'timer' }, '–'));
    const pages = pager(PAGE_KEYS, renderKeys);
    const list = retained(table(['Key'], rows));
    function renderKeys() {
      const shown = pages.page(keys, { list: rows, href: key => link('keys', key) });
      patch(rows, ...shown.map(key => keyed(key, row(nameLink('keys', key)))));
      list.hidden = !keys.length;
    }

    const details = panel(id.toString(16), [badge('Lease')], async body => {
      const withKeys = !isPartial && keys.length <= REFRESHED_KEYS_MAX;
      const { state, isDenied, isLeaderless } = await readLease(id, withKeys);
      isPartial ||= isDenied ?? false;
      const limit = (isLeaderless && NO_LEADER) || (isPartial && PARTIAL);
      if (!state && !isLeaderless) {
        const text = 'It has expired or was revoked, and its keys were deleted with it.';
        return patch(body, emptyState('This lease does not exist', text));
      }
      if (limit) keys = scanned.get(id) ?? [];
      else if (state && withKeys) keys = state.keys;
      renderKeys();
      const facts = h('dl', {},
        fact('Remaining', remaining), fact('Granted TTL', state ? duration(state.granted) : '–'),
        fact('Keys', `${limit ? 'At least ' : ''}${number(keys.length)}`));
      patch(body, facts, limit && notice('info', limit), list, pages.element);
      countdowns.attach(remaining, { kv: { key: '', lease: id, revision: 0n } });
    }, shown);
    refreshPanel = details.refresh;
    return details.children;
  }

  return listView({
    title: 'Leases',
    filter: 'Lease ID or key prefix',
    empty: 'A lease deletes its keys unless a client keeps it alive.',
    hint: 'Select a lease to see its keys.',
    load,
    details({ key }, shown) {
      const id = /^-?[0-9a-f]{1,16}$/i.test(key) && BigInt(`0x${key.replace('-', '')}`);
      if (!id) return [emptyState('Not a lease ID', 'An ID has up to 16 hexadecimal digits.')];
      return leaseDetails(BigInt.asIntN(64, key.startsWith('-') ? -id : id), shown);
    },
  }, signal);
}

/** @returns {Promise<{ids: bigint[], note?: string}>} */
async function listIds() {
  const restricted = { ids: [], note: 'These are the leases of the keys that you can read.' };
  // The server logs each denied request.
  if (!canRead(prefixRange(''))) return restricted;
  try {
    return { ids: await leaseIds() };
  } catch (error) {
    if (hasReason(error, /permission denied/)) return restricted;
    if (!hasReason(error, /no leader|timed out/)) throw error;
    return { ids: [], note: 'Without a leader, only leases with keys are listed.' };
  }
}

/** @param {bigint} id @param {boolean} withKeys */
async function readLease(id, withKeys) {
  try {
    return { state: await leaseState(id, withKeys) };
  } catch (error) {
    if (hasReason(error, /no leader|timed out/)) return { isLeaderless: true };
    if (!hasReason(error, /permission denied/)) throw error;
    return { state: await leaseState(id), isDenied: true };
  }
}
