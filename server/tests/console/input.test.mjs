// The console stores what the user meant, and only what the user has seen.

import assert from 'node:assert/strict';
import { assertValue, becomes, scenario } from './fixture.mjs';

scenario('a new key has the name that was typed', async ({ page, db, ui }) => {
  async function type(fragment, text) {
    await ui.open(fragment);
    await ui.sees(fragment.split('=')[1] ?? 'No key selected', ui.region('Details'));
    await ui.button('New key').click();
    await page.keyboard.type(text);
  }
  for (const [fragment, text, key] of [
    ['keys', '/app/x', '/app/x'], ['keys', 'plain', 'plain'],
    ['keys?dir=/app/', 'y/z', '/app/y/z'], ['keys?dir=/app/', '/other/x', '/other/x'],
    ['keys', '/t/C:\\x64\\bin', '/t/C:\\x64\\bin'], ['keys', '\\\\host\\x86', '\\\\host\\x86'],
  ]) {
    await type(fragment, text);
    await ui.submit('Create');
    assert.ok(await db.get(key), key);
  }

  await type('keys', '/padded ');
  await ui.sees('Lists will show this name as /padded\\x20');
  await ui.field('Key').fill('\\xff\\x41');
  await ui.dialog.getByLabel('as a byte').check();
  await ui.sees('Lists will show this name as \\xffA');
  await ui.submit('Create');
  assert.ok(await db.get(Buffer.from([0xff, 0x41])));
});

scenario('a limit is stored as typed, and replaces none unasked', async ({ db, ui }) => {
  const stored = async () => (await db.limits()).map(it =>
    [it.prefix, it.bytes, it.keys, it.callsPerSecond, it.bytesPerSecond]);
  await ui.open('load');
  await ui.button('New limit').click();
  await ui.field('Name').fill('/app/*');
  for (const [name, wrong, right] of [
    ['Keys', '1.000', '1,000'], ['Calls/s', '2.9', 'none'], ['Size', '1,5 MiB', '10MB'],
    ['Bytes/s', '1.5', '512 B'],
  ]) {
    await ui.field(name).fill(wrong);
    await ui.choose('Save');
    await ui.sees(new RegExp(`^${name} must be .* and not “${wrong}”`), ui.dialog);
    await ui.field(name).fill(right);
  }
  await ui.choose('Save');
  await ui.sees('A prefix is not a pattern');
  await ui.choose('Cancel');
  await ui.field('Name').fill('/app/');
  await ui.submit('Save');
  assert.deepEqual(await stored(), [['/app/', 10_000_000, 1000, null, 512]]);

  await ui.button('New limit').click();
  await ui.field('Name').fill('/app/');
  await ui.field('Keys').fill('7');
  await ui.press('Control+Enter');
  await ui.dialog.getByRole('row', { name: 'Keys 1000 7' }).waitFor();
  await ui.press('Control+Enter');
  await ui.choose('Cancel');
  assert.deepEqual(await stored(), [['/app/', 10_000_000, 1000, null, 512]]);
  await ui.choose('Save');
  await ui.submit('Change it');
  assert.deepEqual(await stored(), [['/app/', 10_000_000, 7, null, 512]]);
});

scenario('a double click opens one dialog', async ({ page, db, ui }) => {
  await db.put('/dir/key', 'old');
  await db.put('/dir/key', 'new');
  for (const [fragment, name] of [
    ['history?key=/dir/key', 'Restore'], ['keys?dir=/dir/', 'Delete directory'],
    ['history?dir=/dir/', 'Undo from here'],
  ]) {
    await ui.open(fragment);
    await ui.button(name).first().waitFor();
    // Both clicks then precede the response that the dialog waits for.
    await db.freeze();
    await ui.button(name).first().dblclick();
    await db.thaw();
    await ui.dialog.waitFor();
    await page.evaluate(() => fetch('../admin/health').then(response => response.text()));
    assert.equal(await page.getByRole('dialog').count(), 1, name);
    await ui.submit('Cancel');
  }
  await assertValue(db, '/dir/key', 'new');
});

scenario('a repeated key confirms no conflict', async ({ page, db, ui }) => {
  let writes = 0;
  page.on('request', request => { writes += request.url().endsWith('kv/txn'); });
  await db.put('/dir/key', 'first');
  await db.put('/dir/key', 'second');
  for (const [at, [fragment, name]] of [
    ['keys?key=/dir/key', 'Edit'], ['history?key=/dir/key', 'Restore'],
    ['keys?key=/dir/key', 'Delete'],
  ].entries()) {
    await ui.open(fragment);
    await ui.button(name).first().click();
    await ui.dialog.waitFor();
    await db.put('/dir/key', `theirs ${at}`);
    // The page itself repeats the key, so that a slow test cannot leave time for reading.
    await ui.dialog.evaluate(dialog => {
      const observer = new MutationObserver(() => {
        if (!dialog.querySelector('[role=alert]')) return;
        observer.disconnect();
        const key = new KeyboardEvent('keydown', { key: 'Enter', ctrlKey: true });
        setTimeout(() => dialog.dispatchEvent(key), 200);
      });
      observer.observe(dialog, { childList: true, subtree: true });
    });
    await ui.press('Control+Enter');
    await ui.sees('Another client changed this key', ui.dialog);
    await ui.dialog.locator('button.primary:not([aria-disabled])').waitFor();
    assert.equal(writes, at + 1);
    await assertValue(db, '/dir/key', `theirs ${at}`);
    if (name !== 'Delete') await ui.submit('Cancel');
  }
  await ui.press('Control+Enter');
  await becomes(() => db.get('/dir/key'), undefined);
});

scenario('a refused write leaves no lease', async ({ page, db, ui }) => {
  await ui.open('keys');
  await ui.button('New key').click();
  await ui.field('Key').fill('/key');
  await ui.field('Expiry').selectOption('After a TTL');
  await ui.field('TTL in seconds').fill('1.000');
  await ui.choose('Create');
  await ui.sees('The TTL must be a whole number', ui.dialog);
  await ui.field('TTL in seconds').fill('600');
  await ui.field('Value').fill('x'.repeat(20_000));
  await ui.choose('Create');
  await ui.sees(/too large|larger than/, ui.dialog);
  assert.deepEqual(await db.leases(), []);
  await ui.choose('Cancel');
  await ui.submit('Discard');

  await db.v2('PUT', '/app/session?value=old&ttl=7000');
  await db.delete('/app/session');
  await ui.open('history?dir=/app/');
  await ui.button('Undo from here').first().click();
  await ui.sees('1 to create');
  await db.put('/app/session', 'theirs');
  const grant = page.waitForResponse('**/lease/grant');
  await ui.choose('Undo');
  assert.ok((await grant).ok());
  await ui.sees('The undo is incomplete');
  await becomes(() => db.leases(), []);
}, { flags: ['--max-request-bytes', '10000'] });
