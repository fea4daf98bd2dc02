// Background work that stops with its view and pauses while the tab is hidden.

/** @param {number} milliseconds @returns {Promise<void>} */
export const sleep = milliseconds => new Promise(resolve => setTimeout(resolve, milliseconds));

export async function untilVisible() {
  if (!document.hidden) return;
  await new Promise(resolve => {
    document.addEventListener('visibilitychange', resolve, { once: true });
  });
}

/**
 * Runs a task now and then periodically, never concurrently. Returns a function that requests an
 * early run. A slow task gets longer pauses, so a busy cluster cannot keep it running constantly.
 * @param {() => unknown} task @param {number} interval @param {AbortSignal} signal
 */
export function repeat(task, interval, signal) {
  let wake = () => {};
  (async () => {
    while (!signal.aborted) {
      const woken = new Promise(resolve => { wake = () => resolve(undefined); });
      const started = performance.now();
      await Promise.resolve().then(task).catch(reportError);
      const pause = Math.min(interval, Math.max(200, 2 * (performance.now() - started)));
      await Promise.all([sleep(pause), Promise.race([woken, sleep(interval)])]);
      await untilVisible();
    }
  })();
  return () => wake();
}

/**
 * Returns a function that creates a signal and aborts the one it created before.
 * @param {AbortSignal[]} parents
 */
export function latestOnly(...parents) {
  let controller = new AbortController();
  return () => {
    controller.abort();
    controller = new AbortController();
    return AbortSignal.any([controller.signal, ...parents]);
  };
}

/** Leaves some of the browser's six connections to the rest of the page. */
const PARALLEL_MAX = 4;

/**
 * Runs a task for each item, a few at a time. After a failure or an abort it starts no more, and
 * waits for those that are running.
 * @template T @param {T[]} items @param {(item: T) => Promise<unknown>} task
 * @param {AbortSignal} signal
 */
export async function inParallel(items, task, signal) {
  /** @type {unknown[]} */
  const errors = [];
  let next = 0;
  await Promise.all(Array.from({ length: PARALLEL_MAX }, async () => {
    while (next < items.length && !errors.length && !signal.aborted) {
      await task(items[next++]).catch(error => errors.push(error));
    }
  }));
  if (errors.length) throw errors[0];
}
