// Renders a value. A large one is cut at first, which keeps the page responsive.

import { readableForm } from '../api/readable.js';
import { FORMATS, boundary, detectFormat, toArray } from '../lib/bytes.js';
import { badge, button, h, notice } from '../lib/dom.js';
import { message, size } from '../lib/format.js';
import { encryption } from '../lib/kubernetes.js';
import { keyed, patch, retained } from '../lib/patch.js';

/** @import { Bytes } from '../lib/bytes.js' */

const PREVIEW_BYTES = 32 * 1024;

/** @param {Bytes} value */
export function valueBlock(value) {
  const view = new ValueView();
  view.show(value);
  return view.element;
}

/** Shows the readable form if there is one, with a switch to the bytes. */
export class ValueView {
  element = retained(h('div', 'value'));
  #value = '';
  /** @type {import('../api/readable.js').Readable | undefined} */
  #readable;
  /** The readable form's text, once it is ready. @type {Bytes | undefined} */
  #formatted;
  #error = '';
  #isRaw = false;
  #isWhole = false;

  /**
   * Keeps the user's choices, and the old value until the new one is ready.
   * @param {Bytes} value
   */
  async show(value) {
    const readable = this.#readable = readableForm(value);
    this.#value = value;
    let [formatted, error] = [/** @type {Bytes | undefined} */ (undefined), ''];
    if (readable) {
      if (!this.element.hasChildNodes()) patch(this.element, h('pre', {}, 'Loading…'));
      try {
        formatted = await readable.text();
      } catch (failure) {
        error = message(failure);
      }
      if (readable !== this.#readable) return;
    }
    [this.#formatted, this.#error] = [formatted, error];
    this.#render();
  }

  #render() {
    const [value, readable] = [this.#value, this.#readable];
    const formatted = this.#isRaw ? undefined : this.#formatted;
    const bytes = formatted ?? value;
    const format = FORMATS[detectFormat(bytes)];
    // The limit applies to the stored size, so that indentation alone cuts no value.
    const isCut = !this.#isWhole && Math.min(value.length, bytes.length) > PREVIEW_BYTES;
    const caption = [formatted ? readable?.format : format.name, size(value.length)];
    const part = `the first ${size(PREVIEW_BYTES)}${formatted ? ' of the formatted text' : ''}`;
    if (isCut) caption.push(`showing ${part}`);
    const toggle = button(formatted ? 'Raw' : 'Formatted', () => {
      this.#isRaw = formatted !== undefined;
      this.show(this.#value);
    }, 'quiet');
    const showAll = button('Show all', () => {
      this.#isWhole = true;
      this.#render();
      this.element.querySelector('pre')?.focus({ preventScroll: true });
    }, 'quiet');
    patch(this.element,
      h('header', {}, h('span', 'muted', caption.join(' · ')),
        isCut && keyed('all', showAll), readable && keyed('form', toggle),
        button('Download', () => download(value), 'quiet')),
      ...this.#notes(),
      h('pre', { tabIndex: 0 },
        format.show(isCut ? bytes.slice(0, boundary(bytes, PREVIEW_BYTES, -1)) : bytes)));
  }

  #notes() {
    const [object, cipher] = [this.#readable?.object, encryption(this.#value)];
    return [
      object && h('p', 'object', badge(object.kind, 'info'), ' ', h('strong', 'mono', object.name)),
      cipher && notice('info', h('strong', {}, 'Encrypted at rest.'),
        ` Kubernetes used the provider ${cipher.provider} and the key ${cipher.key}. `,
        'Read the object with kubectl.'),
      this.#error && notice('warn', this.#error),
    ];
  }
}

/** @param {Bytes} value */
function download(value) {
  const blob = new Blob([toArray(value)], { type: 'application/octet-stream' });
  const href = URL.createObjectURL(blob);
  h('a', { href, download: 'value' }).click();
  setTimeout(() => URL.revokeObjectURL(href), 10_000);
}
