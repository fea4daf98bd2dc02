// The rules of `quoratectl limit` beside their use, and the dialogs that edit them.

import { access } from '../api/access.js';
import { Unconfirmed } from '../api/gateway.js';
import { readLimits, removeLimit, setLimit } from '../api/usage.js';
import { Accounts } from '../api/users.js';
import { exactSize, parseAmount } from '../lib/amount.js';
import { fromText, fullLabel, toText, unescapeBytes } from '../lib/bytes.js';
import { badge, button, field, h } from '../lib/dom.js';
import { number, size } from '../lib/format.js';
import { keyed } from '../lib/patch.js';
import { ask, openDialog } from './dialog.js';
import { nameInput } from './name.js';
import { row, table } from './panel.js';

/** @import { EarlierAttempt } from '../api/gateway.js' */
/** @import { Limit, LimitField, LimitUse, MemberLoad, Subject } from '../api/types.js' */
/** @import { Bytes } from '../lib/bytes.js' */
/** @typedef {{title: string, name: LimitField, use: LimitUse, kind: 'count' | 'size'}} Column */
/** @typedef {Map<Column, number | null>} Changes `null` lifts a limit. */
/** @typedef {{subject: Subject, changes: Changes, before?: Limit}} Attempt */

/** @type {Column[]} */
const COLUMNS = [
  { title: 'Size', name: 'bytes', use: 'usedBytes', kind: 'size' },
  { title: 'Keys', name: 'keys', use: 'usedKeys', kind: 'count' },
  { title: 'Calls/s', name: 'callsPerSecond', use: 'usedCallsPerSecond', kind: 'count' },
  { title: 'Bytes/s', name: 'bytesPerSecond', use: 'usedBytesPerSecond', kind: 'size' },
];

/**
 * @param {MemberLoad[]} members @param {() => unknown} onChange
 * @param {() => Bytes} prefix What a new rule starts with.
 */
export function limitTable(members, onChange, prefix = () => '') {
  const rules = mergeLimits(members.flatMap(it => it.report?.limits ?? []));
  if (!rules.length && !access.isRoot) return undefined;
  const columns = COLUMNS.filter(({ name }) => rules.some(rule => rule[name] !== null));
  const titles = ['Rule', ...columns.map(it => it.title), 'Waiting', 'Refused', ''];
  /** @param {string} text @param {() => Promise<boolean>} dialog */
  const action = (text, dialog) => button(text, async () => await dialog() && onChange());
  const rows = rules.map(rule => {
    // Events and metrics name a rule by its number.
    const element = row(
      h('span', 'mono', ruleName(rule), h('span', 'muted', `  rule ${rule.id}`)),
      ...columns.map(column => cell(rule, column)), number(rule.waiting), number(rule.refused),
      access.isRoot && h('div', 'actions',
        action('Edit', () => editLimit(rule, '')), action('Remove', () => confirmRemove(rule))));
    // A narrow screen shows each title beside its value.
    for (const [at, it] of [...element.cells].entries()) {
      if (at) keyed(titles[at], it);
      if (it.textContent === '–') it.className = 'unset';
    }
    return keyed(ruleName(rule), element);
  });
  return h('section', { className: 'card usage limits', ariaLabel: 'Limits' },
    h('header', {}, h('h2', {}, 'Limits'),
      access.isRoot && action('New limit', () => editLimit(undefined, prefix()))),
    rows.length > 0 && h('div', 'scroll', table(titles, h('tbody', {}, ...rows))));
}

/** A rate counts per member, so its use is the highest. @param {Limit[]} all */
const mergeLimits = all => [...Map.groupBy(all, ruleName).values()].map(parts => ({
  ...parts[0],
  usedCallsPerSecond: Math.max(...parts.map(it => it.usedCallsPerSecond ?? 0)),
  usedBytesPerSecond: Math.max(...parts.map(it => it.usedBytesPerSecond ?? 0)),
  waiting: parts.reduce((sum, it) => sum + it.waiting, 0),
  refused: parts.reduce((sum, it) => sum + it.refused, 0),
}));

/** @param {Limit} rule */
const ruleName = ({ prefix, user }) => (user ? `user ${user}` : `prefix ${prefix}`);

