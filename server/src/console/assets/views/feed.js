// The live event feed. It keeps only the newest events, and only a summary of each value.

import { follow } from '../api/watch.js';
import { escapeBytes, keyLabel, unescapeBytes } from '../lib/bytes.js';
import { arrange, badge, button, emptyState, h, notice, patch } from '../lib/dom.js';
import { message } from '../lib/format.js';
import { arrowNavigation } from '../lib/keyboard.js';
import { encryption, protobufObject } from '../lib/kubernetes.js';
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
  const timeOf = timeLookup(signal);
  const list = h('ol', 'feed');
  const updateTabStop = arrowNavigation(list);
  const [errors, gap, placeholder] = [h('div'), h('div'), h('div')];
  const state = h('span', { role: 'status' });
  const render = repeat(() => {
    if (isPaused) return;
    arrange(list, events.map(event =>
      (event.row ??= eventRow(event, timeOf(event.key, event.revision)))));
    updateTabStop();
    patch(placeholder, !events.length && emptyState('No events', 'Changes will appear here.'));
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
    patch(gap);
    setPaused(false);
    follow(unescapeBytes(filter.value), {
      backlog: 50n,
      onChanges,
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
    h('div', 'scroll', errors, gap, placeholder, list));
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
