// Modal forms, through which every change is made. They live outside the views, so navigation and
// signing in again keep their input.
//
// A dialog stays open until its request has an outcome, and a repeated click or key neither opens
// a second dialog nor confirms something that has only just appeared.

import { Unconfirmed } from '../api/gateway.js';
import { button, fill, h, notice } from '../lib/dom.js';
import { message } from '../lib/format.js';
import { rememberFocus } from '../lib/patch.js';

/** @import { EarlierAttempt } from '../api/gateway.js' */
/** @import { Child } from '../lib/dom.js' */
/**
 * @typedef {object} DialogOptions
 * @property {string} title
 * @property {Child[]} body
 * @property {string} action The label of the submit button.
 * @property {(submit: HTMLButtonElement, canceled: AbortSignal) =>
 *   Promise<false | void | EarlierAttempt[]>} [onSubmit] The dialog stays open if this throws or
 *   returns false. It reports the earlier attempts that this returns.
 * @property {string} [success] Reported if the user has tried to cancel a request that succeeds.
 * @property {() => boolean} [isDirty] Whether closing would lose input.
 * @property {boolean} [isDangerous]
 * @property {boolean} [isWide]
 * @property {boolean} [isReport] Omits the Cancel button, and may open above another dialog.
 * @property {boolean} [mayStack] Whether it may open above another dialog.
 */

/** A new question can be confirmed once the user has not tried to submit for this long. */
const READING_MS = 1000;

/** @type {Record<EarlierAttempt['outcome'], string>} */
const EARLIER_OUTCOMES = {
  replaced: 'had taken effect. This one has replaced it.',
  remains: 'took effect too, and has not been undone.',
  unknown: 'may have taken effect, or may still do so. Check it afterwards.',
};

/** The open dialogs. @type {Set<Dialog>} */
const shown = new Set();

/** Resolves to whether the form was submitted. @param {DialogOptions} options */
export async function openDialog(options) {
  const mayStack = options.mayStack || options.isReport;
  if ([...shown].some(it => !mayStack || it.title === options.title)) return false;
  return new Dialog(options).show();
}

/**
 * Asks for a confirmation above the dialog that is open.
 * @param {string} title @param {string} action @param {Child[]} body
 */
export const ask = (title, action, ...body) =>
  openDialog({ title, body, action, isDangerous: true, mayStack: true });

class Dialog {
  title;
  #options;
  #element;
  #submit;
  #status = h('div');
  /** Present while a request is running. @type {AbortController | undefined} */
  #request;
  /** Whether a request has failed in a way that leaves its outcome unknown. */
  #isUnconfirmed = false;
  #readingTimer = 0;

