// Line differences by longest common subsequence, in bounded time and memory.

/** @typedef {{same: string[], removed: string[], added: string[]}} Hunk */

/** Beyond this table size, the changed region is reported as one replacement. */
const CELLS_MAX = 4_000_000;

/**
 * Returns the lengths of the common prefix and suffix, which do not overlap.
 * @param {ArrayLike<string>} a @param {ArrayLike<string>} b
 */
export function commonEnds(a, b) {
  const shorter = Math.min(a.length, b.length);
  let [head, tail] = [0, 0];
  while (head < shorter && a[head] === b[head]) head++;
  while (head + tail < shorter && a[a.length - 1 - tail] === b[b.length - 1 - tail]) tail++;
  return [head, tail];
}

/**
 * Each hunk holds unchanged lines, followed by a change.
 * @param {string[]} before @param {string[]} after @returns {Hunk[]}
 */
export function diff(before, after) {
  const [head, tail] = commonEnds(before, after);
  const [a, b] = [before, after].map(lines => lines.slice(head, lines.length - tail));
  const isSmall = (a.length + 1) * (b.length + 1) <= CELLS_MAX;
  const hunks = isSmall ? align(a, b) : [{ same: [], removed: a, added: b }];
  hunks[0].same = before.slice(0, head);
  return [...hunks, { same: before.slice(before.length - tail), removed: [], added: [] }];
}

/** @param {string[]} a @param {string[]} b */
function align(a, b) {
  const width = b.length + 1;
  const common = new Uint16Array((a.length + 1) * width);
  for (let i = a.length - 1; i >= 0; i--) {
    for (let j = b.length - 1; j >= 0; j--) {
      const at = i * width + j;
      common[at] = a[i] === b[j]
        ? common[at + width + 1] + 1
        : Math.max(common[at + width], common[at + 1]);
    }
  }
  /** @type {Hunk} */
  let hunk = { same: [], removed: [], added: [] };
  const hunks = [hunk];
  for (let i = 0, j = 0; i < a.length || j < b.length;) {
    const at = i * width + j;
    if (a[i] === b[j]) {
      if (hunk.removed.length || hunk.added.length) {
        hunk = { same: [], removed: [], added: [] };
        hunks.push(hunk);
      }
      hunk.same.push(a[i++]);
      j++;
    } else if (j === b.length || (i < a.length && common[at + width] >= common[at + 1])) {
      hunk.removed.push(a[i++]);
    } else {
      hunk.added.push(b[j++]);
    }
  }
  return hunks;
}
