// The History view: the event feed, beside one key's versions or a directory's changes.

import { canWrite } from '../api/access.js';
import { versionAt } from '../api/history.js';
import { get } from '../api/kv.js';
import { escapeBytes, keyLabel, unescapeBytes } from '../lib/bytes.js';
import { button, emptyState, fill, h, notice } from '../lib/dom.js';
import { message } from '../lib/format.js';
import { patch } from '../lib/patch.js';
import { keyRange } from '../lib/ranges.js';
import { currentRoute, link } from '../lib/route.js';
import { latestOnly, repeat } from '../lib/tasks.js';
import { directoryHistory } from './changes.js';
import { confirmRestore } from './confirm.js';
import { diffBlock } from './differences.js';
import { changeBadge, eventFeed } from './feed.js';
import { timeLookup } from './time.js';
import { valueBlock } from './value.js';

/** @import { Version } from '../api/history.js' */

const PAGE_VERSIONS = 10;

/** @param {AbortSignal} signal @returns {import('../lib/route.js').View} */
export function historyView(signal) {
  const input = h('input', {
    className: 'mono', placeholder: 'Key, or a directory ending in /', ariaLabel: 'Key',
    required: true, spellcheck: false,
  });
  const open = h('a', 'button', 'Open key');
  const form = h('form', 'toolbar', input, h('button', {}, 'Show history'), open);
  const body = h('div', { className: 'scroll padded stack', tabIndex: -1 });
  const pageSignal = latestOnly(signal);
  form.onsubmit = event => {
    event.preventDefault();
    const key = unescapeBytes(input.value);
    const { target } = currentRoute();
    if (key === target.key) select(target);
    else location.hash = link('history', key, key.endsWith('/'));
  };

  /** @param {string} key @param {bigint} from */
  function show(key, from) {
    const shown = pageSignal();
    if (body.contains(document.activeElement)) body.focus();
    if (key) fill(body, ...versionPage(key, from, revision => show(key, revision), shown));
    else fill(body, emptyState('No key selected', 'Select an event, or enter a key above.'));
  }

  /** @param {import('../lib/route.js').Target} target */
  function select({ key, isDirectory }) {
    input.value = escapeBytes(key);
    open.href = link('keys', key, isDirectory);
    open.textContent = isDirectory ? 'Open directory' : 'Open key';
    open.hidden = !key;
    if (key && isDirectory) fill(body, ...directoryHistory(key, pageSignal()));
    else show(key, 0n);
  }

  return {
    element: h('div', 'split',
      eventFeed(signal), h('section', { className: 'card', ariaLabel: 'Versions' }, form, body)),
    select,
  };
}

/**
 * @param {string} key @param {bigint} from The newest revision to show; 0 is the current one.
 * @param {(from: bigint) => void} goTo @param {AbortSignal} signal
 */
function versionPage(key, from, goTo, signal) {
  const latest = () => button('Show latest', () => goTo(0n), 'quiet');
  const top = h('div', {}, from > 0n && latest());
  const list = h('div', 'stack');
  const timeOf = timeLookup(signal);
  const end = h('div', 'muted', 'Loading…');
  /** @param {unknown} error */
  const failure = error =>
    notice('warn', message(error), button('Retry', () => goTo(from), 'quiet'));

  /**
   * @param {Version} version @param {Version | string | undefined} older
   * @param {boolean} isNewest
   */
  function versionCard({ revision, kv }, older, isNewest) {
    const previous = typeof older === 'string' ? undefined : older?.kv;
    const restore = () => kv && confirmRestore(kv).then(
      isRestored => isRestored && goTo(0n), error => fill(top, failure(error)));
    return h('article', { ariaLabel: `Revision ${revision}` },
      h('header', {},
        h('h3', {}, `Revision ${revision} `, changeBadge(kv?.version ?? 0n)),
        kv && h('span', 'muted', `Version ${kv.version}`), timeOf(key, revision),
        kv && !isNewest && canWrite(keyRange(key)) && button('Restore', restore)),
      kv && previous && diffBlock(previous.value, kv.value),
      kv && (previous
        ? h('details', {}, h('summary', {}, 'Full value'), valueBlock(kv.value))
        : valueBlock(kv.value)));
  }

  /** The list stays still while it is being read. @param {bigint | undefined} shown */
  function announceChanges(shown) {
    repeat(async () => {
      const now = await get(key, { keys_only: true }).then(kv => kv?.revision, () => shown);
      if (now !== shown) patch(top, notice('info', 'This key has changed.', latest()));
    }, 2000, signal);
  }

  async function load() {
    let version = await versionAt(key, from, signal);
    if (!from) announceChanges(typeof version === 'string' ? undefined : version.kv?.revision);
    for (let count = 0; typeof version !== 'string' && !signal.aborted; count++) {
      /** @type {bigint} */
      const revision = version.revision;
      if (count === PAGE_VERSIONS) return fill(end, button('Older versions', () => goTo(revision)));
      const findOlder = () => (revision > 1n ? versionAt(key, revision - 1n, signal) : 'start');
      // A creation has no diff, so it need not wait for the search for an earlier deletion.
      /** @type {Version | 'start' | 'compacted' | undefined} */
      const older = version.kv?.version === 1n ? undefined : await findOlder();
      list.append(versionCard(version, older, !from && !count));
      version = older ?? await findOlder();
    }
    if (version === 'compacted') finish('Earlier history has been compacted.');
    else finish(list.children.length ? 'No earlier versions.' : 'No key has had this name.');
  }

  /** A name without versions is often a directory without its slash. @param {string | Node} text */
  function finish(text) {
    const mayBeDirectory = !list.children.length && !key.endsWith('/');
    const href = link('history', `${key}/`, true);
    fill(end, text, mayBeDirectory
      && h('p', {}, h('a', { href }, `Show the history of the directory ${keyLabel(`${key}/`)}`)));
  }
  load().catch(error => finish(failure(error)));
  return [top, list, end];
}
