// The report of an undo. It names every key that was not restored, and how to get it back.

import { escapeBytes, keyLabel } from '../lib/bytes.js';
import { fill, h, notice } from '../lib/dom.js';
import { plural } from '../lib/format.js';
import { openDialog } from './dialog.js';
import { pager } from './pager.js';

/** @import { Outcome, Step } from '../api/undo.js' */
/** @import { Bytes } from '../lib/bytes.js' */
/** @typedef {{prefix: Bytes, to: bigint, revision: bigint, locks: Step[]}} Plan */

const PAGE_KEYS = 20;

/** @type {Record<Outcome, string>} */
const REASONS = {
  'restored': '',
  'conflict': 'Another client changed it after the preview.',
  'expired': 'Its lease or TTL ended after the preview.',
  'lost': 'Another client deleted it again. Stop that client, and repeat the undo.',
  'too large': 'It exceeds --max-request-bytes.',
};

/**
 * @param {Step[]} writes @param {Map<Step, Outcome>} outcomes
 * @param {Step[]} skipped The keys whose lease or TTL had ended. @param {Plan} plan
 */
export function showReport(writes, outcomes, skipped, plan) {
  const { to, revision, locks } = plan;
  const failed = [...outcomes].filter(([, outcome]) => outcome !== 'restored');
  const rest = writes.filter(step => !outcomes.has(step));
  const restored = outcomes.size - failed.length;
  /** @param {Step[]} steps @param {string} reason */
  const because = (steps, reason) => steps.map(({ key }) => ({ key, reason }));
  const missing = [
    ...failed.map(([step, outcome]) => ({ key: step.key, reason: failure(step, outcome) })),
    ...because(rest.filter(it => it.isUnconfirmed), 'Its write was sent, and may take effect.'),
    ...because(rest.filter(it => !it.isUnconfirmed), 'The undo stopped before writing it.'),
    ...because(skipped, 'Its lease or TTL had ended.'),
    ...because(locks, 'It looks like part of a lock or an election.'),
  ];
  let title = missing.length ? 'The undo left out some keys' : 'The undo is complete';
  if (rest.length || failed.length) title = 'The undo is incomplete';
  return openDialog({
    title,
    body: [
      h('p', {}, `Restored ${plural(restored, 'key')}.`,
        skipped.length > 0 && ` Skipped ${plural(skipped.length, 'key')} whose lease or TTL ended.`,
        restored > 0 && ` Revision ${revision} has the state before this undo.`),
      rest.length > 0 && notice('warn',
        `It stopped with ${plural(rest.length, 'key')} left. To finish, undo to revision ${to}`
        + ' again. The new preview also lists what others have written since; to keep that, run'
        + ` quoratectl undo with --to ${to} --until ${revision}.`),
      (skipped.length > 0 || failed.some(([, outcome]) => outcome === 'expired')) && notice('info',
        `To get keys whose lease or TTL has ended, undo to revision ${to} again, and choose to`
        + ' restore them.'),
      locks.length > 0 && lockAdvice(plan),
      ...(missing.length ? missingKeys(missing) : []),
    ],
    action: 'Close', isReport: true, isWide: missing.length > 0,
  });
}

/** @param {Step} step @param {Outcome} outcome */
function failure({ isUnconfirmed }, outcome) {
  if (!isUnconfirmed || outcome === 'lost') return REASONS[outcome];
  return `${REASONS[outcome]} An unconfirmed write may have restored it before that.`;
}

/** @param {Plan} plan */
function lockAdvice({ prefix, to, revision, locks }) {
  const isPlain = /^[\w/][\w/.:-]*$/.test(prefix);
  const word = isPlain ? prefix : `$'${escapeBytes(prefix).replaceAll("'", "\\'")}'`;
  return notice('info',
    h('p', {}, `Left ${plural(locks.length, 'key')} of locks or elections unchanged. If these are `,
      'ordinary keys, such as registrations, undo them with:'),
    h('code', {}, `quoratectl undo ${word} --to ${to} --until ${revision} --include-locks`));
}

/** @param {{key: Bytes, reason: string}[]} missing */
function missingKeys(missing) {
  const list = h('div', 'plan');
  const pages = pager(PAGE_KEYS, render);
  function render() {
    fill(list, ...pages.page(missing).map(({ key, reason }) =>
      h('p', {}, h('code', {}, keyLabel(key)), ' ', h('span', 'muted', reason))));
  }
  render();
  return [h('strong', {}, `Not restored: ${plural(missing.length, 'key')}`), list, pages.element];
}
