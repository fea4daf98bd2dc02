// Keyboard navigation in lists.

/**
 * Makes a list of links one tab stop, in which the arrow keys move. Call the result after the
 * list has changed.
 * @param {HTMLElement} list
 */
export function arrowNavigation(list) {
  /** @type {EventTarget | null} */
  let lastFocused = null;
  const links = () => [...list.querySelectorAll('a')];
  function updateTabStop() {
    const all = links();
    const stop = all.find(it => it === lastFocused) ?? all[0];
    for (const it of all) it.tabIndex = it === stop ? 0 : -1;
  }
  list.addEventListener('focusin', event => {
    lastFocused = event.target;
    updateTabStop();
  });
  list.onkeydown = event => {
    const all = links();
    const at = all.findIndex(it => it === event.target);
    const to = { ArrowUp: at - 1, ArrowDown: at + 1, Home: 0, End: all.length - 1 }[event.key];
    if (to === undefined || event.altKey || event.ctrlKey || event.metaKey) return;
    event.preventDefault();
    all[to]?.focus();
  };
  return updateTabStop;
}
