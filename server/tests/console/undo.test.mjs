// The times of changes, a directory's history, and undo.

import assert from 'node:assert/strict';
import { test } from 'node:test';
import { parsePoint } from '../../src/console/assets/lib/point.js';
import { enableAuth, signIn } from './accounts.mjs';
import { base64, eventually } from './cluster.mjs';
import { MARKUP, assertValue, becomes, scenario } from './fixture.mjs';

async function preview(page, point) {
  await page.getByLabel('Undo to').fill(`${point}`);
  await page.keyboard.press('Enter');
}

const plan = page => page.locator('.plan summary').allTextContents();

test('a point is a revision, an age or a time', () => {
  const now = Date.UTC(2026, 2, 10);
  assert.equal(parsePoint(' 9007199254740993 ', now), 9007199254740993n);
  assert.equal(parsePoint('1h30m', now), now - 90 * 60_000);
  assert.equal(parsePoint('2026-01-31T14:05:09+01:00', now), Date.UTC(2026, 0, 31, 13, 5, 9));
  for (const text of ['2026-01-31T14:05:09+0100', '2026-01-31 13:05:09 UTC']) {
    assert.equal(parsePoint(text, now), Date.UTC(2026, 0, 31, 13, 5, 9));
  }
  assert.equal(parsePoint('2026-01-31 14:05', now), new Date(2026, 0, 31, 14, 5).getTime());
  for (const text of ['', '0', '-1', '10x', '2026-02-30 10:00', '2026-01-01 25:00', '99999999d']) {
    assert.throws(() => parsePoint(text, now), /is not a revision/);
  }
  assert.throws(() => parsePoint('2027-01-01 00:00', now), /in the future/);
});

scenario('undoes a directory, and reports what it leaves', async ({ page, db, ui }) => {
  const binary = Buffer.from([0, 255, 13, 10]);
  for (const id of [1, 2, 3]) await db.grant(id);
  await db.v2('PUT', '/app/ttl?value=old&ttl=7000');
  await db.put(`/app/${MARKUP}`, binary);
  for (const name of ['contested', 'edited', 'same']) await db.put(`/app/${name}`, 'old');
  for (const id of [1, 2, 3]) await db.put(`/app/lease-${id}`, 'old', id);
  const { header: { revision } } = await db.delete('/app/', '/app0');
  await db.v3('lease/revoke', { ID: 2 });
  await db.put('/app/same', 'old');
  await db.put('/app/edited', 'new');
  await db.put('/app/added', 'new');
  await db.v3('kv/compaction', { revision: await db.put('/app0', 'outside') });

  await ui.open('keys?dir=/app/');
  await page.getByText('History and undo').click();
  const deletion = page.getByLabel(`Revision ${revision}`, { exact: true });
  await ui.sees('And 3 more', deletion);
  await deletion.getByText('Undo from here').click();
  await becomes(() => plan(page), [
    `Create/app/${MARKUP} `, 'Delete/app/added ', 'Create/app/contested ', 'Update/app/edited ',
    'Create/app/lease-1 with its lease 1', 'Create/app/lease-3 with its lease 3',
    'Create/app/ttl with a new lease for the rest of its TTL',
    'Skip/app/lease-2 its lease or TTL has ended',
  ]);
  await ui.dialog.getByText('/app/edited').click();
  await becomes(() => page.locator('dialog :is(del, ins)').allTextContents(), ['new', 'old']);
  await ui.assertContained();
  assert.equal(await db.get('/app/contested'), undefined);
  await db.put('/app/contested', 'theirs');
  await db.v3('lease/revoke', { ID: 3 });
  await ui.choose('Undo');
  await ui.sees('Restored 5 keys. Skipped 1 key');
  await ui.sees('/app/contested Another client changed it');
  await ui.sees('/app/lease-3 Its lease or TTL ended');
  await ui.submit('Close');
  await assertValue(db, `/app/${MARKUP}`, binary);
  await assertValue(db, '/app/edited', 'old');
  await assertValue(db, '/app/contested', 'theirs');
  await assertValue(db, '/app0', 'outside');
  assert.equal((await db.get('/app/lease-1')).lease, '1');
  assert.equal((await db.get('/app/same')).version, '1');
  assert.ok(Math.abs((await db.v2('GET', '/app/ttl')).node.ttl - 6900) <= 102);
  for (const name of ['added', 'lease-2']) assert.equal(await db.get(`/app/${name}`), undefined);

  await preview(page, revision - 1);
  await ui.dialog.getByLabel('Restore them').check();
  await ui.sees('2 to create, 1 to update, 0 to delete');
  await ui.choose('Undo');
  await ui.sees('The undo is complete');
  await ui.submit('Close');
  await assertValue(db, '/app/lease-2', 'old');
  assert.equal((await db.get('/app/lease-2')).lease, undefined);
});

