// The state behind the tree: one page of an open directory or of search results.

import { listDirectory, matcher, search } from '../api/listing.js';
import { message } from '../lib/format.js';

/** @import { Page, Query } from '../api/listing.js' */

export class Branch {
  /** @type {Page | undefined} */
  page;
  /** The first keys of the pages visited; the last is the current page. */
  starts = [''];
  /** The start of a page that was reached by skipping others. */
  skippedTo = '';
  error = '';
  isStale = false;
  isLoading = false;
  #loads = 0;
  #fetchPage;
  #contains;

  /**
   * @param {(start: string) => Promise<Page>} fetchPage
   * @param {(key: string) => boolean} contains
   */
  constructor(fetchPage, contains) {
    this.#fetchPage = fetchPage;
    this.#contains = contains;
  }

  /** @param {string} prefix */
  static directory(prefix) {
    return new Branch(start => listDirectory(prefix, start), key => key.startsWith(prefix));
  }

  /** @param {Query} query @param {AbortSignal} signal */
  static search(query, signal) {
    return new Branch(start => search(query, start, signal), matcher(query));
  }

  /**
   * Loads the last page in `starts`. Of overlapping loads, the latest wins.
   * @param {() => string | undefined} keep An entry to follow if new ones push it off the page.
   */
  async load(starts = this.starts, keep = () => undefined) {
    const load = ++this.#loads;
    this.isStale = false;
    this.isLoading = true;
    const outcome = await this.#fetch(starts, keep)
      .catch(error => ({ error: message(error), isStale: true }));
    if (load === this.#loads) Object.assign(this, outcome, { isLoading: false });
  }

  /** @param {string[]} starts @param {() => string | undefined} keep */
  async #fetch(starts, keep) {
    const page = await this.#fetchPage(starts[starts.length - 1]);
    const key = keep();
    if (!key || !page.next || key < page.next) return { page, starts, error: '' };
    return { page: await this.#fetchPage(key), starts: ['', key], skippedTo: key, error: '' };
  }

  /** Moves to a page that covers `key`. @param {string} key */
  async reveal(key) {
    const starts = this.starts.filter(start => start <= key);
    if (!this.page || starts.length < this.starts.length) await this.load(starts);
    if (!this.page?.next || key < this.page.next) return;
    this.skippedTo = key;
    await this.load(['', key]);
  }

  /**
   * Applies an update in place; other changes need a reload.
   * @param {import('../api/watch.js').Change} change
   */
  apply(change) {
    if (this.isStale || !this.#contains(change.key)) return;
    const entry = this.page?.entries.find(it => it.kv?.key === change.key);
    if (change.version <= 1n || (entry && this.isLoading)) this.isStale = true;
    else if (entry) entry.kv = { ...change, value: '' };
  }
}
