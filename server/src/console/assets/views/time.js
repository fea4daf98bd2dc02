// The times of changes. They are extra: history is shown without them if a lookup fails.

import { readableParts } from '../api/access.js';
import { readTimes } from '../api/changes.js';
import { h } from '../lib/dom.js';
import { dateTime } from '../lib/format.js';
import { covers, keyRange, prefixRange } from '../lib/ranges.js';
import { repeat } from '../lib/tasks.js';

/** @import { Bytes } from '../lib/bytes.js' */
/** @typedef {{key: Bytes, revision: bigint, element: HTMLTimeElement}} Lookup */

/** @param {HTMLTimeElement} element @param {number | null | undefined} time */
export function setTime(element, time) {
  if (!time) return element;
  element.dateTime = new Date(time).toISOString();
  element.title = `About ${element.dateTime}`;
  element.textContent = dateTime(time);
  return element;
}

/**
 * Returns a function that creates an element for the time of a change, and fills it in later.
 * Changes in one readable range share their requests.
 * @param {AbortSignal} signal
 */
export function timeLookup(signal) {
  /** @type {Set<Lookup>} */
  const pending = new Set();

  async function lookUp() {
    for (const lookup of pending) if (!lookup.element.isConnected) pending.delete(lookup);
    for (const range of readableParts(prefixRange(''))) {
      let batch = [...pending].filter(it => covers([range], keyRange(it.key)));
      while (batch.length && !signal.aborted) {
        const keys = batch.map(it => it.key).sort();
        batch.sort((a, b) => Number(a.revision - b.revision));
        const span = { start: keys[0], end: keyRange(keys[keys.length - 1]).end };
        const [from, to] = [batch[0].revision, batch[batch.length - 1].revision];
        const { times, next } = await readTimes(span, from, to);
        for (const lookup of batch.filter(it => it.revision < next || it.revision === from)) {
          setTime(lookup.element, times.get(lookup.revision));
          pending.delete(lookup);
        }
        batch = batch.filter(it => pending.has(it));
      }
    }
  }

  const wake = repeat(() => lookUp().catch(() => {}), 2000, signal);
  /** @param {Bytes} key @param {bigint} revision */
  return (key, revision) => {
    const element = h('time', 'muted');
    pending.add({ key, revision, element });
    wake();
    return element;
  };
}
