// The key tree: paging, search, live updates, the keyboard and unusual data.

import assert from 'node:assert/strict';
import { eventually } from './cluster.mjs';
import { assertValue, scenario } from './fixture.mjs';

scenario('browses keys of both APIs by keyboard', async ({ page, db, ui }) => {
  await db.v2('PUT', '/app/name?value=shop');
  await db.v2('PUT', '/app/empty?dir=true&ttl=7000');
  await db.v2('PUT', '/app/_session?value=x&ttl=600');
  for (const key of ['/app', '/app/', 'plain ', Buffer.from([255, 0])]) await db.put(key, 'v3');
  await ui.open('keys');
  await ui.row('app/').waitFor();
  assert.deepEqual(await ui.rows(), ['/', 'app', 'app/', 'plain\\x20', '\\xff\\x00']);
  await ui.press('/ ArrowDown ArrowDown ArrowDown ArrowRight');
  await ui.sees(/^1h 5\dm$/, ui.row('empty/'));
  await ui.sees(/^9m \d+s$/, ui.row('_session'));
  const countdown = await ui.row('_session').innerText();
  await eventually(async () => assert.notEqual(await ui.row('_session').innerText(), countdown));
  await ui.press('End ArrowUp ArrowUp Enter');
  await ui.sees('shop', ui.region('Details'));
  await ui.press('Tab Enter End s Control+Enter');
  await ui.sees('shops', ui.region('Details'));
  await assertValue(db, '/app/name', 'shops');
  await ui.press('Tab Tab Enter Tab Enter');
  await ui.row('name').waitFor({ state: 'detached' });
  await ui.row('plain\\x20').and(page.locator(':focus')).waitFor();
});

scenario('pages and searches a large directory without loading it', async ({ page, db, ui }) => {
  await db.fill('/big/', 2500);
  await db.put('/last/Ünique', 'x');
  const responses = [];
  page.on('response', response => {
    if (!/kv\/range|v2\/keys/.test(response.url())) return;
    responses.push(response.text().catch(() => ''));
  });
  await ui.open('keys?dir=/big/');
  await ui.sees('2,500', ui.row('big/'));
  await ui.row('last/').waitFor();
  const loaded = new Set((await Promise.all(responses)).join().match(/"key":"[^"]*"/g)).size;
  assert.ok(loaded > 100 && loaded < 250, `${loaded} keys were loaded`);
  await ui.row('Next page').click();
  await ui.row('000100').waitFor();
  assert.equal(await ui.row('000099').count(), 0);
  await ui.row('Previous page').click();
  await ui.row('000099').waitFor();

  await page.getByLabel('Search keys').fill('ünIQ');
  await eventually(async () => assert.deepEqual(await ui.rows(), ['/last/Ünique']));
  await page.getByLabel('Search mode').selectOption('Starts with');
  await ui.sees('No matches');
  await page.getByLabel('Search keys').fill('/big/00249');
  await eventually(async () => assert.equal((await ui.rows()).length, 10));
});

scenario('shows a linked key that is beyond the first page', async ({ page, db, ui }) => {
  await db.fill('/big/', 300);
  await db.fill('/big/sub/', 260);
  const selected = page.getByRole('treeitem', { selected: true });
  for (const key of ['sub/000250', '000150', '000007']) {
    await ui.open(`keys?key=/big/${key}`);
    await ui.sees(key.slice(-6), selected);
  }
  await ui.open('keys?key=/big/000299');
  await ui.row('000299').waitFor();
  await ui.row('First page').first().click();
  await ui.row('000001').waitFor();
});

scenario('pages through large and empty subdirectories exactly once', async ({ db, ui }) => {
  const names = Array.from({ length: 60 }, (_, at) => `${10 + at}/`);
  for (const [at, name] of names.entries()) {
    await (at % 2 ? db.v2('PUT', `/${name}?dir=true`) : db.fill(`/${name}`, at ? 20 : 120));
  }
  await ui.open('keys');
  await ui.row('Next page').waitFor();
  const first = await ui.rows();
  await ui.row('Next page').click();
  await ui.row('Previous page').waitFor();
  assert.deepEqual([...first, ...await ui.rows()].filter(name => /^\d/.test(name)), names);
});

scenario('updates live, also after a restart', async ({ page, db, ui }) => {
  await ui.open('keys?key=/live');
  await ui.sees('No keys');
  // Search results are not polled, so only the watch can update them.
  await page.getByLabel('Search keys').fill('live');
  await ui.sees('No matches');
  await db.put('/live', 'first');
  await ui.row('/live').waitFor();
  await ui.sees('first');
  await db.kill();
  await ui.sees('Disconnected');
  await db.start();
  await db.v2('PUT', '/live?value=second');
  await ui.sees('second');
  await db.delete('/live');
  await ui.sees('This key does not exist');
  await ui.sees('No matches');
});

scenario('renders markup as text in every view', async ({ page, db, ui }) => {
  const key = '<img src=x onerror=alert(1)>"\'&amp;#?%41';
  const value = '</pre></textarea><script>alert(2)</script><b>bold</b>';
  await db.put(key, '<b>old</b>');
  await db.put(key, value);
  const assertInert = async () =>
    assert.equal(await page.locator(':is(main, dialog) :is(img, script, b)').count(), 0);
  await ui.open('keys');
  await ui.row(key).click();
  assert.equal(await page.textContent('pre'), value);
  await ui.button('Edit').click();
  assert.equal(await ui.field('Value').inputValue(), value);
  await assertInert();
  await ui.submit('Cancel');
  await ui.region('Details').getByText('History').click();
  await ui.sees(key, ui.region('Events'));
  assert.equal(await page.textContent('ins'), value);
  await ui.button('Restore').click();
  await ui.sees(key, ui.dialog);
  await assertInert();
});

scenario('keeps very long keys and values inside the page', async ({ page, db, ui }) => {
  await db.put(`/${'é'.repeat(16_000)}`, Buffer.alloc(1_000_000, 0xfe));
  await ui.open('keys');
  await page.getByRole('treeitem').nth(1).click();
  await ui.sees('showing the first 32 KiB');
  assert.ok(await page.$eval('main', main => main.scrollWidth <= main.clientWidth));
  const download = page.waitForEvent('download');
  await ui.button('Download').click();
  const chunks = await (await (await download).createReadStream()).toArray();
  assert.ok(Buffer.concat(chunks).equals(Buffer.alloc(1_000_000, 0xfe)));
});
