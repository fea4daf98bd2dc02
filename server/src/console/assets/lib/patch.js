// Refreshes a part of the page. A view describes the new content with new elements, and `patch`
// changes the old ones to match. Replacing them would lose the focus, the scroll positions, the
// selected text and any click in progress.

/** @import { Child } from './dom.js' */

/** Without text fields, which would open a phone's keyboard. */
const CONTROLS = 'a[href], button, summary, [tabindex]';

/** @type {WeakSet<Node>} */
const retainedNodes = new WeakSet();

/**
 * Marks an element that its view keeps and updates itself. `patch` only positions it. If it can
 * have the focus, pass it to `patch` directly, because a new parent would take it off the page.
 * @template {Element} T @param {T} element
 */
export function retained(element) {
  retainedNodes.add(element);
  return element;
}

/**
 * Names the item that a row shows, so that `patch` finds the row when the order changes.
 * @template {HTMLElement} T @param {string} key @param {T} element
 */
export function keyed(key, element) {
  element.dataset.key = key;
  return element;
}

/**
 * Gives `parent` these children. Unless they are retained, they may be copied into similar old
 * ones, so the caller and their click handlers must not refer to them afterwards.
 * @param {Element} parent @param {Child[]} children
 */
export function patch(parent, ...children) {
  const reusable = Map.groupBy(
    [...parent.childNodes].filter(node => !retainedNodes.has(node)), identity);
  arrange(parent, children.flatMap(child => child || []).map(child => {
    const node = typeof child === 'string' ? new Text(child) : child;
    const old = !retainedNodes.has(node) && reusable.get(identity(node))?.shift();
    if (old && old !== node) copy(node, old);
    return old || node;
  }));
}

/**
 * Returns a function to call after a change that may remove the focused element. If the focus is
 * lost, it goes to the nearest control that remains, so that the keyboard keeps its place.
 */
export function rememberFocus() {
  /** Nearest first. @type {Element[]} */
  let neighbors = [];
  for (let it = document.activeElement; it?.parentElement && it !== document.body;) {
    const siblings = [...it.parentElement.children];
    const at = siblings.indexOf(it);
    neighbors = neighbors.concat(siblings.slice(at), siblings.slice(0, at).reverse());
    it = it.parentElement;
  }
  return () => {
    for (const neighbor of neighbors.filter(it => it.isConnected)) {
      for (const control of [neighbor, ...neighbor.querySelectorAll(CONTROLS)]) {
        if (document.activeElement !== document.body) return;
        if (control instanceof HTMLElement && control.matches(CONTROLS)) {
          control.focus({ preventScroll: true });
        }
      }
    }
  };
}

/** Nodes with the same identity are paired in order. @param {Node} node */
function identity(node) {
  if (!(node instanceof HTMLElement)) return node.nodeName;
  const name = node.dataset.key ?? node.ariaLabel ?? node.getAttribute('href');
  return `${node.nodeName} ${name ?? node.classList.item(0)}`;
}

/** @param {Node} from @param {Node} to */
function copy(from, to) {
  if (!(from instanceof Element && to instanceof Element)) {
    if (to.nodeValue !== from.nodeValue) to.nodeValue = from.nodeValue;
    return;
  }
  for (const name of new Set([...from.getAttributeNames(), ...to.getAttributeNames()])) {
    const value = from.getAttribute(name);
    // Whether a disclosure is open is the user's choice.
    if (name === 'open' || value === to.getAttribute(name)) continue;
    if (value === null) to.removeAttribute(name);
    // The content security policy forbids setting that attribute.
    else if (name === 'style' && to instanceof HTMLElement) to.style.cssText = value;
    else to.setAttribute(name, value);
  }
  if (from instanceof HTMLElement && to instanceof HTMLElement) to.onclick = from.onclick;
  patch(to, ...from.childNodes);
}

/**
 * Moving a node takes the focus from it, so the others move around the one that has it.
 * @param {Element} parent @param {Node[]} children
 */
function arrange(parent, children) {
  const wanted = new Set(children);
  const removed = [...parent.childNodes].filter(child => !wanted.has(child));
  const losesFocus = removed.some(child => child.contains(document.activeElement));
  const restoreFocus = losesFocus ? rememberFocus() : undefined;
  for (const child of removed) child.remove();
  /** @type {Node | null} */
  let next = parent.firstChild;
  for (const child of children) {
    const hasFocus = child.parentNode === parent && child.contains(document.activeElement);
    if (child === next || hasFocus) next = child.nextSibling;
    else parent.insertBefore(child, next);
  }
  restoreFocus?.();
}
