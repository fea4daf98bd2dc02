// The history of a directory: its changes by revision, and the controls that start an undo.

import { canRead, canWrite } from '../api/access.js';
import { recentChanges } from '../api/changes.js';
import { keyLabel } from '../lib/bytes.js';
import { button, emptyState, fill, h, notice } from '../lib/dom.js';
import { message, number } from '../lib/format.js';
import { prefixRange } from '../lib/ranges.js';
import { latestOnly } from '../lib/tasks.js';
import { changeBadge } from './feed.js';
import { nameLink } from './panel.js';
import { setTime } from './time.js';
import { undo } from './undo.js';

/** @param {import('../lib/bytes.js').Bytes} prefix @param {AbortSignal} signal */
export function directoryHistory(prefix, signal) {
  if (!canRead(prefixRange(prefix))) {
    return [emptyState('Permission denied', 'You cannot read every key in this directory.')];
  }
  const mayUndo = canWrite(prefixRange(prefix));
  const [status, list, end] = [h('div'), h('div', 'stack'), h('div', 'muted')];
  const [pageSignal, undoSignal] = [latestOnly(signal), latestOnly(signal)];
  const input = h('input', {
    ariaLabel: 'Undo to', placeholder: 'Revision, age (10m) or time (2026-01-31 14:05)',
    required: true, spellcheck: false,
  });
  const form = h('form', { className: 'undo', hidden: true },
    h('label', {}, 'Undo to', input), h('button', {}, 'Preview undo'));
  form.onsubmit = event => {
    event.preventDefault();
    startUndo(input.value);
  };

  /** @param {string} point */
  async function startUndo(point) {
    const preview = undoSignal();
    /** @param {'info' | 'warn'} tone @param {string} text */
    const report = (tone, text) => {
      if (preview.aborted) return;
      fill(status, text && notice(tone, text));
      status.scrollIntoView({ block: 'nearest' });
    };
    try {
      if (await undo(prefix, point, text => report('info', text), preview)) load();
    } catch (error) {
      report('warn', message(error));
    }
  }

  /** @param {import('../api/changes.js').Revision} entry */
  function revisionCard({ first, count, hasMore }) {
    const [{ revision, time }] = first;
    const hidden = `${hasMore ? 'over ' : ''}${number(count - first.length)}`;
    const start = button('Undo from here', () => startUndo(`${revision - 1n}`));
    start.title = `Undo this and all later changes in ${keyLabel(prefix)}`;
    return h('article', { ariaLabel: `Revision ${revision}` },
      h('header', {},
        h('h3', {}, `Revision ${revision}`), setTime(h('time', 'muted'), time), mayUndo && start),
      ...first.map(({ key, after }) =>
        h('div', 'change', changeBadge(after?.version ?? 0n), nameLink('history', key))),
      count > first.length && h('p', 'muted', `And ${hidden} more.`));
  }

  /** @param {bigint} [through] The newest revision to show. */
  async function load(through) {
    const shown = pageSignal();
    fill(list);
    fill(end, 'Loading…');
    try {
      const { revisions, older, oldest } = await recentChanges(prefixRange(prefix), through, shown);
      if (shown.aborted) return;
      form.hidden = !mayUndo;
      fill(list, ...revisions.map(revisionCard));
      if (older) fill(end, button('Older changes', () => load(older)));
      else if (oldest > 2n) fill(end, `Changes before revision ${oldest} are no longer available.`);
      else fill(end, revisions.length ? 'No earlier changes.' : 'This directory has no history.');
    } catch (error) {
      if (shown.aborted) return;
      fill(end, notice('warn', message(error)));
    }
  }

  load();
  const title = h('h2', {}, 'Changes in ', h('code', {}, keyLabel(prefix)));
  const header = h('header', {}, title, button('Show latest', () => load(), 'quiet'));
  return [header, form, status, list, end];
}
