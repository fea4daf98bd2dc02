// Shows a long array one page at a time.

import { button, h } from '../lib/dom.js';
import { number } from '../lib/format.js';
import { patch, retained } from '../lib/patch.js';

/** @param {number} size @param {() => void} onTurn Called when the user picks another page. */
export function pager(size, onTurn) {
  let start = 0;
  let isTurning = false;
  /** @param {string} name @param {number} step */
  const turn = (name, step) => button(name, () => {
    start += step;
    isTurning = true;
    onTurn();
  }, 'quiet');
  const [position, previous, next] =
    [h('span', 'muted'), turn('Previous', -size), turn('Next', size)];
  const element =
    retained(h('header', { className: 'pages', hidden: true }, position, previous, next));

  /** Turns to the page of the focused link. @param {number} index Negative if there is none. */
  function follow(index) {
    if (index < 0 || (index >= start && index < start + size)) return;
    start = index - index % size;
    // The caller renders the page first.
    queueMicrotask(() => document.activeElement?.scrollIntoView({ block: 'nearest' }));
  }

  return {
    element,
    reset() { start = 0; },
    /**
     * Returns the current page, and updates the controls.
     * @template T @param {T[]} items
     * @param {{list: Element, href: (item: T) => string}} [links] Where the items are shown as
     *   links. If other items push the focused one off the page, the page follows it.
     */
    page(items, links) {
      const focused = document.activeElement;
      if (!isTurning && links?.list.contains(focused)) {
        const href = focused?.getAttribute('href');
        follow(items.findIndex(item => links.href(item) === href));
      }
      isTurning = false;
      start = Math.max(0, Math.min(start, (Math.ceil(items.length / size) - 1) * size));
      const end = Math.min(start + size, items.length);
      patch(position, `${number(start + 1)}–${number(end)} of ${number(items.length)}`);
      element.hidden = items.length <= size;
      previous.disabled = start === 0;
      next.disabled = end === items.length;
      // A disabled button loses the focus.
      if (focused === next && next.disabled) previous.focus();
      if (focused === previous && previous.disabled) next.focus();
      return items.slice(start, end);
    },
  };
}