/** @param {boolean} isUser @param {Bytes} name @returns {Subject} */
const toSubject = (isUser, name) => (isUser ? { user: toText(name) } : { prefix: btoa(name) });

/** @param {Limit} rule */
const subjectOf = ({ prefix = '', user }) => toSubject(!!user, unescapeBytes(user ?? prefix));

/** @param {Subject} subject */
const subjectName = subject => ('user' in subject
  ? `user ${fullLabel(fromText(subject.user))}` : `prefix ${fullLabel(atob(subject.prefix))}`);

/** @param {Subject} a @param {Subject} b */
const isSameSubject = (a, b) => JSON.stringify(a) === JSON.stringify(b);

/** @param {Subject} subject */
const readRule = async subject =>
  (await readLimits()).find(it => isSameSubject(subjectOf(it), subject));

/** @param {Limit} rule @param {Column} column */
function cell(rule, { name, use, kind }) {
  const [limit, used, format] = [rule[name], rule[use], kind === 'size' ? size : number];
  if (limit === null) return '–';
  const text = `${used === null ? '?' : format(used)} / ${format(limit)}`;
  return (used ?? 0) >= 0.9 * limit ? badge(text, 'warn') : text;
}

/** @param {number | null} value @param {Column} column */
function exact(value, { kind }) {
  if (value === null) return '';
  return kind === 'size' ? exactSize(value) : `${value}`;
}

/** @param {Limit | undefined} rule @param {Bytes} prefix */
function editLimit(rule, prefix) {
  const kind = h('select', {},
    h('option', { value: 'prefix' }, 'Prefix'), h('option', { value: 'user' }, 'User'));
  kind.value = rule?.user ? 'user' : 'prefix';
  const name = nameInput(prefix);
  const inputs = COLUMNS.map(column => h('input', {
    defaultValue: exact(rule?.[column.name] ?? null, column),
    placeholder: column.kind === 'size' ? 'No limit, or as 64 MiB' : 'No limit',
  }));
  const fields = inputs.map((input, at) => field(COLUMNS[at].title, input));
  const suggestion = name.input.value;
  kind.onchange = () => {
    if (kind.value === 'user' && name.input.value === suggestion) name.input.value = '';
    for (const quota of inputs.slice(0, 2)) quota.disabled = kind.value === 'user';
  };
  kind.dispatchEvent(new Event('change'));
  const edited = () => inputs.filter(it => !it.disabled && it.value !== it.defaultValue);
  const writer = new LimitWriter(rule);

  async function onSubmit() {
    const subject = rule ? subjectOf(rule) : toSubject(kind.value === 'user', name.read());
    /** @type {Changes} */
    const changes = new Map(edited().map(input => {
      const column = COLUMNS[inputs.indexOf(input)];
      const isLifted = ['', 'none'].includes(input.value.trim());
      return [column, isLifted ? null : parseAmount(column.title, input.value, column.kind)];
    }));
    return writer.save(subject, changes);
  }

  return openDialog({
    title: rule ? 'Edit limit' : 'New limit',
    body: [
      rule ? h('code', {}, ruleName(rule))
        : h('div', 'fields', field('Applies to', kind), field('Name', name.input)),
      !rule && name.note,
      h('div', 'fields', ...fields.slice(2)), h('div', 'fields', ...fields.slice(0, 2)),
      h('p', 'muted', 'Rates count per member, and delay requests. Writes beyond the size or the '
        + 'keys of a prefix are refused.'),
    ],
    action: 'Save', success: 'The limit has been saved.',
    isDirty: () => edited().length > 0, onSubmit,
  });
}

/** Makes the attempts of one dialog to save a rule. */
class LimitWriter {
  /** The attempts that may have been applied. @type {Attempt[]} */
  #unconfirmed = [];
  #rule;

  /** @param {Limit | undefined} rule The rule that is edited; undefined for a new one. */
  constructor(rule) {
    this.#rule = rule;
  }