scenario('leaves locks and expired directories, and notices a loss', async ({ page, db, ui }) => {
  for (const id of [26, 27]) await db.grant(id);
  await db.put('/app/lock/1a', '', 26);
  await db.v2('PUT', '/app/long?dir=true&ttl=7000');
  for (const name of ['long/key', 'short/key', 'victim']) await db.put(`/app/${name}`, 'old');
  const revision = await db.put('/other', '');
  await db.v2('PUT', '/app/short?dir=true&prevExist=true&ttl=1');
  await eventually(async () => assert.equal(await db.get('/app/short/key'), undefined));
  await db.v2('DELETE', '/app?recursive=true');
  await db.put('/app/lock/1b', '', 27);
  await ui.open('history?dir=/app/');
  await preview(page, revision);
  await becomes(() => plan(page), [
    'Create/app/long/key with a new lease for the rest of its TTL', 'Create/app/victim ',
    'Skip/app/short/key its lease or TTL has ended',
    'Skip/app/lock/1a it looks like part of a lock',
    'Skip/app/lock/1b it looks like part of a lock',
  ]);
  await ui.sees('Leaving 2 keys of locks or elections unchanged');
  await page.route('**/kv/txn', async route => {
    const response = await route.fetch();
    await db.delete('/app/victim');
    await route.fulfill({ response });
  });
  await ui.choose('Undo');
  await ui.sees('The undo is incomplete');
  await ui.sees('/app/victim Another client deleted it again');
  assert.equal(await db.get('/app/lock/1a'), undefined);
  assert.equal((await db.get('/app/lock/1b')).lease, '27');
});

scenario('continues an undo whose response was lost', async ({ page, db, ui }) => {
  await db.fill('/app/', 30);
  await db.put('/app/large', Buffer.alloc(1_400_000));
  const { header: { revision } } = await db.delete('/app/', '/app0');
  await ui.open('history?dir=/app/');
  await preview(page, revision - 1);
  await ui.sees('1–20 of 31');
  await page.route('**/kv/txn', route => route.fetch().then(() => route.abort()), { times: 1 });
  await ui.choose('Undo');
  await ui.sees('The undo stopped');
  await ui.choose('Continue');
  await ui.sees(`Restored 31 keys. Revision ${revision} has the state before this undo.`);
  await ui.submit('Close');
  const range = { key: base64('/app/'), range_end: base64('/app0'), keys_only: true };
  const { kvs } = await db.v3('kv/range', range);
  // Each key was written once, at a revision of its own.
  assert.equal(new Set(kvs.map(kv => kv.version === '1' && kv.mod_revision)).size, 31);
  await preview(page, revision - 1);
  await ui.sees('Nothing differs');
  await preview(page, 99999);
  await ui.sees('is after the current revision');
});

scenario('pages through the changes of a directory', async ({ page, db, ui }) => {
  const expected = [];
  for (let at = 0; at < 55; at++) {
    expected.unshift(await db.put('/app/key', `${at}`));
    await db.put('/other', '');
  }
  const headings = async () =>
    (await page.locator('article h3').allTextContents()).map(text => text.split(' ')[1]);
  await ui.open('history?dir=/app/');
  await becomes(headings, expected.slice(0, 50));
  await ui.button('Older changes').click();
  await becomes(headings, expected.slice(50));
  await ui.sees('No earlier changes');
});

scenario('shows times, and undoes to one as a restricted user', async ({ page, db, ui }) => {
  const started = Date.now();
  const first = await db.put('/app/key', 'compacted');
  await db.v3('kv/compaction', { revision: await db.put('/app/key', 'old') });
  await db.put('/app/other', 'old');
  await db.put('/read/key', 'old');
  await enableAuth(db, [['READWRITE', '/app/', '/app0'], ['READ', '/read/', '/read0']]);
  await ui.open('history?key=/app/other');
  await signIn(ui, 'alice');
  for (const time of ['article time', '.feed li:first-child time']) {
    const shown = await eventually(async () =>
      Date.parse(await page.locator(time).getAttribute('datetime')) || assert.fail('no time'));
    assert.ok(shown > started - 2000 && shown < Date.now() + 2000, `${shown - started} ms`);
  }

  // Times are approximate, so the mistake must be clearly later than the point.
  const point = new Date();
  await eventually(async () => assert.ok(Date.now() > point.getTime() + 1000));
  await db.put('/app/key', 'mistake');
  await page.getByLabel('Key', { exact: true }).fill('/app/');
  await ui.button('Show history').click();
  await preview(page, first);
  await ui.sees('Your history reaches back only to revision');
  await preview(page, '2001-01-01 00:00');
  await ui.sees('the oldest known time is');
  await preview(page, point.toISOString());
  await ui.sees(/Last change before: none that you can see/);
  await ui.sees(/First change after: revision \d+ updated \/app\/key/);
  await ui.choose('Undo');
  await ui.sees('Restored 1 key.');
  await ui.submit('Close');
  await assertValue(db, '/app/key', 'old');

  await ui.open('history?dir=/read/');
  await ui.sees('/read/key', ui.region('Versions'));
  assert.doesNotMatch(await ui.region('Versions').innerText(), /Undo|Preview/);
  await ui.open('history?dir=/');
  await ui.sees('You cannot read every key');
});
