// Pages of directory entries and search results, read from the flat v3 keyspace without values.

import { fromText, toText } from '../lib/bytes.js';
import { UNBOUNDED, intersect, prefixRange } from '../lib/ranges.js';
import { canRead, readableParts } from './access.js';
import { countKeys, read } from './kv.js';
import * as v2 from './v2.js';

/** @import { Bytes } from '../lib/bytes.js' */
/**
 * @typedef {object} Entry
 * @property {Bytes} key For a directory, its prefix with the final slash.
 * @property {import('./kv.js').Kv} [kv] Absent for a directory.
 * @property {number} [deadline] When a directory expires, by `performance.now()`.
 */
/** @typedef {{entries: Entry[], next?: Bytes, count?: number}} Page */
/** @typedef {{text: Bytes, isPrefix: boolean}} Query */

const PAGE_ENTRIES = 100;
/** Each large subdirectory costs one round trip, so a page of them ends early. */
const PAGE_REQUESTS_MAX = 25;
const V2_LISTING_KEYS_MAX = 2000;
const SEARCH_BATCH = 2000;
const SEARCH_KEYS_MAX = 200_000;

/**
 * The first readable range in `prefix` from `start` on.
 * @param {Bytes} prefix @param {Bytes} start
 */
export const nextRange = (prefix, start) =>
  intersect(readableParts(prefixRange(prefix)), { start, end: UNBOUNDED }).at(0);

/**
 * Finds children by seeking past each subdirectory. `rest` is where the scan stopped early.
 * @param {Bytes} prefix @param {Bytes} start
 */
async function scanChildren(prefix, start) {
  /** @type {Map<Bytes, Entry>} */
  const found = new Map();
  let limit = PAGE_ENTRIES + 1;
  let range = nextRange(prefix, start);
  for (let sent = 0; range && found.size <= PAGE_ENTRIES && sent < PAGE_REQUESTS_MAX; sent++) {
    const { kvs, more } = await read(range, { limit, keys_only: true });
    const sizeBefore = found.size;
    let cursor = range.end;
    for (const kv of kvs) {
      const directory = kv.key.slice(0, kv.key.indexOf('/', prefix.length) + 1);
      found.set(directory || kv.key, directory ? { key: directory } : { key: kv.key, kv });
      cursor = directory ? prefixRange(directory).end : `${kv.key}\0`;
    }
    if (!more && cursor < range.end) cursor = range.end;
    // Among large subdirectories, most of a full batch would be wasted.
    limit = found.size - sizeBefore > 1 ? PAGE_ENTRIES + 1 : 16;
    range = nextRange(prefix, cursor);
  }
  return { found, rest: range?.start };
}

/** @param {Bytes} prefix @param {Bytes} start @returns {Promise<Page>} */
export async function listDirectory(prefix, start) {
  const [{ found, rest }, count] =
    await Promise.all([scanChildren(prefix, start), countKeys(prefix)]);
  const isSmall = count <= V2_LISTING_KEYS_MAX || (!start && !rest);
  if (!prefix) {
    const mayHaveDirectories = start <= '/' && !found.has('/') && canRead(prefixRange('/'));
    if (mayHaveDirectories && (await v2.children('/')).length) found.set('/', { key: '/' });
  } else if (isSmall && canRead(prefixRange(prefix))) {
    for (const node of await v2.children(prefix)) {
      const key = `${fromText(node.key)}/`;
      // v2 replaces invalid UTF-8, which would name a different directory.
      if (!node.dir || key < start || node.key.includes('\ufffd')) continue;
      found.set(key, { key, deadline: node.ttl && performance.now() + node.ttl * 1000 });
    }
  }
  const scanned = [...found.values()].filter(entry => !rest || entry.key < rest);
  const { entries, next = rest } = firstPage(scanned.sort((a, b) => (a.key < b.key ? -1 : 1)));
  return { entries, next, count };
}

/** @param {Entry[]} entries */
const firstPage = entries =>
  ({ entries: entries.slice(0, PAGE_ENTRIES), next: entries.at(PAGE_ENTRIES)?.key });

/** @param {Bytes} bytes */
const foldCase = bytes => (/[\x80-\xff]/.test(bytes) ? toText(bytes) : bytes).toLowerCase();

/** @param {Query} query @returns {(key: Bytes) => boolean} */
export function matcher({ text, isPrefix }) {
  if (isPrefix) return key => key.startsWith(text);
  const folded = foldCase(text);
  return key => (folded.includes('\ufffd') ? key.includes(text) : foldCase(key).includes(folded));
}

/**
 * @param {Query} query @param {Bytes} start @param {AbortSignal} signal @returns {Promise<Page>}
 */
export async function search(query, start, signal) {
  const [prefix, limit] = query.isPrefix ? [query.text, PAGE_ENTRIES + 1] : ['', SEARCH_BATCH];
  const matches = matcher(query);
  const entries = [];
  let range = nextRange(prefix, start);
  for (let scanned = 0; range && scanned < SEARCH_KEYS_MAX && !signal.aborted;) {
    const { kvs, more } = await read(range, { limit, keys_only: true });
    entries.push(...kvs.filter(kv => matches(kv.key)).map(kv => ({ key: kv.key, kv })));
    if (entries.length > PAGE_ENTRIES) return firstPage(entries);
    scanned += kvs.length;
    range = nextRange(prefix, more ? `${kvs.at(-1)?.key}\0` : range.end);
  }
  return { entries, next: range?.start };
}
