// Renders values and their differences, within size limits that keep the page responsive.

import { readableForm } from '../api/readable.js';
import { FORMATS, boundary, detectFormat, label, toArray } from '../lib/bytes.js';
import { commonEnds, diff } from '../lib/diff.js';
import { badge, button, fill, h, notice } from '../lib/dom.js';
import { message, plural, size } from '../lib/format.js';
import { encryption } from '../lib/kubernetes.js';

/** @import { Bytes } from '../lib/bytes.js' */

const PREVIEW_BYTES = 32 * 1024;
const DIFF_ROWS_MAX = 400;
const SPAN_LENGTH_MAX = 400;
const CONTEXT_LINES = 2;

/** Shows the readable form if there is one, with a switch to the bytes. @param {Bytes} value */
export function valueBlock(value) {
  const readable = readableForm(value);
  const [caption, text, warning] = [h('span', 'muted'), h('pre', { tabIndex: 0 }), h('div')];
  let isRaw = !readable;
  const toggle = button('', () => {
    isRaw = !isRaw;
    render();
  }, 'quiet');

  /** @param {Bytes} bytes @param {string} [name] */
  function show(bytes, name) {
    const format = FORMATS[detectFormat(bytes)];
    const cut = bytes.length > PREVIEW_BYTES ? ` · showing the first ${size(PREVIEW_BYTES)}` : '';
    fill(caption, `${name ?? format.name} · ${size(value.length)}${cut}`);
    fill(text, format.show(bytes.slice(0, boundary(bytes, PREVIEW_BYTES, -1))));
  }

  function render() {
    toggle.textContent = isRaw ? 'Formatted' : 'Raw';
    fill(warning);
    if (isRaw || !readable) return show(value);
    fill(text, 'Loading…');
    readable.text().then(bytes => isRaw || show(bytes, readable.format), error => {
      isRaw = true;
      render();
      fill(warning, notice('warn', message(error)));
    });
  }

  render();
  const [object, cipher] = [readable?.object, encryption(value)];
  return h('div', 'value',
    h('header', {},
      caption, readable && toggle, button('Download', () => download(value), 'quiet')),
    object && h('p', 'object', badge(object.kind, 'info'), ' ', h('strong', 'mono', object.name)),
    cipher && notice('info', h('strong', {}, 'Encrypted at rest.'),
      ` Kubernetes used the provider ${cipher.provider} and the key ${cipher.key}. `,
      'Read the object with kubectl.'),
    warning, text);
}

/** @param {Bytes} value */
function download(value) {
  const blob = new Blob([toArray(value)], { type: 'application/octet-stream' });
  const href = URL.createObjectURL(blob);
  h('a', { href, download: 'value' }).click();
  setTimeout(() => URL.revokeObjectURL(href), 10_000);
}

/** Compares the readable forms if they differ, or else the bytes. @param {Bytes[]} values */
export function diffBlock(...values) {
  const [before, after] = values;
  if (before === after) return h('p', 'muted', 'The values are identical.');
  const block = h('div', { className: 'diff', tabIndex: 0 });
  const forms = values.map(readableForm);
  if (values.every((value, at) => !value || forms[at])) {
    Promise.all(forms.map(form => form?.text() ?? '')).catch(() => values)
      .then(([a, b]) => (a === b ? fillDiff(block, before, after) : fillDiff(block, a, b)));
  } else if (values.every(value => !value || encryption(value))) {
    block.append(h('div', 'muted', 'Encrypted at rest, so the differences cannot be shown.'));
  } else {
    fillDiff(block, before, after);
  }
  return block;
}

/** @param {HTMLElement} block @param {Bytes} before @param {Bytes} after */
function fillDiff(block, before, after) {
  const [a, b] = [before, after].map(value => (value ? value.split('\n') : []));
  let count = 0;
  for (const row of diffRows(a, b)) {
    if (++count > DIFF_ROWS_MAX) {
      block.append(h('div', 'muted', '… further differences are not shown'));
      break;
    }
    block.append(row);
  }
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
