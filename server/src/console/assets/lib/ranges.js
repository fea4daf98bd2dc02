// Half-open key ranges, for prefixes and permissions.

/** @import { Bytes } from './bytes.js' */
/** @typedef {{start: Bytes, end: Bytes}} KeyRange */

/** Sorts after every byte string. */
export const UNBOUNDED = '\u0100';

/** @param {Bytes} key @returns {KeyRange} */
export const keyRange = key => ({ start: key, end: `${key}\0` });

/** @param {Bytes} prefix @returns {KeyRange} */
export function prefixRange(prefix) {
  let last = prefix.length - 1;
  while (prefix[last] === '\xff') last--;
  if (last < 0) return { start: prefix || '\0', end: UNBOUNDED };
  const end = prefix.slice(0, last) + String.fromCharCode(prefix.charCodeAt(last) + 1);
  return { start: prefix, end };
}

/** Sorts ranges and joins those that touch. @param {KeyRange[]} ranges */
export function merge(ranges) {
  /** @type {KeyRange[]} */
  const merged = [];
  for (const range of ranges.toSorted((a, b) => (a.start < b.start ? -1 : 1))) {
    const last = merged.at(-1);
    if (!last || last.end < range.start) merged.push({ ...range });
    else if (last.end < range.end) last.end = range.end;
  }
  return merged;
}

/** @param {KeyRange[]} ranges @param {KeyRange} bounds */
export function intersect(ranges, bounds) {
  return ranges
    .map(({ start, end }) => ({
      start: start > bounds.start ? start : bounds.start,
      end: end < bounds.end ? end : bounds.end,
    }))
    .filter(({ start, end }) => start < end);
}

/** @param {KeyRange[]} merged @param {KeyRange} range */
export function covers(merged, range) {
  return merged.some(({ start, end }) => start <= range.start && range.end <= end);
}

/** Returns the fields that name a range in a v3 request. @param {KeyRange} range */
export function encodeRange({ start, end }) {
  if (end === `${start}\0`) return { key: btoa(start) };
  return { key: btoa(start), range_end: btoa(end === UNBOUNDED ? '\0' : end) };
}

/** @param {{key?: string, range_end?: string}} fields @returns {KeyRange} */
export function decodeRange({ key = '', range_end = '' }) {
  const [start, end] = [atob(key), atob(range_end)];
  return end ? { start, end: end === '\0' ? UNBOUNDED : end } : keyRange(start);
}
