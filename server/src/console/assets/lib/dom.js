// Element constructors. Strings always become text nodes; the console never parses HTML.

/** @typedef {Node | string | false | null | undefined} Child */

/**
 * Replaces the children. To refresh something that is on the page, use `patch` instead.
 * @param {Element} parent @param {Child[]} children
 */
export function fill(parent, ...children) {
  parent.replaceChildren(...children.flatMap(child => child || []));
}

/**
 * @template {keyof HTMLElementTagNameMap} Tag
 * @param {Tag} tag
 * @param {string | Partial<HTMLElementTagNameMap[Tag]>} properties Properties, or class names.
 * @param {Child[]} children
 */
export function h(tag, properties = {}, ...children) {
  const element = document.createElement(tag);
  Object.assign(element, typeof properties === 'string' ? { className: properties } : properties);
  fill(element, ...children);
  return element;
}

/** @param {string} text @param {() => unknown} onclick */
export const button = (text, onclick, className = '') =>
  h('button', { type: 'button', className, onclick }, text);

/** @param {string} text */
export const badge = (text, tone = '') => h('span', `badge ${tone}`, text);

/** @param {'info' | 'warn' | 'bad'} tone @param {Child[]} children */
export const notice = (tone, ...children) =>
  h('div', { className: `notice ${tone}`, role: tone === 'bad' ? 'alert' : 'status' }, ...children);

/** @param {string} title @param {string} text @param {Child[]} actions */
export const emptyState = (title, text, ...actions) =>
  h('div', 'empty', h('h2', {}, title), h('p', {}, text), ...actions);

/** @param {string} name @param {HTMLElement} control */
export function field(name, control) {
  control.ariaLabel = name;
  return h('label', 'field', h('span', {}, name), control);
}

/** @param {string} name @param {Child} value */
export const fact = (name, value) => h('div', {}, h('dt', {}, name), h('dd', {}, value));
