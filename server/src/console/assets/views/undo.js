// The dialog that previews an undo, and applies it.

import { changesAround, leaderTime, revisionAt } from '../api/changes.js';
import { applyUndo, checkUndo, planUndo, selectWrites } from '../api/undo.js';
import { keyLabel } from '../lib/bytes.js';
import { badge, fill, h, notice } from '../lib/dom.js';
import { dateTime, message, number, plural } from '../lib/format.js';
import { parsePoint } from '../lib/point.js';
import { prefixRange } from '../lib/ranges.js';
import { openDialog } from './dialog.js';
import { diffBlock } from './differences.js';
import { pager } from './pager.js';
import { showReport } from './report.js';
import { valueBlock } from './value.js';

/** @import { Outcome, Step } from '../api/undo.js' */
/** @import { Bytes } from '../lib/bytes.js' */

const PAGE_KEYS = 20;
const SKEW_MAX_MS = 86_400_000;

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
  const plan = { prefix, to, revision, locks };
  const isSame = !steps.length && !locks.length;
  onStatus(isSame ? [`Nothing differs from ${source}.`, ...context].join(' ') : '');
  if (!steps.length) {
    if (locks.length) await showReport([], new Map(), [], plan);
    return false;
  }
  if (locks.length) {
    context.push(`Leaving ${plural(locks.length, 'key')} of locks or elections unchanged.`);
  }

  const preview = planPreview(steps, locks);
  /** @type {Map<Step, Outcome>} */
  const outcomes = new Map();
  /** Fixed by the first attempt. @type {Step[] | undefined} */
  let writes;

  /** @param {HTMLButtonElement} submit @param {AbortSignal} canceled */
  async function onSubmit(submit, canceled) {
    const all = writes ??= preview.freeze();
    try {
      await applyUndo(all.filter(step => !outcomes.has(step)), (step, outcome) => {
        outcomes.set(step, outcome);
        submit.textContent = `${number(outcomes.size)} of ${number(all.length)} done`;
      }, canceled);
      await checkUndo(all.filter(step => outcomes.get(step) === 'restored'),
        (step, outcome) => outcomes.set(step, outcome), canceled);
    } catch (cause) {
      // The report follows, and lists what is left.
      if (canceled.aborted) return;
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
  if (!writes) return false;
  await showReport(writes, outcomes, preview.skipped(), plan);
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

/** @param {Step[]} steps @param {Step[]} locks */
function planPreview(steps, locks) {
  const expired = steps.filter(step => step.hasExpired);
  const [summary, list] = [h('strong'), h('div', 'plan')];
  const withExpired = h('input', { type: 'checkbox', onchange: render });
  const pages = pager(PAGE_KEYS, render);
  const skipped = () => (withExpired.checked ? [] : expired);

  function render() {
    const writes = selectWrites(steps, withExpired.checked);
    const creates = writes.filter(step => !step.current).length;
    const deletes = writes.filter(step => !step.target).length;
    summary.textContent = `${number(creates)} to create, `
      + `${number(writes.length - creates - deletes)} to update, ${number(deletes)} to delete`;
    /** @param {Step[]} some @param {string} [reason] */
    const rows = (some, reason) => some.toSorted(byKey).map(step => ({ step, reason }));
    const all = [
      ...rows(writes), ...rows(skipped(), 'its lease or TTL has ended'),
      ...rows(locks, 'it looks like part of a lock'),
    ];
    fill(list, ...pages.page(all).map(({ step, reason }) => stepRow(step, reason)));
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

/** @param {Step} step @param {string} [reason] Why it is skipped. */
function stepRow(step, reason) {
  const { key, target, current } = step;
  let action = current ? badge('Update', 'info') : badge('Create', 'good');
  if (!target) action = badge('Delete', 'bad');
  if (reason) action = badge('Skip');
  const row = h('details', {}, h('summary', {},
    action, h('code', {}, keyLabel(key)), ' ', h('span', 'muted', reason ?? expiryNote(step))));
  // Values can be large, so they are rendered on request.
  row.addEventListener('toggle', () => row.append(target && current
    ? diffBlock(current.value, target.value)
    : valueBlock((target ?? current)?.value ?? '')), { once: true });
  return row;
}

/** @param {Step} step */
function expiryNote({ target, current, hasExpired }) {
  if (!target) return '';
  if (hasExpired) return 'without its lease or TTL';
  if (target.lease) return `with its lease ${target.lease.toString(16)}`;
  if (target.deadline !== undefined) return 'with a new lease for the rest of its TTL';
  return current?.lease || current?.deadline !== undefined ? 'loses its lease or TTL' : '';
}
