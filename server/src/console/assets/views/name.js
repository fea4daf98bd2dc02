// The field for the name of a new key or limit. It stores what was typed, and shows the result
// whenever lists would write that differently.

import { escapeBytes, fromText, fullLabel, unescapeBytes } from '../lib/bytes.js';
import { h } from '../lib/dom.js';
import { patch } from '../lib/patch.js';

/** @param {import('../lib/bytes.js').Bytes} directory The start of the name, if known. */
export function nameInput(directory) {
  const initial = escapeBytes(directory);
  const input = h('input', {
    className: 'mono', value: initial, required: true, spellcheck: false, autocapitalize: 'none',
  });
  const hasEscapes = h('input', {
    type: 'checkbox', checked: initial.includes('\\'), onchange: render,
  });
  const choice = h('label', {}, hasEscapes, 'Read \\xNN as a byte, and \\\\ as one backslash');
  const result = h('p', { role: 'status' });
  const note = h('div', 'muted', result, choice);
  const read = () => (hasEscapes.checked ? unescapeBytes : fromText)(input.value);

  function render() {
    const shown = fullLabel(read());
    choice.hidden = unescapeBytes(input.value) === fromText(input.value);
    note.hidden = choice.hidden && shown === input.value;
    patch(result, 'Lists will show this name as ', h('code', {}, shown));
  }
  input.oninput = render;
  // A path that is typed or pasted from its start replaces the suggested directory.
  input.onbeforeinput = ({ data }) => {
    const isAppended = input.value === initial && input.selectionStart === initial.length;
    if (isAppended && (data?.startsWith('/') || data?.startsWith(initial))) input.select();
  };
  render();
  return { input, note, read };
}
