// The panel for the selected key or directory.

import { canRead, canWrite } from '../api/access.js';
import { countKeys, get } from '../api/kv.js';
import { badge, button, emptyState, fact, h } from '../lib/dom.js';
import { plural } from '../lib/format.js';
import { patch, retained } from '../lib/patch.js';
import { keyRange, prefixRange } from '../lib/ranges.js';
import { link } from '../lib/route.js';
import { confirmDelete, confirmDeleteDirectory } from './confirm.js';
import { openEditor } from './editor.js';
import { leaseLink, panel } from './panel.js';
import { ValueView } from './value.js';

/**
 * @param {string} key @param {import('./countdown.js').Countdowns} countdowns
 * @param {() => void} onDeleted @param {AbortSignal} signal
 */
export function keyDetails(key, countdowns, onDeleted, signal) {
  /** @type {import('../api/kv.js').Kv | undefined} */
  let kv;
  const edit = button('Edit', () => openEditor(key, kv));
  const remove = button('Delete', async () => {
    if (kv && await confirmDelete(kv)) onDeleted();
  }, 'danger');
  edit.hidden = remove.hidden = true;
  const [ttl, value] = [retained(h('span', { role: 'timer' }, '–')), new ValueView()];
  const [topDirectory] = /^\/[^/]*\//.exec(key) ?? [];
  const withoutTtl =
    topDirectory && !canRead(prefixRange(topDirectory)) ? 'None that you can see' : 'None';
  const history = h('a', { className: 'button', href: link('history', key) }, 'History');
  const readOnly = canRead(keyRange(key)) ? [badge('Read-only'), history] : [];
  const actions = canWrite(keyRange(key)) ? [edit, history, remove] : readOnly;
  return panel(key, actions, async body => {
    const current = kv && await get(key, { keys_only: true });
    if (current && current.revision === kv?.revision && current.lease === kv.lease) return;
    kv = await get(key);
    edit.hidden = remove.hidden = !kv;
    if (!kv) {
      return patch(body, emptyState('This key does not exist', 'History may have past values.'));
    }
    await value.show(kv.value);
    patch(body,
      h('dl', {},
        fact('Version', `${kv.version}`),
        fact('Modified at revision', `${kv.revision}`),
        fact('Created at revision', `${kv.created}`),
        fact('TTL', ttl),
        kv.lease !== 0n && fact('Lease', leaseLink(kv.lease))),
      value.element);
    countdowns.attach(ttl, { kv, isSelected: true }, withoutTtl);
  }, signal);
}

/** @param {string} prefix @param {() => void} onDeleted @param {AbortSignal} signal */
export function directoryDetails(prefix, onDeleted, signal) {
  const remove = () => {
    confirmDeleteDirectory(prefix).then(isDeleted => isDeleted && onDeleted(), details.report);
  };
  const mayDelete = prefix !== '/' && prefix.endsWith('/') && canWrite(prefixRange(prefix));
  const actions = [
    canRead(prefixRange(prefix))
      && h('a', { className: 'button', href: link('history', prefix, true) }, 'History and undo'),
    mayDelete && button('Delete directory', remove, 'danger'),
  ];
  const details = panel(prefix, actions, async body => {
    const count = plural(await countKeys(prefix), 'key');
    const scope = canRead(prefixRange(prefix)) ? '' : ' Keys that you cannot read are not counted.';
    patch(body, emptyState(count, `In this directory and its subdirectories.${scope}`));
  }, signal);
  return details;
}
