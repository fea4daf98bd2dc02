// Renders values and their differences, within size limits that keep the page responsive.

import { FORMATS, boundary, detectFormat, label, toArray } from '../lib/bytes.js';
import { commonEnds, diff } from '../lib/diff.js';
import { button, h } from '../lib/dom.js';
import { plural, size } from '../lib/format.js';

/** @import { Bytes } from '../lib/bytes.js' */

const PREVIEW_BYTES = 32 * 1024;
const DIFF_ROWS_MAX = 400;
const SPAN_LENGTH_MAX = 400;
const CONTEXT_LINES = 2;

/** @param {Bytes} value */
export function valueBlock(value) {
  const format = FORMATS[detectFormat(value)];
  const cut = value.length > PREVIEW_BYTES ? ` · showing the first ${size(PREVIEW_BYTES)}` : '';
  return h('div', 'value',
    h('header', {},
      h('span', 'muted', `${format.name} · ${size(value.length)}${cut}`),
      button('Download', () => download(value), 'quiet')),
    h('pre', { tabIndex: 0 }, format.show(value.slice(0, boundary(value, PREVIEW_BYTES, -1)))));
}

/** @param {Bytes} value */
function download(value) {
  const blob = new Blob([toArray(value)], { type: 'application/octet-stream' });
  const href = URL.createObjectURL(blob);
  h('a', { href, download: 'value' }).click();
  setTimeout(() => URL.revokeObjectURL(href), 10_000);
}

/** @param {Bytes} before @param {Bytes} after */
export function diffBlock(before, after) {
  if (before === after) return h('p', 'muted', 'The values are identical.');
  const [a, b] = [before, after].map(value => (value ? value.split('\n') : []));
  const block = h('div', { className: 'diff', tabIndex: 0 });
  let count = 0;
  for (const row of diffRows(a, b)) {
    if (++count > DIFF_ROWS_MAX) {
      block.append(h('div', 'muted', '… further differences are not shown'));
      break;
    }
    block.append(row);
  }
  return block;
}

/** @param {Bytes[]} before @param {Bytes[]} after */
function* diffRows(before, after) {
  /** @param {Bytes} line */
  const context = line => h('div', {}, clip(line));
  for (const { same, removed, added } of diff(before, after)) {
    const hidden = same.length - 2 * CONTEXT_LINES;
    if (hidden > 1) {
      yield* same.slice(0, CONTEXT_LINES).map(context);
      yield h('div', 'muted', `… ${plural(hidden, 'unchanged line')}`);
    }
    yield* same.slice(hidden > 1 ? -CONTEXT_LINES : 0).map(context);
    for (const [at, line] of removed.entries()) yield h('del', {}, ...highlight(line, added[at]));
    for (const [at, line] of added.entries()) yield h('ins', {}, ...highlight(line, removed[at]));
  }
}

/** Marks the part of a line that differs. @param {Bytes} line @param {Bytes} [other] */
function highlight(line, other) {
  if (other === undefined) return [clip(line)];
  const [head, tail] = commonEnds(line, other);
  const [start, end] = [boundary(line, head, -1), boundary(line, line.length - tail, 1)];
  const changed = h('mark', {}, clip(line.slice(start, end)));
  return [clip(line.slice(0, start)), changed, clip(line.slice(end))];
}

/** @param {Bytes} bytes */
const clip = bytes => label(bytes, SPAN_LENGTH_MAX, '\t\\');
