// The timeline of all members' events, newest first.

import { readEvents } from '../api/cluster.js';
import { badge, h, notice } from '../lib/dom.js';
import { capitalize, dateTime } from '../lib/format.js';
import { keyed, patch } from '../lib/patch.js';
import { repeat } from '../lib/tasks.js';
import { row, table } from './panel.js';

const POLL_MS = 5000;

/** @type {Record<string, string | undefined>} */
const TONES = { crash: 'bad', finding: 'warn', cleared: 'good', election: 'info' };

/** @param {AbortSignal} signal */
export function eventsCard(signal) {
  const [gaps, rows] = [h('div'), h('tbody')];
  repeat(async () => {
    const all = await readEvents();
    if (!all) return patch(gaps, notice('warn', 'The events cannot be loaded now.'));
    patch(gaps, ...all.missing.map(({ name, error }) =>
      notice('warn', `The events of ${name} are missing, because ${error}.`)));
    patch(rows, ...all.events.toReversed().map(({ timeMs, members, kind, text }) =>
      keyed(`${timeMs} ${text}`,
        row(dateTime(timeMs), members.join(', '), badge(capitalize(kind), TONES[kind]), text))));
  }, POLL_MS, signal);
  return h('section', { className: 'card timeline', ariaLabel: 'Events' },
    h('header', {}, h('h2', {}, 'Events')), gaps,
    h('div', { className: 'scroll', tabIndex: 0 },
      table(['Time', 'Seen by', 'Event', 'Details'], rows)));
}
