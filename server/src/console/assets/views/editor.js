// The dialog that creates or edits a key. After a conflict it keeps the input and shows what
// saving again would overwrite.

import { Unconfirmed } from '../api/gateway.js';
import { Conflict, KeyWriter } from '../api/kv.js';
import { keyTtl, shadowedBy } from '../api/v2.js';
import { parseAmount } from '../lib/amount.js';
import { FORMATS, detectFormat, isBinary, isLossless } from '../lib/bytes.js';
import { field, fill, h, notice } from '../lib/dom.js';
import { message } from '../lib/format.js';
import { encryption, protobufObject } from '../lib/kubernetes.js';
import { link } from '../lib/route.js';
import { ask, openDialog } from './dialog.js';
import { diffBlock } from './differences.js';
import { nameInput } from './name.js';

/** @import { Bytes, Format } from '../lib/bytes.js' */

/** @param {Bytes} initialKey @param {import('../api/kv.js').Kv} [original] Absent for a new key. */
export async function openEditor(initialKey, original) {
  if (original && isBinary(original.value) && !await confirmBinary(original.value)) return false;
  const name = nameInput(initialKey);
  name.input.readOnly = original !== undefined;
  const writer = new KeyWriter(keyTtl);
  const value = valueInput(original?.value ?? '');
  value.text.autofocus = original !== undefined;
  const expiry = expiryInput(original !== undefined);
  const conflict = h('div', 'stack');
  const preview = h('div');
  let expected = original;

  function renderPreview() {
    if (!preview.isConnected) return;
    try {
      fill(preview, expected && diffBlock(expected.value, value.read()));
    } catch (error) {
      fill(preview, message(error));
    }
  }
  value.text.addEventListener('input', renderPreview);

  /** @param {HTMLButtonElement} submit */
  async function onSubmit(submit) {
    const [key, bytes, lifetime] = [name.read(), value.read(), expiry.read()];
    if (!expected && !await confirmShadowing(key)) return false;
    try {
      const earlier = await writer.put(key, bytes, expected, lifetime);
      location.hash = link('keys', key);
      return earlier;
    } catch (error) {
      // The notice of an earlier conflict says that nothing was saved.
      if (error instanceof Unconfirmed) fill(conflict);
      if (!(error instanceof Conflict)) throw error;
      if (!original) throw new Error('This key already exists.', { cause: error });
      expected = error.current;
      submit.textContent = expected ? 'Overwrite' : 'Create again';
      const outcome = writer.hasUnconfirmed
        ? 'This attempt changed nothing.' : 'Your text has not been saved.';
      const advice = expected
        ? 'Overwriting would make these changes:'
        : 'The key’s former TTL or lease no longer applies.';
      const alert = notice('bad', h('strong', {}, error.message), ` ${outcome} ${advice}`);
      fill(conflict, alert, preview);
      renderPreview();
      // The differences of structured values are rendered asynchronously.
      requestAnimationFrame(() => conflict.scrollIntoView({ block: 'nearest' }));
      return false;
    }
  }

  return openDialog({
    title: original ? 'Edit key' : 'New key',
    body: [
      field('Key', name.input), !original && name.note, field('Value', value.text),
      h('div', 'fields', field('Format', value.formats), ...expiry.fields), value.errors, conflict,
    ],
    action: original ? 'Save' : 'Create', success: 'The key has been saved.',
    onSubmit, isDirty: value.isDirty, isWide: true,
  });
}

/** @param {Bytes} value */
function confirmBinary(value) {
  let risk = 'This value is not text. The editor shows its bytes with escapes, and any change may '
    + 'make it unreadable for the program that wrote it.';
  if (encryption(value)) {
    risk = 'Kubernetes encrypted this value. After any change, the API server cannot decrypt it, '
      + 'and listing its resource fails. Use kubectl edit instead.';
  } else if (protobufObject(value)) {
    risk = 'This is a Kubernetes object in protobuf. A change can leave the API server unable to '
      + 'decode it, or to list its resource. Use kubectl edit instead.';
  }
  return openDialog({
    title: 'Edit a binary value?', body: [h('p', {}, risk)],
    action: 'Edit anyway', isDangerous: true,
  });
}

/** @param {Bytes} key */
async function confirmShadowing(key) {
  const hidden = await shadowedBy(key);
  return hidden === undefined || ask('Hide a key from v2 clients?', 'Create anyway',
    h('p', {}, h('code', {}, hidden),
      ' is a key. With another key below it, v2 clients will see a directory instead.'));
}

/** A text area with a format selector that never changes the bytes. @param {Bytes} initial */
function valueInput(initial) {
  let format = detectFormat(initial);
  let isDirty = false;
  const text = h('textarea', {
    value: FORMATS[format].show(initial), rows: 10, spellcheck: false,
    oninput: () => { isDirty = true; },
  });
  const errors = h('div');
  const formats = h('select', {}, ...Object.entries(FORMATS).map(([value, { name }]) =>
    h('option', { value, selected: value === format }, name)));
  const read = () => FORMATS[format].parse(text.value);
  formats.onchange = () => {
    const wanted = /** @type {Format} */ (formats.value);
    try {
      const bytes = read();
      if (!isLossless(bytes, wanted)) throw new Error('That format would change the value.');
      text.value = FORMATS[wanted].show(bytes);
      format = wanted;
      fill(errors);
    } catch (error) {
      formats.value = format;
      fill(errors, notice('warn', message(error)));
    }
  };
  return { text, formats, errors, read, isDirty: () => isDirty };
}

/** @param {boolean} exists */
function expiryInput(exists) {
  const mode = h('select', {},
    exists && h('option', { value: 'keep' }, 'Keep as it is'),
    h('option', { value: 'never' }, 'Never'),
    h('option', { value: 'ttl' }, 'After a TTL'));
  const seconds = h('input', { inputMode: 'numeric', required: true, disabled: true });
  mode.onchange = () => { seconds.disabled = mode.value !== 'ttl'; };
  /** @returns {import('../api/kv.js').Expiry} */
  function read() {
    if (mode.value === 'keep' || mode.value === 'never') return mode.value;
    const ttl = parseAmount('The TTL', seconds.value, 'count');
    if (!ttl) throw new Error('The TTL must be at least 1 second.');
    return ttl;
  }
  return { fields: [field('Expiry', mode), field('TTL in seconds', seconds)], read };
}
