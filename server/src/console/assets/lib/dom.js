// Element constructors. Strings always become text nodes; the console never parses HTML.

/** @typedef {Node | string | false | null | undefined} Child */

/** @param {Element} parent @param {Child[]} children */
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

/**
 * Sets the children without moving those that stay, which preserves focus and text selection.
 * @param {Element} parent @param {Element[]} children
 */
export function arrange(parent, children) {
  const wanted = new Set(children);
  for (const child of [...parent.children]) if (!wanted.has(child)) child.remove();
  let next = parent.firstElementChild;
  for (const child of children) {
    if (child === next) next = child.nextElementSibling;
    else parent.insertBefore(child, next);
  }
}

/**
 * Like `arrange`, but also keeps an old child, with its handlers, that looks like the new one.
 * @param {Element} parent @param {(Element | false | null | undefined)[]} children
 */
export function patch(parent, ...children) {
  arrange(parent, children.flatMap(child => child || []).map((child, at) =>
    (child.isEqualNode(parent.children.item(at)) ? parent.children[at] : child)));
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
