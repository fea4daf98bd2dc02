// Confirmations for deleting and restoring. Each applies only to the state that it shows; after a
// conflict it shows the new state and asks again.

import { Conflict, KeyWriter, get, read, remove, removePrefix } from '../api/kv.js';
import { keyTtl, removeDirectory, shadowedBy } from '../api/v2.js';
import { keyLabel } from '../lib/bytes.js';
import { fill, h, notice } from '../lib/dom.js';
import { message, plural } from '../lib/format.js';
import { prefixRange } from '../lib/ranges.js';
import { openDialog } from './dialog.js';
import { diffBlock } from './differences.js';
import { valueBlock } from './value.js';

/** @import { Kv } from '../api/kv.js' */

/** @param {Kv} kv */
export function confirmDelete(kv) {
  const preview = h('div', {}, valueBlock(kv.value));
  return openDialog({
    title: 'Delete this key?',
    body: [h('code', {}, keyLabel(kv.key)), preview],
    action: 'Delete', success: 'The key has been deleted.', isDangerous: true,
    onSubmit: () => remove(kv).catch(error => {
      if (error instanceof Conflict) {
        if (!error.current) return;
        kv = error.current;
        fill(preview, valueBlock(kv.value));
      }
      throw error;
    }),
  });
}

/** @param {string} prefix */
export async function confirmDeleteDirectory(prefix) {
  const summary = h('strong');
  async function recount() {
    const { count, revision } = await read(prefixRange(prefix), { count_only: true });
    summary.textContent = plural(count, 'key');
    return revision;
  }
  let revision = await recount();
  return openDialog({
    title: 'Delete this directory?',
    body: [h('p', {}, 'This deletes ', h('code', {}, keyLabel(prefix)), ' and its ', summary, '.')],
    action: 'Delete', success: 'The directory has been deleted.', isDangerous: true,
    async onSubmit() {
      if (!await removePrefix(prefix, revision)) {
        revision = await recount();
        throw new Error('Another client added keys, so this attempt deleted nothing. Check the new '
          + 'count.');
      }
      await removeDirectory(prefix).catch(cause => {
        const outcome = 'The keys have been deleted, but the empty v2 directory may remain.';
        throw new Error(`${outcome} ${message(cause)}`, { cause });
      });
    },
  });
}

/** @param {Kv} old */
export async function confirmRestore(old) {
  let current = await get(old.key);
  const hidden = current ? undefined : await shadowedBy(old.key);
  const [preview, writer] = [h('div', 'stack'), new KeyWriter(keyTtl)];
  const render = () => fill(preview,
    diffBlock(current?.value ?? '', old.value),
    h('p', 'muted', current
      ? 'This writes a new version and keeps the current TTL or lease.'
      : 'This creates the key again, without a TTL or lease.'),
    hidden && notice('warn', `v2 clients will see a directory instead of the key ${hidden}.`));
  render();
  return openDialog({
    title: `Restore revision ${old.revision}?`,
    body: [h('code', {}, keyLabel(old.key)), preview],
    action: 'Restore', success: 'The value has been restored.', isWide: true,
    onSubmit: () => writer.put(old.key, old.value, current, 'keep').catch(error => {
      if (error instanceof Conflict) {
        current = error.current;
        render();
      }
      throw error;
    }),
  });
}
