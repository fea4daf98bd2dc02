// TTL countdowns. Renewals produce no events, so the keys on screen are polled.

import { call } from '../api/gateway.js';
import { keyTtl } from '../api/v2.js';
import { h } from '../lib/dom.js';
import { duration } from '../lib/format.js';
import { repeat } from '../lib/tasks.js';

/** @typedef {Pick<import('../api/kv.js').Kv, 'key' | 'lease' | 'revision'>} Expiring */
/** @typedef {{kv?: Expiring, deadline?: number, checkAt: number, fallback: string}} State */

const RECHECK_MS = 5000;
const RECHECK_WITHOUT_TTL_MS = 30_000;

export class Countdowns {
  /** @type {Map<HTMLElement, State>} */
  #states = new Map();
  #wake;

  /** @param {AbortSignal} signal */
  constructor(signal) {
    this.#wake = repeat(() => this.#poll(), 1000, signal);
    repeat(() => this.#states.forEach(render), 500, signal);
  }

  /**
   * Keeps an element's text current until it leaves the page.
   * @param {HTMLElement} element @param {{kv?: Expiring, deadline?: number}} entry
   * @param {string} fallback Shown without a TTL.
   */
  attach(element, entry, fallback = '') {
    if (entry.kv && this.#states.get(element)?.kv?.revision === entry.kv.revision) return;
    const deadline = entry.kv ? undefined : entry.deadline ?? Infinity;
    this.#states.set(element, { ...entry, deadline, fallback, checkAt: 0 });
    this.#wake();
  }

  /** Returns a countdown, which the caller must add to the page at once. @param {Expiring} kv */
  timer(kv) {
    const element = h('span', { role: 'timer', className: 'muted' }, '–');
    this.attach(element, { kv }, '–');
    return element;
  }

  async #poll() {
    /** @type {Map<bigint, number>} */
    const leases = new Map();
    const byUrgency = [...this.#states].sort(([, a], [, b]) => a.checkAt - b.checkAt);
    for (const [element, state] of byUrgency) {
      if (!element.isConnected) this.#states.delete(element);
      const { kv, checkAt } = state;
      if (!kv || checkAt > performance.now() || !isOnScreen(element)) continue;
      try {
        state.deadline = leases.get(kv.lease) ?? await fetchDeadline(kv);
        if (kv.lease) leases.set(kv.lease, state.deadline);
        const wait = state.deadline === Infinity ? RECHECK_WITHOUT_TTL_MS : RECHECK_MS;
        state.checkAt = Math.min(performance.now() + wait, state.deadline - 1000);
        render(state, element);
      } catch {
        // The page header reports outages; the countdown continues from its last reading.
        state.checkAt = performance.now() + RECHECK_MS;
      }
    }
  }
}

/** @param {Expiring} kv */
async function fetchDeadline({ key, lease }) {
  const seconds = lease
    ? Number((await call('lease/timetolive', { ID: lease }, { needsLeader: true })).TTL ?? 0)
    : await keyTtl(key) ?? Infinity;
  return performance.now() + seconds * 1000;
}

/** @param {HTMLElement} element */
function isOnScreen(element) {
  const box = element.parentElement?.getBoundingClientRect();
  return box !== undefined && box.bottom > 0 && box.top < innerHeight;
}

/** @param {State} state @param {HTMLElement} element */
function render({ deadline, fallback }, element) {
  if (deadline === undefined) return;
  const text = deadline === Infinity ? fallback : duration((deadline - performance.now()) / 1000);
  if (element.textContent !== text) element.textContent = text;
}
