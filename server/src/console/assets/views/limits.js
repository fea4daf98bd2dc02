// The rules of `quoratectl limit` beside their use, and the dialogs that edit them.

import { access } from '../api/access.js';
import { removeLimit, setLimit } from '../api/usage.js';
import { toText, unescapeBytes } from '../lib/bytes.js';
import { badge, button, field, h } from '../lib/dom.js';
import { number, size } from '../lib/format.js';
import { openDialog } from './dialog.js';
import { row, table } from './panel.js';

/** @import { Limit, LimitField, LimitUse, Subject } from '../api/types.js' */

/** @type {[string, LimitField, LimitUse, (value: number) => string][]} */
const COLUMNS = [
  ['Size', 'bytes', 'usedBytes', size], ['Keys', 'keys', 'usedKeys', number],
  ['Calls/s', 'callsPerSecond', 'usedCallsPerSecond', number],
  ['Bytes/s', 'bytesPerSecond', 'usedBytesPerSecond', size],
];
const UNITS = ['', 'KiB', 'MiB', 'GiB', 'TiB'];

/** @param {Limit} rule */
const ruleName = ({ prefix, user }) => (user ? `user ${user}` : `prefix ${prefix}`);

/** @param {string} kind @param {string} name Escaped. @returns {Subject} */
const subjectOf = (kind, name) => (kind === 'user'
  ? { user: toText(unescapeBytes(name)) } : { prefix: btoa(unescapeBytes(name)) });

/**
 * @param {Limit[]} rules @param {() => unknown} onChange
 * @param {string} prefix What a new rule starts with, escaped.
 */
export function limitTable(rules, onChange, prefix = '') {
  if (!rules.length && !access.isRoot) return undefined;
  /** @param {string} text @param {() => Promise<boolean>} dialog */
  const action = (text, dialog) => button(text, async () => await dialog() && onChange());
  const rows = rules.map(rule => {
    const element = row(
      h('span', 'mono', ruleName(rule)), ...COLUMNS.map(column => cell(rule, column)),
      number(rule.waiting), number(rule.refused),
      access.isRoot && h('div', 'actions',
        action('Edit', () => editLimit(rule, prefix)),
        action('Remove', () => confirmRemove(rule))));
    // `patch` keeps a row that looks the same, and its handlers must not have older limits.
    element.dataset.limits = COLUMNS.map(([, name]) => rule[name]).join();
    return element;
  });
  const columns = ['Rule', ...COLUMNS.map(([name]) => name), 'Waiting', 'Refused', ''];
  return h('section', { className: 'card usage', ariaLabel: 'Limits' },
    h('header', {}, h('h2', {}, 'Limits'),
      access.isRoot && action('New limit', () => editLimit(undefined, prefix))),
    rows.length > 0 && h('div', 'scroll', table(columns, h('tbody', {}, ...rows))));
}

/** @param {Limit} rule @param {typeof COLUMNS[number]} column */
function cell(rule, [, name, use, format]) {
  const [limit, used] = [rule[name], rule[use]];
  if (limit === null) return '–';
  const text = `${used === null ? '?' : format(used)} / ${format(limit)}`;
  return (used ?? 0) >= 0.9 * limit ? badge(text, 'warn') : text;
}

/** @param {Limit | undefined} rule @param {string} prefix */
function editLimit(rule, prefix) {
  const kind = h('select', {},
    h('option', { value: 'prefix' }, 'Prefix'), h('option', { value: 'user' }, 'User'));
  kind.value = rule?.user ? 'user' : 'prefix';
  const name = h('input', {
    className: 'mono', required: true, value: rule?.prefix ?? rule?.user ?? prefix,
  });
  const inputs = COLUMNS.map(([, limit, , format]) => h('input', {
    defaultValue: toAmount(rule?.[limit] ?? null, format === size),
    placeholder: format === size ? 'No limit, or as 64 MiB' : 'No limit',
  }));
  const fields = inputs.map((input, at) => field(COLUMNS[at][0], input));
  kind.onchange = () => {
    for (const quota of inputs.slice(0, 2)) quota.disabled = kind.value === 'user';
  };
  kind.dispatchEvent(new Event('change'));
  const edited = () => inputs.filter(it => !it.disabled && it.value !== it.defaultValue);
  return openDialog({
    title: rule ? 'Edit limit' : 'New limit',
    body: [
      rule ? h('code', {}, ruleName(rule))
        : h('div', 'fields', field('Applies to', kind), field('Name', name)),
      h('div', 'fields', ...fields.slice(2)), h('div', 'fields', ...fields.slice(0, 2)),
      h('p', 'muted', 'Rates count per member, and delay requests. Writes beyond the size or the '
        + 'keys of a prefix are refused.'),
    ],
    action: 'Save',
    isDirty: () => edited().length > 0,
    onSubmit: () => setLimit(subjectOf(kind.value, name.value), Object.fromEntries(
      edited().map(input => [COLUMNS[inputs.indexOf(input)][1], parseAmount(input)]))),
  });
}

/** Uses a unit only if that is exact. @param {number | null} value @param {boolean} isSize */
function toAmount(value, isSize) {
  if (!value || !isSize) return `${value ?? ''}`;
  const power = UNITS.findLastIndex((_, at) => value % 1024 ** at === 0);
  return `${value / 1024 ** power} ${UNITS[power]}`.trim();
}

/** @param {HTMLInputElement} input */
function parseAmount({ value, ariaLabel }) {
  if (!value.trim()) return null;
  const [, digits, unit] = /^\s*([\d.]+)\s*(\w*)\s*$/.exec(value) ?? [];
  const power = UNITS.findIndex(it => it.toLowerCase() === unit?.toLowerCase());
  const amount = Math.floor(Number(digits) * 1024 ** power);
  if (power >= 0 && Number.isSafeInteger(amount)) return amount;
  throw new Error(`${ariaLabel} must be a number. A size may end in KiB, MiB, GiB or TiB.`);
}

/** @param {Limit} rule */
function confirmRemove(rule) {
  const subject = subjectOf(rule.user ? 'user' : 'prefix', rule.user ?? rule.prefix ?? '');
  return openDialog({
    title: 'Remove this limit?',
    body: [h('code', {}, ruleName(rule))],
    action: 'Remove', isDangerous: true,
    onSubmit: () => removeLimit(subject),
  });
}
