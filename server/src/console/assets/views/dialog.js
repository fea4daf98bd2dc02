// Modal forms. They live outside the views, so navigation and signing in again keep their input.

import { button, fill, h, notice } from '../lib/dom.js';
import { message } from '../lib/format.js';

/**
 * @typedef {object} DialogOptions
 * @property {string} title
 * @property {import('../lib/dom.js').Child[]} body
 * @property {string} action The label of the submit button.
 * @property {(submit: HTMLButtonElement) => Promise<false | void>} [onSubmit] The dialog stays
 *   open if this throws or returns false.
 * @property {() => boolean} [isDirty] Whether closing would lose input.
 * @property {boolean} [isDangerous]
 * @property {boolean} [isWide]
 * @property {boolean} [isReport] Omits the Cancel button.
 */

/** Resolves to whether the form was submitted. @param {DialogOptions} options */
export async function openDialog(options) {
  const { title, body, action, onSubmit, isDirty, isDangerous, isWide, isReport } = options;
  const errors = h('div');
  const submit = h('button', isDangerous ? 'primary danger' : 'primary', action);
  const cancel = button('Cancel', dismiss);
  cancel.autofocus = isDangerous ?? false;
  // A double click or a held key must not also confirm the conflict that the first attempt found.
  submit.onclick = event => event.detail < 2;
  const footer = h('footer', 'stack', errors, h('div', 'actions', !isReport && cancel, submit));
  const form = h('form', 'stack', h('h2', {}, title), ...body, footer);
  const dialog = h('dialog', { className: isWide ? 'wide' : '', ariaLabel: title }, form);

  async function dismiss() {
    const mayClose = !isDirty?.() || await openDialog({
      title: 'Discard your changes?', body: [], action: 'Discard', isDangerous: true,
    });
    if (mayClose) dialog.close();
  }

  form.onsubmit = async event => {
    event.preventDefault();
    // Unlike `disabled`, this keeps the keyboard focus on the button.
    if (submit.ariaDisabled) return;
    submit.ariaDisabled = 'true';
    fill(errors);
    try {
      if (await onSubmit?.(submit) !== false) dialog.close('submitted');
    } catch (error) {
      fill(errors, notice('bad', message(error)));
    }
    submit.ariaDisabled = null;
  };
  dialog.onkeydown = event => {
    if (event.isComposing) return;
    const isShortcut = event.key === 'Enter' && (event.ctrlKey || event.metaKey);
    const isEnter = event.key === 'Enter' && !(event.target instanceof HTMLTextAreaElement);
    if (event.repeat && (isShortcut || isEnter)) return event.preventDefault();
    if (event.key === 'Escape') dismiss();
    else if (isShortcut) form.requestSubmit();
    else return;
    event.preventDefault();
  };
  /** @param {Event} event */
  const keepInput = event => { if (isDirty?.()) event.preventDefault(); };
  dialog.oncancel = keepInput;
  addEventListener('beforeunload', keepInput);
  document.body.append(dialog);
  dialog.showModal();
  await new Promise(resolve => { dialog.onclose = resolve; });
  removeEventListener('beforeunload', keepInput);
  dialog.remove();
  return dialog.returnValue === 'submitted';
}
