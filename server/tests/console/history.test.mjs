// Past values, restoring them, and the event feed.

import assert from 'node:assert/strict';
import { eventually } from './cluster.mjs';
import { assertValue, scenario } from './fixture.mjs';

scenario('shows history across deletions and restores a value', async ({ page, db, ui }) => {
  const first = await db.put('/key', 'host\nport=1\r\n');
  const second = await db.put('/key', 'host\nport=2\r\n');
  await db.delete('/key');
  await db.put('/key', 'again');
  await db.delete('/key');
  await ui.open('history?key=/key');
  await ui.sees('No earlier versions');
  assert.deepEqual(await page.locator('article .badge').allTextContents(),
    ['Deleted', 'Created', 'Deleted', 'Updated', 'Created']);
  assert.deepEqual(await page.locator('mark').allTextContents(), ['1', '2']);
  await page.getByLabel(`Revision ${first}`).getByText('Restore').click();
  await ui.dialog.waitFor();
  await db.put('/key', 'concurrent');
  await ui.choose('Restore');
  await ui.sees('concurrent', ui.dialog);
  await ui.submit('Restore');
  await assertValue(db, '/key', 'host\nport=1\r\n');

  for (let at = 0; at < 5; at++) await db.put('/key', `${at}`);
  await db.v3('kv/compaction', { revision: second });
  await page.reload();
  await ui.button('Older versions').click();
  await ui.sees('Earlier history has been compacted');
  assert.deepEqual(await page.locator('pre').allTextContents(), ['host\nport=2\\x0d\n']);
});

scenario('the feed resumes, reports gaps and stays bounded', async ({ page, db, ui }) => {
  async function whileDisconnected(change) {
    await page.route('**/v3/watch', route => route.abort());
    await db.kill();
    await ui.sees('Not live');
    await db.start();
    await change();
    await page.unrouteAll();
  }
  const values = () => page.locator('.feed .preview').allTextContents();
  await ui.open('history');
  await ui.sees('No events');
  await db.put('/key', 'first');
  await ui.sees('first');
  await whileDisconnected(() => db.put('/key', 'second'));
  await eventually(async () => assert.deepEqual(await values(), ['second', 'first']));
  await whileDisconnected(async () => {
    await db.put('/key', 'lost');
    await db.v3('kv/compaction', { revision: await db.put('/key', 'third') });
  });
  await ui.sees('may be missing');
  await ui.sees('third');
  await db.fill('/many/', 500);
  await ui.sees('/many/000499');
  assert.equal((await values()).length, 200);
  await page.getByLabel('Filter by prefix').fill('/key');
  await eventually(async () => assert.deepEqual(await values(), ['third']));
});

scenario('restores a value by keyboard from a full feed', async ({ page, db, ui }) => {
  await db.fill('/many/', 200);
  await db.put('/key', 'old');
  await db.put('/key', 'new');
  await db.put('/other', 'x');
  await ui.open('history');
  await ui.sees('/other');
  await ui.press('/ Tab End Home ArrowDown Enter');
  await ui.button('Restore').waitFor();
  // Key, Show history, Open key, the differences, Full value, Restore.
  await ui.press('Tab Tab Tab Tab Tab Tab Enter');
  await ui.dialog.waitFor();
  await ui.press('Control+Enter');
  await page.locator('dialog').waitFor({ state: 'detached' });
  await assertValue(db, '/key', 'old');
});
