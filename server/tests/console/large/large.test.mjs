// The views with thousands of leases, users and changes. The gate `console_large` runs them.

import assert from 'node:assert/strict';
import { base64 } from '../cluster.mjs';
import { becomes, scenario } from '../fixture.mjs';

function countRequests(page, path) {
  const counter = { count: 0 };
  page.on('request', request => { counter.count += request.url().endsWith(path); });
  return counter;
}

scenario('5,000 leases, of which 3,000 wait for one lock', async ({ page, db, ui }) => {
  const ids = Array.from({ length: 5000 }, (_, at) => at + 1);
  await db.many('lease/grant', ids.map(ID => ({ ID, TTL: 7000 })));
  const puts = ids.map(lease => {
    const name = lease <= 3000 ? 'busy' : `lock-${lease}`;
    return { request_put: { key: base64(`${name}/${lease.toString(16)}`), lease } };
  });
  while (puts.length) await db.v3('kv/txn', { success: puts.splice(0, 128) });
  const polled = new Set();
  page.on('request', request => {
    if (request.url().endsWith('timetolive')) polled.add(request.postDataJSON().ID);
  });
  await ui.open('leases');
  await ui.sees('1–100 of 5,000');
  await ui.sees(/^1h 5\dm$/, ui.item('1'));
  await ui.open('locks?key=busy/');
  await ui.sees('1–100 of 2,001');
  await ui.sees('2,999 waiters');
  await ui.sees('And 2,950 more waiting');
  assert.ok(polled.size < 50, `${polled.size} leases were polled`);
});

scenario('2,000 users', async ({ page, db, ui }) => {
  await db.many('auth/user/add', Array.from({ length: 2000 }, (_, at) =>
    ({ name: `user-${1000 + at}`, options: { no_password: true } })));
  await db.v3('auth/role/add', { name: 'app' });
  await db.v3('auth/user/grant', { user: 'user-1300', role: 'app' });
  const reads = countRequests(page, 'auth/user/get');
  await ui.open('users');
  await ui.sees('1–100 of 2,000');
  await ui.open('roles?key=app');
  await ui.sees('Checked 200 of 2,000 users');
  await ui.button('Check more').click();
  await becomes(() => page.locator('p.names a').allTextContents(), ['user-1300']);
  assert.ok(reads.count <= 600, `${reads.count} users were read`);
});

scenario('a canceled undo is finished by another', async ({ page, db, ui }) => {
  page.setDefaultTimeout(120_000);
  await db.fill('/app/', 1000);
  const { header: { revision } } = await db.delete('/app/', '/app0');
  const range = { key: base64('/app/'), range_end: base64('/app0'), count_only: true };
  const count = async () => Number((await db.v3('kv/range', range)).count);
  await ui.open('history?dir=/app/');
  await ui.button('Undo from here').first().click();
  await ui.choose('Undo');
  await ui.sees('of 1,000 done');
  await ui.choose('Cancel');
  await ui.sees('It stopped with');
  await ui.sees(`Restored ${await count()} key`);
  await ui.submit('Close');
  await page.getByLabel('Undo to').fill(`${revision - 1}`);
  await ui.button('Preview undo').click();
  await ui.choose('Undo');
  await ui.sees('The undo is complete');
  assert.equal(await count(), 1000);
});

scenario('an undo beyond the limit is refused', async ({ page, db, ui }) => {
  await db.fill('/big/', 10_100);
  await db.delete('/big/', '/big0');
  await ui.open('history?dir=/big/');
  await ui.sees(/^And over [\d,]+ more/, page.locator('article').first());
  await ui.button('Undo from here').first().click();
  await ui.sees('at most 10,000 keys');
});
