// The dialogs of an undo: the preview with its confirmation, and the report.

import { revisionAt } from '../api/changes.js';
import { applyUndo, planUndo, selectWrites } from '../api/undo.js';
import { keyLabel } from '../lib/bytes.js';
import { badge, fill, h, notice } from '../lib/dom.js';
import { dateTime, message, number, plural } from '../lib/format.js';
import { parsePoint } from '../lib/point.js';
import { openDialog } from './dialog.js';
import { pager } from './pager.js';
import { diffBlock, valueBlock } from './value.js';

/** @import { Outcome, Step } from '../api/undo.js' */
/** @import { Bytes } from '../lib/bytes.js' */

const PAGE_KEYS = 20;

/** @type {Record<string, string>} */
const REASONS = {
  'conflict': 'Another client changed it after the preview.',
  'expired': 'Its lease or TTL ended after the preview.',
  'too large': 'It exceeds --max-request-bytes.',
};

/**
 * Previews an undo, and applies it if the user agrees. Resolves to whether it began to write.
 * @param {Bytes} prefix @param {string} input A revision, an age or a time.
 * @param {(text: string) => void} onStatus @param {AbortSignal} signal Cancels the preview.
 */
export async function undo(prefix, input, onStatus, signal) {
  const point = parsePoint(input, Date.now());
  onStatus('Reading the history…');
  const to = typeof point === 'bigint' ? point : await revisionAt(point);
  const { steps, revision } = await planUndo(prefix, to,
    count => onStatus(`Read ${plural(count, 'change')}…`), signal);
  const source = `revision ${to}${typeof point === 'bigint' ? '' : ` (${dateTime(point)})`}`;
  onStatus(steps.length ? '' : `Nothing differs from ${source}.`);
  if (!steps.length) return false;

  const preview = planPreview(steps);
  const closed = new AbortController();
  /** @type {Map<Step, Outcome>} */
  const outcomes = new Map();
  /** Fixed by the first attempt. @type {Step[] | undefined} */
  let writes;
  let attempt = Promise.resolve();

  /** @param {HTMLButtonElement} submit */
  async function onSubmit(submit) {
    const all = writes ??= preview.freeze();
    attempt = applyUndo(all.filter(step => !outcomes.has(step)), (step, outcome) => {
      outcomes.set(step, outcome);
      submit.textContent = `${number(outcomes.size)} of ${number(all.length)} done`;
    }, closed.signal);
    try {
      await attempt;
    } catch (cause) {
      submit.textContent = 'Continue';
      throw new Error(`The undo stopped. ${message(cause)}`, { cause });
    }
  }

  await openDialog({
    title: 'Undo these changes?',
    body: [
      h('p', {}, 'This returns ', h('code', {}, keyLabel(prefix)), ` to ${source}. `,
        'Keys that change after this preview are reported, and not overwritten.'),
      ...preview.elements,
    ],
    action: 'Undo', onSubmit, isDangerous: true, isWide: true,
  });
  closed.abort();
  if (!writes) return false;
  await attempt.catch(() => {});
  await showReport(writes, outcomes, preview.skipped(), { to, revision });
  return true;
}

/** @param {Step[]} steps */
function planPreview(steps) {
  const expired = steps.filter(step => step.hasExpired);
  const [summary, list] = [h('strong'), h('div', 'plan')];
  const withExpired = h('input', { type: 'checkbox', onchange: render });
  const pages = pager(PAGE_KEYS, render);
  const skipped = () => (withExpired.checked ? [] : expired);

  function render() {
    const writes = selectWrites(steps, withExpired.checked).sort(byKey);
    const creates = writes.filter(step => !step.current).length;
    const deletes = writes.filter(step => !step.target).length;
    summary.textContent = `${number(creates)} to create, `
      + `${number(writes.length - creates - deletes)} to update, ${number(deletes)} to delete`;
    fill(list, ...pages.page([...writes, ...skipped().toSorted(byKey)])
      .map(step => stepRow(step, !withExpired.checked && step.hasExpired)));
  }
  render();
  return {
    elements: [
      expired.length > 0 && notice('warn',
        h('p', {}, `The lease or TTL of ${plural(expired.length, 'key')} has ended. `,
          'Such keys stay as they are now, unless you restore them.'),
        h('label', {}, withExpired, 'Restore them, so that they never expire')),
      summary, list, pages.element,
    ],
    skipped,
    freeze() {
      withExpired.disabled = true;
      return selectWrites(steps, withExpired.checked);
    },
  };
}

/** @param {Step} a @param {Step} b */
const byKey = (a, b) => (a.key < b.key ? -1 : 1);

/** @param {Step} step @param {boolean} [isSkipped] */
function stepRow(step, isSkipped) {
  const { key, target, current } = step;
  let action = current ? badge('Update', 'info') : badge('Create', 'good');
  if (!target) action = badge('Delete', 'bad');
  if (isSkipped) action = badge('Skip');
  const row = h('details', {}, h('summary', {},
    action, h('code', {}, keyLabel(key)), ' ', h('span', 'muted', expiryNote(step, isSkipped))));
  // Values can be large, so they are rendered on request.
  row.addEventListener('toggle', () => row.append(target && current
    ? diffBlock(current.value, target.value)
    : valueBlock((target ?? current)?.value ?? '')), { once: true });
  return row;
}

/** @param {Step} step @param {boolean} [isSkipped] */
function expiryNote({ target, current, hasExpired }, isSkipped) {
  if (!target) return '';
  if (hasExpired) return isSkipped ? 'its lease or TTL has ended' : 'without its lease or TTL';
  if (target.lease) return `with its lease ${target.lease.toString(16)}`;
  if (target.deadline !== undefined) return 'with a new lease for the rest of its TTL';
  return current?.lease || current?.deadline !== undefined ? 'loses its lease or TTL' : '';
}

/**
 * @param {Step[]} writes @param {Map<Step, Outcome>} outcomes @param {Step[]} skipped
 * @param {{to: bigint, revision: bigint}} plan
 */
function showReport(writes, outcomes, skipped, { to, revision }) {
  const failed = [...outcomes].filter(([, outcome]) => outcome !== 'restored');
  const [restored, rest] = [outcomes.size - failed.length, writes.length - outcomes.size];
  const list = h('div', 'plan');
  const pages = pager(PAGE_KEYS, render);
  function render() {
    fill(list, ...pages.page(failed).map(([{ key }, outcome]) =>
      h('p', {}, h('code', {}, keyLabel(key)), ' ', h('span', 'muted', REASONS[outcome]))));
  }
  render();
  return openDialog({
    title: rest || failed.length ? 'The undo is incomplete' : 'The undo is complete',
    body: [
      h('p', {}, `Restored ${plural(restored, 'key')}.`,
        skipped.length > 0 && ` Skipped ${plural(skipped.length, 'key')} whose lease or TTL ended.`,
        restored > 0 && ` Revision ${revision} has the state before this undo.`),
      rest > 0 && notice('warn',
        `It stopped with ${plural(rest, 'key')} left. To finish, undo to revision ${to} again.`
        + ' The new preview also lists what others have written since; to keep that, run'
        + ` quoratectl undo with --to ${to} --until ${revision}.`),
      failed.length > 0 && h('strong', {}, `Could not restore ${plural(failed.length, 'key')}:`),
      list, pages.element,
    ],
    action: 'Close', isReport: true, isWide: failed.length > 0,
  });
}
