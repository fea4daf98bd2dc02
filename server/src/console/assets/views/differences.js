// Renders the differences between two values. Whatever is left out for its length can be expanded.

import { readableForm } from '../api/readable.js';
import { boundary, escapeBytes } from '../lib/bytes.js';
import { diff, diffLine } from '../lib/diff.js';
import { button, h } from '../lib/dom.js';
import { plural } from '../lib/format.js';
import { encryption } from '../lib/kubernetes.js';

/** @import { Bytes } from '../lib/bytes.js' */

const PAGE_ROWS = 400;
const CONTEXT_LINES = 2;
const UNCHANGED_BYTES_MAX = 400;
const CHANGED_BYTES_MAX = 2000;

/** Compares the readable forms if they differ, or else the bytes. @param {Bytes[]} values */
export function diffBlock(...values) {
  const [before, after] = values;
  if (before === after) return h('p', 'muted', 'The values are identical.');
  const block = h('div', { className: 'diff', tabIndex: 0 });
  /** @param {Bytes[]} pair */
  const show = pair => {
    const [a, b] = pair.map(value => (value ? value.split('\n') : []));
    block.append(...page(diffRows(a, b)));
  };
  const forms = values.map(readableForm);
  if (values.every((value, at) => !value || forms[at])) {
    Promise.all(forms.map(form => form?.text() ?? '')).catch(() => values)
      .then(texts => show(texts[0] === texts[1] ? values : texts));
  } else if (values.every(value => !value || encryption(value))) {
    block.append(h('div', 'muted', 'Encrypted at rest, so the differences cannot be shown.'));
  } else {
    show(values);
  }
  return block;
}

/** The next rows, and a button for the rest. @param {Iterator<Node>} rows @returns {Node[]} */
function page(rows) {
  const shown = [];
  for (let row = rows.next(); !row.done; row = rows.next()) {
    if (shown.length < PAGE_ROWS) {
      shown.push(row.value);
    } else {
      const { value } = row;
      return [...shown, expander('Show further lines', () => [value, ...page(rows)])];
    }
  }
  return shown;
}

/** @param {Bytes[]} before @param {Bytes[]} after */
function* diffRows(before, after) {
  for (const { same, removed, added } of diff(before, after)) {
    const hidden = same.slice(CONTEXT_LINES, -CONTEXT_LINES);
    if (hidden.length > 1) {
      yield* contextRows(same.slice(0, CONTEXT_LINES));
      yield expander(plural(hidden.length, 'unchanged line'), () => page(contextRows(hidden)));
    }
    yield* contextRows(same.slice(hidden.length > 1 ? -CONTEXT_LINES : 0));
    for (const [at, line] of removed.entries()) {
      yield h('del', {}, ...highlight(line, added[at], 'removed'));
    }
    for (const [at, line] of added.entries()) {
      yield h('ins', {}, ...highlight(removed[at], line, 'added'));
    }
  }
}

/** @param {Bytes[]} lines */
function* contextRows(lines) {
  for (const line of lines) yield h('div', {}, ...clip(line, 'unchanged'));
}

/**
 * Shows one side of a pair of lines, and marks the parts that differ.
 * @param {Bytes | undefined} before @param {Bytes | undefined} after
 * @param {'removed' | 'added'} side
 */
function highlight(before, after, side) {
  if (before === undefined || after === undefined) return clip(before ?? after ?? '', 'changed');
  return diffLine(before, after).flatMap(hunk => [
    ...clip(hunk.same, 'unchanged'),
    hunk[side] && h('mark', {}, ...clip(hunk[side], 'changed')),
  ]);
}

/** Folds the middle of a long span. @param {Bytes} bytes @param {'changed' | 'unchanged'} kind */
function clip(bytes, kind) {
  const text = (start = 0, end = bytes.length) => escapeBytes(bytes.slice(start, end), '\t\\');
  const max = kind === 'changed' ? CHANGED_BYTES_MAX : UNCHANGED_BYTES_MAX;
  if (bytes.length <= max) return [text()];
  const [start, end] = [boundary(bytes, max / 4, -1), boundary(bytes, bytes.length - max / 4, 1)];
  const middle = expander(plural(end - start, `${kind} byte`), () => [text(start, end)]);
  return [text(0, start), middle, text(end)];
}

/**
 * A button that is replaced by its content.
 * @param {string} text @param {() => (Node | string)[]} content
 */
function expander(text, content) {
  const element = button(`… ${text} …`, () => {
    const block = element.closest('.diff');
    if (block instanceof HTMLElement) block.focus({ preventScroll: true });
    element.replaceWith(...content());
  }, 'quiet');
  return element;
}
