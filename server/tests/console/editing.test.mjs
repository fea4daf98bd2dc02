// Creating, editing and deleting keys, alone and against concurrent writers.

import assert from 'node:assert/strict';
import { eventually } from './cluster.mjs';
import { assertValue, scenario } from './fixture.mjs';

scenario('an edit conflict keeps both values', async ({ page, db, ui }) => {
  await db.put('/key', 'original');
  await page.setViewportSize({ width: 1000, height: 520 });
  await ui.open('keys?key=/key');
  await ui.button('Edit').click();
  await ui.field('Value').fill('mine');
  await db.put('/key', 'theirs');
  await ui.sees('theirs');
  await ui.button('Save').dblclick({ delay: 100 });
  await ui.sees('Another client changed this key');
  assert.equal(await page.textContent('del'), 'theirs');
  await eventually(async () => {
    const [added, footer] =
      await Promise.all(['ins', 'footer'].map(it => ui.dialog.locator(it).boundingBox()));
    assert.ok(added.y + added.height <= footer.y, 'the buttons cover the differences');
  });
  await assertValue(db, '/key', 'theirs');

  await page.keyboard.press('Escape');
  await ui.sees('Discard your changes?');
  await ui.choose('Cancel');
  await db.delete('/key');
  await ui.choose('Overwrite');
  await ui.sees('has been deleted');
  assert.equal(await db.get('/key'), undefined);
  await ui.submit('Create again');
  await assertValue(db, '/key', 'mine');
});

scenario('an edit keeps the other bytes, the lease and the v2 TTL', async ({ page, db, ui }) => {
  async function append(key, text, isBinary = false) {
    await ui.open(`keys?key=${key}`);
    await ui.sees(key, ui.region('Details'));
    await ui.button('Edit').click();
    if (isBinary) await ui.choose('Edit anyway');
    await ui.field('Value').waitFor();
    await page.keyboard.press('Control+End');
    await page.keyboard.insertText(text);
    await ui.submit('Save');
  }
  const { ID } = await db.v3('lease/grant', { ID: '9223372036854775805', TTL: 7000 });
  await db.put('/crlf', '\ufeffa\r\nb', ID);
  await append('/crlf', '\nc');
  await assertValue(db, '/crlf', '\ufeffa\r\nb\r\nc');
  assert.equal((await db.get('/crlf')).lease, '9223372036854775805');
  await ui.sees('7ffffffffffffffd');
  await ui.sees(/^1h 5\dm$/, ui.region('Details'));

  const bytes = [...Array(256).keys()];
  await db.put('/binary', Buffer.from(bytes));
  await append('/binary', '\\x00', true);
  await assertValue(db, '/binary', Buffer.from([...bytes, 0]));
  await ui.button('Edit').click();
  await ui.choose('Edit anyway');
  await ui.field('Format').selectOption('Text');
  await ui.sees('would change the value');
  await ui.submit('Cancel');

  const before = await db.v2('PUT', '/ttl?value=a&ttl=600');
  await append('/ttl', 'b');
  const { node } = await db.v2('GET', '/ttl');
  assert.equal(node.value, 'ab');
  assert.ok(Math.abs(new Date(node.expiration) - new Date(before.node.expiration)) < 5000);
});

scenario('creating a key neither overwrites nor silently hides one', async ({ db, ui }) => {
  await db.v2('PUT', '/taken?value=theirs');
  await ui.open('keys');
  await ui.button('New key').click();
  await ui.field('Key').fill('/taken');
  await ui.field('Value').fill('mine');
  await ui.field('Expiry').selectOption('After a TTL');
  await ui.field('TTL in seconds').fill('600');
  await ui.choose('Create');
  await ui.sees('already exists');
  await ui.field('Key').fill('/taken/below');
  await ui.choose('Create');
  await ui.sees('Hide a key from v2 clients?');
  await ui.choose('Cancel');
  await ui.field('Key').fill('/new/key');
  await ui.submit('Create');
  await ui.row('key').waitFor();
  assert.equal((await db.v2('GET', '/taken')).node.value, 'theirs');
  const { node } = await db.v2('GET', '/new/key');
  assert.equal(node.value, 'mine');
  assert.ok(node.ttl > 500);
});

scenario('deletes only what the user confirmed', async ({ db, ui }) => {
  for (const key of ['/dir/a', '/dir/b/b', '/dir0']) await db.v2('PUT', `${key}?value=old`);
  await db.put('/dir', 'shadowed');
  await ui.open('keys?key=/dir/a');
  await ui.button('Delete').click();
  await db.put('/dir/a', 'newer');
  await ui.choose('Delete');
  await ui.sees('newer', ui.dialog);
  await assertValue(db, '/dir/a', 'newer');
  await ui.submit('Delete');
  assert.equal(await db.get('/dir/a'), undefined);

  await ui.row('dir/').click();
  await ui.button('Delete directory').click();
  await ui.sees('1 key', ui.dialog);
  await db.put('/dir/c', 'added');
  await ui.choose('Delete');
  await ui.sees('2 keys', ui.dialog);
  await ui.submit('Delete');
  await ui.row('dir/').waitFor({ state: 'detached' });
  await assertValue(db, '/dir', 'shadowed');
  await assertValue(db, '/dir0', 'old');
});
