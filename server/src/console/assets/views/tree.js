// The key tree, with the keyboard behavior of the WAI-ARIA tree pattern.

import { readSpace } from '../api/usage.js';
import { keyLabel, unescapeBytes } from '../lib/bytes.js';
import { emptyState, h, notice } from '../lib/dom.js';
import { number, size } from '../lib/format.js';
import { patch, retained } from '../lib/patch.js';
import { link } from '../lib/route.js';
import { latestOnly, repeat } from '../lib/tasks.js';
import { Branch } from './branch.js';

/** @import { Entry, Query } from '../api/listing.js' */
/** @import { Target } from '../lib/route.js' */
/** @typedef {{id: string, text: string, level: number, entry?: Entry, activate(): unknown}} Row */

/** v2 directories change without v3 events, so open directories are also polled. */
const POLL_MS = 5000;
const REVEAL_DEPTH_MAX = 32;

/** Sizes cost the member a walk over the keys, so it rests this many times as long in between. */
const SIZE_PAUSE_FACTOR = 50;
const SIZED_DIRECTORIES_MAX = 1000;

export class Tree {
  #list = h('div', { role: 'tree', ariaLabel: 'Keys' });
  #status = h('div');
  element = h('div', 'scroll', this.#status, this.#list);
  #root = Branch.directory('');
  /** The open directories, by prefix. */
  #open = new Map([['/', Branch.directory('/')]]);
  /** @type {Branch | undefined} */
  #results;
  /** The branches that the last render displayed. @type {Branch[]} */
  #shown = [];
  /** @type {Row[]} */
  #rows = [];
  /** @type {Map<string, HTMLElement>} */
  #elements = new Map();
  /**
   * The bytes of each shown branch and its subdirectories, and when to read them again.
   * @type {WeakMap<Branch, {bytes: Map<string, number>, due: number}>}
   */
  #sizes = new WeakMap();
  #wakeSizes;
  #selected = '';
  #focused = '';
  #scrolledTo = '';
  #countdowns;
  #searchSignal;
  #wake;

  /** @param {import('./countdown.js').Countdowns} countdowns @param {AbortSignal} signal */
  constructor(countdowns, signal) {
    this.#countdowns = countdowns;
    this.#searchSignal = latestOnly(signal);
    this.#list.onkeydown = event => this.#onKey(event);
    this.#wake = repeat(async () => {
      for (const branch of this.#shown) {
        if (branch.isStale && !branch.isLoading) await this.#refresh(branch);
      }
      this.#render();
    }, POLL_MS, signal);
    repeat(() => this.#results || this.reload(), POLL_MS, signal);
    this.#wakeSizes = repeat(() => this.#loadSizes(), POLL_MS, signal);
  }

