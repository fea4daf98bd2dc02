// Differences between lines or bytes, in bounded time and memory.

import { boundary } from './bytes.js';

/** @import { Bytes } from './bytes.js' */
/** @template T @typedef {{same: T, removed: T, added: T}} Hunk Unchanged items, then a change. */
/** @typedef {Bytes | string[]} Sequence */

/** Beyond this many comparisons, the changed region is reported as one replacement. */
const STEPS_MAX = 4_000_000;
/** A value can have hundreds of changed lines, so each gets steps in proportion to its length. */
const STEPS_PER_BYTE = 50;
/** Shorter runs of equal bytes between changes are usually a coincidence. */
const SAME_BYTES_MIN = 32;

/**
 * The last hunk has no change.
 * @template {Sequence} T @param {T} before @param {T} after @returns {Hunk<T>[]}
 */
export function diff(before, after, steps = STEPS_MAX) {
  const cut = (/** @type {T} */ items, start = 0, end = items.length) =>
    /** @type {T} */ (items.slice(start, end));
  const [head, tail] = commonEnds(before, after);
  const [a, b] = [before, after].map(items => cut(items, head, items.length - tail));
  const runs = [
    { x: 0, y: 0, length: head },
    ...commonRuns(a, b, steps).map(({ x, y, length }) => ({ x: x + head, y: y + head, length })),
    { x: before.length - tail, y: after.length - tail, length: tail },
  ];
  return runs.map(({ x, y, length }, at) => ({
    same: cut(before, x, x + length),
    removed: cut(before, x + length, runs[at + 1]?.x),
    added: cut(after, y + length, runs[at + 1]?.y),
  }));
}

/**
 * Like `diff`, but joins changes that are close, and splits no UTF-8 sequence.
 * @param {Bytes} before @param {Bytes} after
 */
export function diffLine(before, after) {
  const steps = Math.min(STEPS_MAX, STEPS_PER_BYTE * (before.length + after.length));
  const [first, ...rest] = diff(before, after, steps);
  const hunks = [first];
  for (const hunk of rest) {
    const last = hunks[hunks.length - 1];
    if (hunk.same.length >= SAME_BYTES_MIN || hunk === rest.at(-1)) {
      hunks.push(hunk);
    } else {
      last.removed += hunk.same + hunk.removed;
      last.added += hunk.same + hunk.added;
    }
  }
  for (let at = 1; at < hunks.length; at++) widenChange(hunks[at - 1], hunks[at]);
  return hunks;
}

/** Extends a change to whole characters. @param {Hunk<Bytes>} hunk @param {Hunk<Bytes>} next */
function widenChange(hunk, next) {
  const { same, removed, added } = hunk;
  const start = Math.min(...[removed, added].map(change =>
    boundary(same + change + next.same.slice(0, 1), same.length, -1)));
  const [head, tail] = [same.slice(start), /^[\x80-\xbf]{0,3}/.exec(next.same)?.[0] ?? ''];
  hunk.same = same.slice(0, start);
  hunk.removed = head + removed + tail;
  hunk.added = head + added + tail;
  next.same = next.same.slice(tail.length);
}

/**
 * Returns the lengths of the common prefix and suffix, which do not overlap.
 * @param {Sequence} a @param {Sequence} b
 */
function commonEnds(a, b) {
  const shorter = Math.min(a.length, b.length);
  let [head, tail] = [0, 0];
  while (head < shorter && a[head] === b[head]) head++;
  while (head + tail < shorter && a[a.length - 1 - tail] === b[b.length - 1 - tail]) tail++;
  return [head, tail];
}

/**
 * Finds a longest common subsequence by Myers' algorithm, which is fast if there are few edits,
 * however far apart they are. Returns nothing if it runs out of steps.
 * @param {Sequence} a @param {Sequence} b @param {number} steps
 */
function commonRuns(a, b, steps) {
  /** `reach[edits][deletions]` is the furthest position in `a`. @type {Int32Array[]} */
  const reach = [];
  for (let edits = 0, spent = 0; spent < steps && a.length && b.length; edits++) {
    reach.push(new Int32Array(edits + 1));
    for (let deletions = 0; deletions <= edits; deletions++, spent++) {
      let { x, y } = afterEdit(reach, edits, deletions);
      for (; x < a.length && a[x] === b[y]; x++, y++) spent++;
      reach[edits][deletions] = x;
      if (x === a.length && y === b.length) return traceBack(reach, deletions);
    }
  }
  return [];
}

/**
 * The positions after the last edit of the best path with these counts.
 * @param {Int32Array[]} reach @param {number} edits @param {number} deletions
 */
function afterEdit(reach, edits, deletions) {
  const byInsertion = deletions < edits ? reach[edits - 1][deletions] : -1;
  const byDeletion = deletions > 0 ? reach[edits - 1][deletions - 1] + 1 : -1;
  const x = Math.max(0, byInsertion, byDeletion);
  return { x, y: x + edits - 2 * deletions, isDeletion: byDeletion > byInsertion };
}

/** @param {Int32Array[]} reach @param {number} deletions */
function traceBack(reach, deletions) {
  const runs = [];
  for (let edits = reach.length - 1; edits >= 0; edits--) {
    const { x, y, isDeletion } = afterEdit(reach, edits, deletions);
    const length = reach[edits][deletions] - x;
    if (length) runs.push({ x, y, length });
    if (isDeletion) deletions--;
  }
  return runs.reverse();
}