  /** @param {DialogOptions} options */
  constructor(options) {
    const { title, body, action, isDangerous = false, isWide, isReport } = options;
    this.title = title;
    this.#options = options;
    this.#submit = h('button', isDangerous ? 'primary danger' : 'primary', action);
    const cancel = button('Cancel', () => {});
    cancel.autofocus = isDangerous;
    // The second click of a double click was meant for whatever was here before.
    cancel.onclick = event => { if (event.detail < 2) this.#dismiss(); };
    this.#submit.onclick = event => event.detail < 2;
    const actions = h('div', 'actions', !isReport && cancel, this.#submit);
    const form = h('form', 'stack',
      h('h2', {}, title), ...body, h('footer', 'stack', this.#status, actions));
    form.onsubmit = event => {
      event.preventDefault();
      this.#onSubmit();
    };
    // Text that is typed during a request would be lost when the request succeeds.
    form.onbeforeinput = event => { if (this.#request) event.preventDefault(); };
    form.oninput = () => { if (!this.#request) this.#setReady(true); };
    this.#element = h('dialog', { className: isWide ? 'wide' : '', ariaLabel: title }, form);
    this.#element.onkeydown = event => this.#onKey(event, form);
    this.#element.oncancel = event => {
      event.preventDefault();
      this.#dismiss();
    };
  }

  async show() {
    const element = this.#element;
    /** @param {Event} event */
    const keepPage = event => {
      if (this.#request || this.#options.isDirty?.()) event.preventDefault();
    };
    // The key that has submitted the dialog below may be pressed again.
    if ([...shown].some(it => it.#request || it.#isUnconfirmed)) this.#waitForReading();
    const restoreFocus = rememberFocus();
    shown.add(this);
    addEventListener('beforeunload', keepPage);
    document.body.append(element);
    do {
      element.showModal();
      await new Promise(resolve => { element.onclose = resolve; });
      // A browser closes a dialog at the second Back gesture, whatever the page wants.
    } while (this.#request);
    removeEventListener('beforeunload', keepPage);
    element.remove();
    shown.delete(this);
    // A refresh may have removed the button that opened the dialog.
    restoreFocus();
    return element.returnValue === 'submitted';
  }

  /** @param {KeyboardEvent} event @param {HTMLFormElement} form */
  #onKey(event, form) {
    if (event.isComposing) return;
    const isEscape = event.key === 'Escape';
    const isShortcut = event.key === 'Enter' && (event.ctrlKey || event.metaKey);
    const isEnter = event.key === 'Enter' && !(event.target instanceof HTMLTextAreaElement);
    if (event.repeat && (isEscape || isShortcut || isEnter)) return event.preventDefault();
    if (isEscape) this.#dismiss();
    else if (isShortcut) form.requestSubmit();
    else return;
    event.preventDefault();
  }

  async #onSubmit() {
    if (this.#request) return;
    if (this.#submit.ariaDisabled) return this.#waitForReading();
    const { onSubmit, success } = this.#options;
    const { signal } = this.#request = new AbortController();
    this.#setReady(false);
    fill(this.#status);
    /** @type {false | void | EarlierAttempt[]} */
    let result = false;
    const reminder = this.#isUnconfirmed && notice('warn',
      'An earlier attempt was not confirmed, and may have taken effect.');
    try {
      result = await onSubmit?.(this.#submit, signal);
      fill(this.#status, result === false && reminder);
    } catch (error) {
      this.#isUnconfirmed ||= error instanceof Unconfirmed;
      fill(this.#status, notice('bad', message(error)), reminder);
    }
    this.#request = undefined;
    if (result === false) return this.#waitForReading();
    const earlier = (result ?? []).map(({ name, outcome }) => h('p', {},
      'An earlier attempt for ', h('code', {}, name), ` ${EARLIER_OUTCOMES[outcome]}`));
    if (success && (signal.aborted || earlier.length)) {
      await openDialog({
        title: signal.aborted ? 'It was too late to cancel' : 'Saved after an unconfirmed attempt',
        body: [h('p', {}, success), ...earlier], action: 'Close', isReport: true,
      });
    }
    this.#element.close('submitted');
  }

  async #dismiss() {
    if (this.#request) {
      this.#request.abort();
      return fill(this.#status, notice('warn',
        'The request has been sent, and cannot be taken back. Waiting for its outcome…'));
    }
    if (await this.#mayClose()) this.#element.close();
  }

  async #mayClose() {
    if (this.#isUnconfirmed) {
      return ask('Close without knowing the outcome?', 'Close anyway', h('p', {},
        'A request was sent, but not confirmed. It may have taken effect, or may still do so.'));
    }
    return !this.#options.isDirty?.() || ask('Discard your changes?', 'Discard');
  }

  #waitForReading() {
    this.#setReady(false);
    this.#readingTimer = setTimeout(() => this.#setReady(true), READING_MS);
  }

  /** @param {boolean} isReady */
  #setReady(isReady) {
    clearTimeout(this.#readingTimer);
    // Unlike `disabled`, this keeps the keyboard focus on the button.
    this.#submit.ariaDisabled = isReady ? null : 'true';
  }
}