  /** Reloads a branch, and stays with the focused row. @param {Branch} branch */
  async #refresh(branch) {
    const { starts } = branch;
    await branch.load(starts, () => this.#focusedEntry(branch)?.key);
    if (branch.starts === starts || !this.#focusedEntry(branch)) return;
    this.#render();
    this.#elements.get(this.#focused)?.scrollIntoView({ block: 'nearest' });
  }

  /** The entry whose row has the focus, or is a directory above that row. @param {Branch} branch */
  #focusedEntry(branch) {
    if (!this.#list.contains(document.activeElement)) return undefined;
    const key = this.#rows.find(row => row.id === this.#focused)?.entry?.key;
    return branch.page?.entries.find(it => (it.kv ? key === it.key : key?.startsWith(it.key)));
  }

  async #loadSizes() {
    for (const [prefix, branch] of [...this.#open, /** @type {const} */ (['', this.#root])]) {
      const started = performance.now();
      const isDue = (this.#sizes.get(branch)?.due ?? 0) <= started;
      const hasOwnSize = (/** @type {Entry} */ it) => it.kv || this.#open.has(it.key);
      const isNeeded = prefix || !branch.page?.entries.every(hasOwnSize);
      if (!isDue || !isNeeded || !branch.page || !this.#shown.includes(branch)) continue;
      // The tree is usable without sizes, and reports its own errors.
      const space = await readSpace(prefix, 1, SIZED_DIRECTORIES_MAX).catch(() => undefined);
      const bytes = new Map(space?.keys.prefixes.map(it => [unescapeBytes(it.name), it.bytes]));
      if (space) bytes.set(prefix, space.keys.bytes);
      const pause = Math.max(POLL_MS, SIZE_PAUSE_FACTOR * (performance.now() - started));
      this.#sizes.set(branch, { bytes, due: started + pause });
      this.#render();
    }
  }

  reload() {
    for (const branch of this.#shown) branch.isStale = true;
    this.#wake();
  }

  /** @param {import('../api/watch.js').Change[]} changes */
  apply(changes) {
    for (const branch of this.#shown) changes.forEach(change => branch.apply(change));
    this.#wake();
  }

  /** @param {Query} query An empty text returns to the directories. */
  search(query) {
    const signal = this.#searchSignal();
    this.#results = query.text ? Branch.search(query, signal) : undefined;
    this.#render();
    if (!this.#results) this.reload();
  }

  /** Highlights a row and opens the directories that lead to it. @param {Target} target */
  select({ key, isDirectory }) {
    const id = link('keys', key, isDirectory);
    const wasClicked = id === this.#selected && !this.#results;
    this.#selected = id;
    if (key && !wasClicked) this.#reveal(key);
    this.#render();
  }

  /** @param {string} key */
  #reveal(key) {
    const slashes = [...key.matchAll(/\//g)].slice(0, REVEAL_DEPTH_MAX);
    const prefixes = slashes.map(slash => key.slice(0, slash.index + 1));
    const branches = prefixes.map(prefix => {
      const branch = this.#open.get(prefix) ?? Branch.directory(prefix);
      this.#open.set(prefix, branch);
      return branch;
    });
    for (const [at, branch] of [this.#root, ...branches].entries()) {
      branch.reveal(prefixes[at] ?? key).then(() => this.#render());
    }
  }

  /** Without an index, returns to the row that had the focus last. */
  focus(index = this.#rows.findIndex(row => row.id === this.#focused)) {
    this.#elements.get(this.#rows[index]?.id)?.focus();
  }

  /** @param {string} prefix */
  #toggle(prefix) {
    if (!this.#open.delete(prefix)) this.#open.set(prefix, Branch.directory(prefix));
    this.#render();
  }

  /**
   * @param {Branch} branch @param {string} prefix @param {number} level @returns {Generator<Row>}
   */
  *#flatten(branch, prefix, level) {
    this.#shown.push(branch);
    const { page, starts } = branch;
    if (!page && !branch.isLoading && !branch.error) branch.load().then(() => this.#render());
    if (page && !this.#sizes.has(branch)) this.#wakeSizes();
    /** @param {string} text @param {string[]} wanted */
    const pager = (text, wanted) => ({
      id: text + prefix, text, level,
      activate: async () => {
        await branch.load(wanted);
        this.#render();
        this.focus(this.#rows.findIndex(row => row.entry && row.entry === branch.page?.entries[0]));
      },
    });
    const back = starts.at(-1) === branch.skippedTo ? 'First page' : 'Previous page';
    if (starts.length > 1) yield pager(back, starts.slice(0, -1));
    for (const entry of page?.entries ?? []) {
      const id = link('keys', entry.key, !entry.kv);
      const activate = () => {
        // The first click on an open directory only selects it.
        const toggles = !entry.kv && (id === this.#selected || !this.#open.has(entry.key));
        location.hash = this.#selected = id;
        if (toggles) this.#toggle(entry.key);
      };
      const text = keyLabel(entry.key.slice(prefix.length)) || '(empty name)';
      yield { id, text, level, entry, activate };
      const child = !entry.kv && this.#open.get(entry.key);
      if (child) yield* this.#flatten(child, entry.key, level + 1);
    }
    const forward = this.#results ? 'Search further' : 'Next page';
    if (page?.next) yield pager(forward, [...starts, page.next]);
  }

  #render() {
    const hadFocus = this.#list.contains(document.activeElement);
    const position = this.#rows.findIndex(row => row.id === this.#focused);
    const top = this.#results ?? this.#root;
    this.#shown = [];
    this.#rows = [...this.#flatten(top, '', 1)];
    if (!this.#rows.some(row => row.id === this.#focused)) {
      this.#focused = (this.#rows[Math.max(position, 0)] ?? this.#rows.at(-1))?.id ?? '';
    }
    this.#elements = new Map(this.#rows.map(row => [row.id, this.#renderRow(row)]));
    patch(this.#list, ...this.#elements.values());
    if (hadFocus) this.#elements.get(this.#focused)?.focus({ preventScroll: true });
    if (this.#scrolledTo !== this.#selected && this.#elements.has(this.#selected)) {
      this.#scrolledTo = this.#selected;
      this.#elements.get(this.#selected)?.scrollIntoView({ block: 'nearest' });
    }

    const error = this.#shown.find(branch => branch.error)?.error;
    if (error) patch(this.#status, notice('warn', error));
    else if (this.#rows.length) patch(this.#status);
    else if (!top.page) patch(this.#status, h('p', 'empty', 'Loading…'));
    else if (this.#results) patch(this.#status, emptyState('No matches', 'Try another key name.'));
    else patch(this.#status, emptyState('No keys', 'Keys that you can read will appear here.'));
  }

  /** @param {Row} row */
  #renderRow({ id, text, level, entry, activate }) {
    const element = this.#elements.get(id) ?? retained(h('div', { role: 'treeitem' },
      h('span', 'icon'), h('span', 'name'), h('span', 'badge warn'), h('span', 'muted')));
    const [icon, name, ttl, count] = element.querySelectorAll('span');
    element.className = entry ? '' : 'pager';
    element.ariaLevel = `${level}`;
    element.ariaSelected = `${id === this.#selected}`;
    element.tabIndex = id === this.#focused ? 0 : -1;
    element.style.setProperty('--level', `${level}`);
    element.onclick = activate;
    element.onfocus = () => {
      this.#elements.get(this.#focused)?.setAttribute('tabindex', '-1');
      this.#focused = id;
      element.tabIndex = 0;
    };
    if (name.textContent !== text) element.ariaLabel = name.title = name.textContent = text;
    if (entry) this.#countdowns.attach(ttl, entry);
    if (entry && !entry.kv) {
      const branch = this.#open.get(entry.key);
      element.ariaExpanded = `${branch !== undefined}`;
      const keys = branch?.page ? number(branch.page.count ?? 0) : branch && '…';
      const sizes = this.#shown.map(it => this.#sizes.get(it)?.bytes.get(entry.key));
      const bytes = sizes.findLast(Boolean);
      patch(count, [keys, bytes && size(bytes)].filter(Boolean).join(' · '));
      icon.onclick = event => {
        event.stopPropagation();
        this.#toggle(entry.key);
      };
    }
    return element;
  }

  /** @param {KeyboardEvent} event */
  #onKey(event) {
    const at = this.#rows.findIndex(row => row.id === this.#focused);
    if (at < 0 || event.altKey || event.ctrlKey || event.metaKey) return;
    const { entry, level, activate } = this.#rows[at];
    const directory = entry && !entry.kv ? entry.key : '';
    const isOpen = this.#open.has(directory);
    switch (event.key) {
      case 'ArrowDown': this.focus(at + 1); break;
      case 'ArrowUp': this.focus(at - 1); break;
      case 'Home': this.focus(0); break;
      case 'End': this.focus(this.#rows.length - 1); break;
      case 'Enter': case ' ': activate(); break;
      case 'ArrowRight':
        if (isOpen) this.focus(at + 1);
        else if (directory) this.#toggle(directory);
        break;
      case 'ArrowLeft':
        if (isOpen) this.#toggle(directory);
        else this.focus(this.#rows.slice(0, at).findLastIndex(row => row.level < level));
        break;
      default: return;
    }
    event.preventDefault();
  }
}
