// The live event feed. It keeps only the newest events, and only a summary of each value.

import { follow } from '../api/watch.js';
import { escapeBytes, keyLabel, unescapeBytes } from '../lib/bytes.js';
import { badge, button, emptyState, h, notice } from '../lib/dom.js';
import { message } from '../lib/format.js';
import { arrowNavigation } from '../lib/keyboard.js';
import { encryption, protobufObject } from '../lib/kubernetes.js';
import { patch, retained } from '../lib/patch.js';
import { link } from '../lib/route.js';
import { latestOnly, repeat } from '../lib/tasks.js';
import { timeLookup } from './time.js';

/** @import { Change } from '../api/watch.js' */

const EVENTS_MAX = 200;
const PREVIEW_BYTES = 120;

/** @param {AbortSignal} signal */
export function eventFeed(signal) {
  /** Newest first. @type {(Change & {row?: HTMLElement})[]} */
  let events = [];
  let isPaused = false;
  /** The first revision that the feed has looked at. @type {bigint | undefined} */
  let start;
  const timeOf = timeLookup(signal);
  const list = h('ol', 'feed');
  const updateTabStop = arrowNavigation(list);
  const [errors, gap, end] = [h('div'), h('div'), h('div')];
  const state = h('span', { role: 'status' });
  const render = repeat(() => {
    if (isPaused) return;
    const rows = events.map(event =>
      (event.row ??= retained(eventRow(event, timeOf(event.key, event.revision)))));
    // The row with the focus stays, even if newer events have displaced it.
    const focused = [...list.children].find(row => row.contains(document.activeElement));
    patch(list, ...new Set([...rows, focused]));
    updateTabStop();
    patch(end, start !== undefined && extent(start, events.length, unescapeBytes(filter.value)));
  }, 1000, signal);
  const pause = button('Pause', () => setPaused(!isPaused));
  const filter = h('input', {
    type: 'search', placeholder: 'Filter by prefix', ariaLabel: 'Filter by prefix',
    spellcheck: false,
  });

  /** @param {boolean} paused */
  function setPaused(paused) {
    isPaused = state.hidden = paused;
    pause.textContent = paused ? 'Resume' : 'Pause';
    render();
  }

  /** @param {Change[]} changes */
  function onChanges(changes) {
    const added = changes.slice(-EVENTS_MAX)
      .filter(({ key, revision }) => !events.some(it => it.revision === revision && it.key === key))
      // A slice alone would keep the whole value in memory.
      .map(change => ({ ...change, value: structuredClone(summarize(change.value)) }));
    events = [...added.reverse(), ...events]
      .sort((a, b) => Number(b.revision - a.revision))
      .slice(0, EVENTS_MAX);
    render();
  }

  const watchSignal = latestOnly(signal);
  function restart() {
    events = [];
    start = undefined;
    patch(gap);
    setPaused(false);
    follow(unescapeBytes(filter.value), {
      backlog: 50n,
      onChanges,
      onStart(revision) {
        start = revision;
        render();
      },
      onState(error) {
        patch(state, error ? badge('Not live', 'warn') : badge('Live', 'good'));
        patch(errors, error ? notice('warn', message(error)) : null);
      },
      onGap: revision => patch(gap, notice('warn',
        `History was compacted, so events before revision ${revision} may be missing.`)),
    }, watchSignal());
  }
  let timer = 0;
  filter.oninput = () => {
    clearTimeout(timer);
    timer = setTimeout(restart, 200);
  };
  restart();
  return h('section', { className: 'card', ariaLabel: 'Events' },
    h('header', {}, h('h2', {}, 'Events'), state, pause),
    h('div', 'toolbar', filter),
    h('div', 'scroll', errors, gap, list, end));
}

/**
 * Says how far back the feed reaches, and where to find older changes.
 * @param {bigint} start @param {number} count @param {import('../lib/bytes.js').Bytes} prefix
 */
function extent(start, count, prefix) {
  const isFull = count === EVENTS_MAX;
  const since = start > 1n ? ` since revision ${start}` : '';
  const href = link('history', prefix, prefix.endsWith('/'));
  const older = prefix && (since || isFull)
    && h('a', { href }, `Show the history of ${keyLabel(prefix)}`);
  if (!count) return emptyState(`No events${since}`, 'New changes will appear here.', older);
  const text = isFull ? `These are the newest ${EVENTS_MAX} events. ` : `All events${since}. `;
  return h('p', 'padded muted', text, older);
}

/** @param {bigint} version A key's version after the change; 0 for a deletion. */
export function changeBadge(version) {
  if (version === 0n) return badge('Deleted', 'bad');
  return version === 1n ? badge('Created', 'good') : badge('Updated', 'info');
}

/** @param {import('../lib/bytes.js').Bytes} value */
function summarize(value) {
  if (encryption(value)) return 'Encrypted at rest';
  const object = protobufObject(value);
  if (object) return `${object.kind} ${object.name}`;
  return escapeBytes(value.slice(0, PREVIEW_BYTES), '\n\t\\');
}

/** @param {Change} change Its value is a summary. @param {HTMLElement} time */
function eventRow({ key, value, version, revision }, time) {
  return h('li', {}, h('a', { href: link('history', key), title: keyLabel(key) },
    changeBadge(version), h('span', 'name', keyLabel(key)), h('span', 'muted', `${revision}`),
    value && h('span', 'name preview muted', value), time));
}
