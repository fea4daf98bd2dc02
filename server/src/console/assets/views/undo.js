// The dialogs of an undo: the preview with its confirmation, and the report.

import { changesAround, leaderTime, revisionAt } from '../api/changes.js';
import { applyUndo, checkUndo, planUndo, selectWrites } from '../api/undo.js';
import { keyLabel } from '../lib/bytes.js';
import { badge, fill, h, notice } from '../lib/dom.js';
import { dateTime, message, number, plural } from '../lib/format.js';
import { parsePoint } from '../lib/point.js';
import { prefixRange } from '../lib/ranges.js';
import { openDialog } from './dialog.js';
import { pager } from './pager.js';
import { diffBlock, valueBlock } from './value.js';

/** @import { Outcome, Step } from '../api/undo.js' */
/** @import { Bytes } from '../lib/bytes.js' */

const PAGE_KEYS = 20;
const SKEW_MAX_MS = 86_400_000;

/** @type {Record<string, string>} */
const REASONS = {
  'conflict': 'Another client changed it after the preview.',
  'expired': 'Its lease or TTL ended after the preview.',
  'lost': 'Another client deleted it again. Stop that client, and repeat the undo.',
  'too large': 'It exceeds --max-request-bytes.',
};

/**
 * Previews an undo, and applies it if the user agrees. Resolves to whether it began to write.
 * @param {Bytes} prefix @param {string} input A revision, an age or a time.
 * @param {(text: string) => void} onStatus @param {AbortSignal} signal Cancels the preview.
 */
export async function undo(prefix, input, onStatus, signal) {
  onStatus('Reading the history…');
  const { to, source, context } = await resolve(prefix, input);
  const { steps, locks, revision } = await planUndo(prefix, to,
    count => onStatus(`Read ${plural(count, 'change')}…`), signal);
  if (locks) context.push(`Leaving ${plural(locks, 'key')} of locks or elections unchanged.`);
  const subject = locks ? 'Nothing else' : 'Nothing';
  onStatus(steps.length ? '' : [`${subject} differs from ${source}.`, ...context].join(' '));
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
    }, closed.signal).then(() => checkUndo(all.filter(step => outcomes.get(step) === 'restored'),
      (step, outcome) => outcomes.set(step, outcome), closed.signal));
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
      ...context.map(text => h('p', 'muted', text)),
      steps.some(isKubernetesObject) && notice('warn', 'These are Kubernetes objects. Stop every '
        + 'kube-controller-manager first, or its garbage collector may delete them again.'),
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

/**
 * Finds the revision of a point. For a time, `context` describes the changes around it.
 * @param {Bytes} prefix @param {string} input
 */
async function resolve(prefix, input) {
  const leader = /^\s*\d+\s*$/.test(input) ? null : await leaderTime();
  // The server knows better whether a time has occurred, unless it is far ahead of both clocks.
  const now = leader ?? Date.now();
  const point = parsePoint(input, now, Math.max(now, Date.now()) + SKEW_MAX_MS);
  if (typeof point === 'bigint') return { to: point, source: `revision ${point}`, context: [] };
  const to = await revisionAt(point);
  const [before, after] = await changesAround(prefixRange(prefix), to);
  if (!after && point > now + 1000) {
    throw new Error(`${input.trim()} is in the future. Enter an earlier time.`);
  }
  /** @param {string} label @param {import('../api/changes.js').Change | undefined} change */
  function describe(label, change) {
    if (!change) return `${label}: none that you can see.`;
    const verb = change.before ? 'updated' : 'created';
    return `${label}: revision ${change.revision} ${change.after ? verb : 'deleted'} `
      + `${keyLabel(change.key)}${change.time === null ? '' : ` at ${dateTime(change.time)}`}.`;
  }
  const context = [describe('Last change before', before), describe('First change after', after)];
  return { to, source: `revision ${to} (${dateTime(point)})`, context };
}

/** @param {Step} step */
const isKubernetesObject = ({ key, target }) =>
  key.startsWith('/registry/') || /^(k8s[\0:]|\{"apiVersion":)/.test(target?.value ?? '');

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
