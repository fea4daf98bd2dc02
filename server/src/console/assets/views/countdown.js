// TTL countdowns. Renewals produce no events, so the keys on screen are polled.

import { call } from '../api/gateway.js';
import { expiringDirectory, keyTtl } from '../api/v2.js';
import { keyLabel } from '../lib/bytes.js';
import { h } from '../lib/dom.js';
import { duration } from '../lib/format.js';
import { patch, retained } from '../lib/patch.js';
import { repeat } from '../lib/tasks.js';

/** @typedef {Pick<import('../api/kv.js').Kv, 'key' | 'lease' | 'revision'>} Expiring */
/**
 * @typedef {object} Subject
 * @property {Expiring} [kv]
 * @property {number} [deadline] That of a directory, by `performance.now()`.
 * @property {boolean} [isSelected] Polls more often, and also the directories above the key.
 */
/**
 * @typedef {Subject & {checkAt: number, fallback: string,
 *   directory?: {prefix: string, deadline: number}}} State
 */

const RECHECK_SELECTED_MS = 2000;
const RECHECK_MS = 5000;
const RECHECK_WITHOUT_TTL_MS = 30_000;
/** Large values and directories make a check slow, and it then rests this many times as long. */
const SELECTED_PAUSE_FACTOR = 10;

export class Countdowns {
  /** @type {Map<HTMLElement, State>} */
  #states = new Map();
  /** The countdowns of rows, by lease and key. @type {Map<string, HTMLElement>} */
  #timers = new Map();
  #wake;

  /** @param {AbortSignal} signal */
  constructor(signal) {
    this.#wake = repeat(() => this.#poll(), 1000, signal);
    repeat(() => this.#states.forEach(render), 500, signal);
  }

  /**
   * Keeps an element's text current until it leaves the page.
   * @param {HTMLElement} element @param {Subject} subject
   * @param {string} fallback Shown without a TTL.
   */
  attach(element, subject, fallback = '') {
    const { kv } = subject;
    const known = this.#states.get(element)?.kv;
    if (kv && known?.revision === kv.revision && known.lease === kv.lease) return;
    const deadline = kv ? undefined : subject.deadline ?? Infinity;
    this.#states.set(element, { ...subject, deadline, fallback, checkAt: 0 });
    this.#wake();
  }

  /**
   * Returns the countdown of a row, which the caller must add to the page at once.
   * @param {Expiring} kv @param {string} fallback
   */
  timer(kv, fallback = '–') {
    const id = `${kv.lease} ${kv.key}`;
    const element = this.#timers.get(id)
      ?? retained(h('span', { role: 'timer', className: 'muted' }, '–'));
    this.#timers.set(id, element);
    this.attach(element, { kv }, fallback);
    return element;
  }

  async #poll() {
    for (const [id, element] of this.#timers) if (!element.isConnected) this.#timers.delete(id);
    /** @type {Map<bigint, number>} */
    const leases = new Map();
    const byUrgency = [...this.#states].sort(([, a], [, b]) => a.checkAt - b.checkAt);
    for (const [element, state] of byUrgency) {
      if (!element.isConnected) this.#states.delete(element);
      const { kv, checkAt } = state;
      if (!kv || checkAt > performance.now() || !isOnScreen(element)) continue;
      try {
        const started = performance.now();
        const deadline = leases.get(kv.lease) ?? await fetchDeadline(kv);
        if (kv.lease) leases.set(kv.lease, deadline);
        let wait = deadline === Infinity ? RECHECK_WITHOUT_TTL_MS : RECHECK_MS;
        if (state.isSelected) {
          const directory = await expiringDirectory(kv.key);
          state.directory = directory && { ...directory, deadline: deadlineIn(directory.ttl) };
          const pause = SELECTED_PAUSE_FACTOR * (performance.now() - started);
          wait = Math.min(Math.max(RECHECK_SELECTED_MS, pause), wait);
          this.#share(kv, deadline);
        }
        state.deadline = deadline;
        state.checkAt = Math.min(performance.now() + wait, deadline - 1000);
        render(state, element);
      } catch {
        // The page header reports outages; the countdown continues from its last reading.
        state.checkAt = performance.now() + RECHECK_MS;
      }
    }
  }

  /**
   * Keeps the tree's row in step with the selected key.
   * @param {Expiring} kv @param {number} deadline
   */
  #share({ key, revision }, deadline) {
    for (const state of this.#states.values()) {
      if (state.kv?.key === key && state.kv.revision === revision) state.deadline = deadline;
    }
  }
}

/** @param {number} seconds */
const deadlineIn = seconds => performance.now() + seconds * 1000;

/** @param {Expiring} kv */
async function fetchDeadline({ key, lease }) {
  return deadlineIn(lease
    ? Number((await call('lease/timetolive', { ID: lease }, { needsLeader: true })).TTL ?? 0)
    : await keyTtl(key) ?? Infinity);
}

/** @param {HTMLElement} element */
function isOnScreen(element) {
  const box = element.parentElement?.getBoundingClientRect();
  return box !== undefined && box.bottom > 0 && box.top < innerHeight;
}

/** @param {State} state @param {HTMLElement} element */
function render({ deadline, directory, fallback }, element) {
  if (deadline === undefined) return;
  const timeLeft = (/** @type {number} */ end) => duration((end - performance.now()) / 1000);
  if (directory && directory.deadline < deadline) {
    patch(element, `${timeLeft(directory.deadline)}, with ${keyLabel(directory.prefix)}`);
  } else {
    patch(element, deadline === Infinity ? fallback : timeLeft(deadline));
  }
}