  /**
   * Returns false if the user declines a question, or else what the unconfirmed attempts did, as
   * far as that differs from this one.
   * @param {Subject} subject @param {Changes} edits The fields that the user has changed.
   */
  async save(subject, edits) {
    const attempts = this.#unconfirmed.filter(it => isSameSubject(it.subject, subject));
    const current = this.#rule && !attempts.length ? this.#rule : await readRule(subject);
    const before = attempts.length ? attempts[0].before : current;
    // A field that is back at its initial text must undo what an earlier attempt sent for it.
    /** @type {Changes} */
    const changes = new Map(edits);
    for (const column of attempts.flatMap(it => [...it.changes.keys()])) {
      if (!changes.has(column)) changes.set(column, before?.[column.name] ?? null);
    }
    const isOwn = attempts.some(it => isResultOf(it, current));
    if (!this.#rule && current && (before || !isOwn)) {
      if (!await confirmChange(current, changes)) return false;
    } else if (!this.#rule && !attempts.length && !await confirmSubject(subject)) {
      return false;
    }
    const attempt = { subject, changes, before };
    await this.#send(attempt);
    const earlier = await this.#otherAttempts(subject);
    if (isOwn && !isResultOf(attempt, current)) {
      earlier.push({ name: subjectName(subject), outcome: 'replaced' });
    }
    return earlier;
  }

  /** @param {Attempt} attempt */
  async #send(attempt) {
    const limits = [...attempt.changes].map(([column, value]) => [column.name, value]);
    try {
      await setLimit(attempt.subject, Object.fromEntries(limits));
    } catch (error) {
      if (error instanceof Unconfirmed) this.#unconfirmed.push(attempt);
      throw error;
    }
  }

  /** @param {Subject} saved @returns {Promise<EarlierAttempt[]>} */
  #otherAttempts(saved) {
    const others = this.#unconfirmed.filter(it => !isSameSubject(it.subject, saved));
    const byName = Map.groupBy(others, it => subjectName(it.subject));
    return Promise.all([...byName].map(async ([name, attempts]) => {
      const rule = await readRule(attempts[0].subject).catch(() => undefined);
      const remains = rule && attempts.some(it => isResultOf(it, rule));
      return { name, outcome: remains ? 'remains' : 'unknown' };
    }));
  }
}

/** @param {Attempt} attempt @param {Limit | undefined} rule */
const isResultOf = ({ changes, before }, rule) => COLUMNS.every(column => {
  const expected = changes.has(column) ? changes.get(column) : before?.[column.name];
  return (rule?.[column.name] ?? null) === (expected ?? null);
});

/** Asks if a new rule may not apply to what the user has in mind. @param {Subject} subject */
async function confirmSubject(subject) {
  if ('prefix' in subject) {
    return !atob(subject.prefix).includes('*')
      || ask('Use * as an ordinary character?', 'Save anyway',
        h('p', {}, 'A prefix is not a pattern. To limit the keys below /app/, enter /app/.'));
  }
  return await new Accounts().rolesOf(subject.user) !== undefined
    || ask('Limit a user that does not exist?', 'Save anyway',
      h('p', {}, 'There is no ', h('code', {}, subjectName(subject)), '. The limit will apply to ',
        'a client certificate with exactly this name, or to such a user once it is added.'));
}

/**
 * Asks before a new rule changes an existing one.
 * @param {Limit} existing @param {Changes} changes
 */
function confirmChange(existing, changes) {
  const rows = COLUMNS.filter(it => existing[it.name] !== null || changes.has(it)).map(column => {
    const [now, changed] = [existing[column.name], changes.get(column)];
    const values = [now, changed === undefined ? now : changed];
    return row(column.title, ...values.map(value => exact(value, column) || 'No limit'));
  });
  return ask('Change the existing limit?', 'Change it',
    h('p', {}, h('code', {}, ruleName(existing)), ' already has a limit.'),
    table(['', 'Now', 'Afterwards'], h('tbody', {}, ...rows)));
}

/** @param {Limit} rule */
function confirmRemove(rule) {
  return openDialog({
    title: 'Remove this limit?',
    body: [h('code', {}, ruleName(rule))],
    action: 'Remove', success: 'The limit has been removed.', isDangerous: true,
    onSubmit: () => removeLimit(subjectOf(rule)),
  });
}
