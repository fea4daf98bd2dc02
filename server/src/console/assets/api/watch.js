// Follows the readable keys with a prefix, and resumes after a disconnect.

import { encodeRange, keyRange, prefixRange } from '../lib/ranges.js';
import { sleep, untilVisible } from '../lib/tasks.js';
import { readableParts } from './access.js';
import { watchStream } from './gateway.js';
import { decodeKv, read } from './kv.js';

/** @typedef {import('./kv.js').Kv} Change A deletion has version 0. */
/**
 * @typedef {object} Listener
 * @property {(changes: Change[]) => void} onChanges May repeat part of an interrupted revision.
 * @property {(error?: unknown) => void} onState Called without an error when connected.
 * @property {(revision: bigint) => void} [onGap] Events before this revision were compacted.
 * @property {(revision: bigint) => void} [onStart] The first revision that is replayed.
 * @property {bigint} [backlog] Past revisions to replay. Without it, every connection starts at
 *   the current revision, and the listener must reload.
 */

/** A page cannot detect a dead connection, so it replaces a silent one. */
const SILENCE_MS = 60_000;

/** @param {string} prefix @param {Listener} listener @param {AbortSignal} signal */
export async function follow(prefix, listener, signal) {
  const ranges = readableParts(prefixRange(prefix));
  if (!ranges.length) return listener.onState(new Error('You cannot read any of these keys.'));
  /** The next revision for each range. @type {bigint[]} */
  let next = [];
  let firstLive = 0n;

  /** @param {AbortSignal} connection @param {() => void} onResponse */
  async function connect(connection, onResponse) {
    const { revision } = await read(keyRange(ranges[0].start), { count_only: true });
    if (!next.length || !listener.backlog) {
      firstLive = revision + 1n;
      const start = firstLive - (listener.backlog ?? 0n);
      next = ranges.map(() => (start > 0n ? start : 1n));
      listener.onStart?.(next[0]);
    }
    const watches = ranges.map((range, at) =>
      ({ ...encodeRange(range), watch_id: at + 1, start_revision: next[at], fragment: true }));
    for await (const response of watchStream(watches, connection)) {
      onResponse();
      const at = Number(response.watch_id) - 1;
      if (response.compact_revision) {
        next[at] = BigInt(response.compact_revision);
        if (next[at] > firstLive) listener.onGap?.(next[at]);
        else listener.onStart?.(next[at]);
        return;
      } else if (response.created) {
        listener.onState();
      } else if (response.events) {
        const changes = response.events.map(event => decodeKv(event.kv));
        next[at] = changes[changes.length - 1].revision + (response.fragment ? 0n : 1n);
        listener.onChanges(changes);
      } else if (response.watch_id === '-1') {
        next.fill(BigInt(response.header.revision) + 1n);
      }
    }
  }

  while (!signal.aborted) {
    const controller = new AbortController();
    const connection = AbortSignal.any([signal, controller.signal]);
    const close = () => controller.abort();
    // All tabs share six HTTP/1.1 connections, so a hidden tab must release its stream.
    await untilVisible();
    document.addEventListener('visibilitychange', close, { signal: connection });
    let timer = setTimeout(close, SILENCE_MS);
    try {
      await connect(connection, () => {
        clearTimeout(timer);
        timer = setTimeout(close, SILENCE_MS);
      });
    } catch (error) {
      if (connection.aborted) continue;
      listener.onState(error);
      await sleep(1000);
    } finally {
      clearTimeout(timer);
      close();
    }
  }
}
