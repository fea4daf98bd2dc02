// Shows a long array one page at a time.

import { button, h } from '../lib/dom.js';
import { number } from '../lib/format.js';
import { patch, retained } from '../lib/patch.js';

/** @param {number} size @param {() => void} onTurn Called when the user picks another page. */
export function pager(size, onTurn) {
  let start = 0;
  /** @param {string} name @param {number} step */
  const turn = (name, step) => button(name, () => {
    start += step;
    onTurn();
  }, 'quiet');
  const [position, previous, next] =
    [h('span', 'muted'), turn('Previous', -size), turn('Next', size)];
  const element =
    retained(h('header', { className: 'pages', hidden: true }, position, previous, next));
  return {
    element,
    reset() { start = 0; },
    /** Returns the current page, and updates the controls. @template T @param {T[]} items */
    page(items) {
      start = Math.max(0, Math.min(start, (Math.ceil(items.length / size) - 1) * size));
      const end = Math.min(start + size, items.length);
      patch(position, `${number(start + 1)}–${number(end)} of ${number(items.length)}`);
      element.hidden = items.length <= size;
      previous.disabled = start === 0;
      next.disabled = end === items.length;
      return items.slice(start, end);
    },
  };
}
