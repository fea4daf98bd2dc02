// The Leases and Locks views.

import assert from 'node:assert/strict';
import { spawn } from 'node:child_process';
import { once } from 'node:events';
import { dirname, join } from 'node:path';
import { enableAuth, signIn } from './accounts.mjs';
import { base64, binary, eventually } from './cluster.mjs';
import { MARKUP, becomes, scenario } from './fixture.mjs';

scenario('pages through leases and their keys', async ({ page, db, ui }) => {
  await db.many('lease/grant',
    Array.from({ length: 110 }, (_, at) => ({ ID: at + 1, TTL: 7000 })));
  const id = await db.grant('9223372036854775805');
  await db.put(MARKUP + 'x'.repeat(500), 'value', id);
  await db.v3('kv/txn', {
    success: Array.from({ length: 120 }, (_, at) =>
      ({ request_put: { key: base64(`/nodes/${100 + at}`), lease: 2 } })),
  });
  const polled = new Set();
  page.on('request', request => {
    if (request.url().endsWith('timetolive')) polled.add(request.postDataJSON().ID);
  });
  await ui.open('keys?key=/nodes/100');
  await ui.region('Details').getByRole('link', { name: '2', exact: true }).click();
  await ui.sees('1–100 of 111');
  await ui.sees('/nodes/100 and 119 more', ui.item('2'));
  await ui.sees(/^1h 5\dm$/, ui.item('1'));
  await ui.sees(/^1h 5\dm$/, ui.region('Details').getByRole('timer').locator('..'));
  assert.ok(polled.size < 30, `${polled.size} leases were polled`);
  await ui.region('Details').getByText('Next').click();
  await becomes(async () => (await ui.cells()).flat().join().length, 20 * '/nodes/200,'.length - 1);
  await ui.region('Leases').getByText('Next').click();
  await becomes(async () => (await ui.items())[0], (101).toString(16));

  await page.getByLabel('Lease ID or key prefix').fill('/nodes/2');
  await becomes(ui.items, ['2']);
  await page.getByLabel('Lease ID or key prefix').fill('7fff');
  await ui.item('7ffffffffffffffd').click();
  await ui.sees(MARKUP, ui.region('Details'));
  await ui.assertContained();
  await db.v3('lease/revoke', { ID: id });
  await ui.sees('No matches');
  await ui.open('leases?key=fffffff');
  await ui.sees('This lease does not exist');
  await ui.open('leases?key=<b>');
  await ui.sees('Not a lease ID');
});

scenario('shows the holder and waiters of each kind of lock', async ({ page, db, ui }) => {
  // The lease IDs are not in the order of arrival.
  for (const id of [0xc, 0xa, 0xb, -2]) await db.grant(id);
  const name = base64('deploy');
  const { key, header } = await db.v3('lock/lock', { name, lease: 0xc });
  const waiter = db.v3('lock/lock', { name, lease: 0xa });
  await eventually(async () => assert.ok(await db.get('deploy/a')));
  await db.put('deploy/b', '', 0xb);
  await db.v3('election/campaign', { name: base64(MARKUP), lease: -2, value: base64(MARKUP) });
  await db.put('/services/address', 'not a lock', 0xb);
  await db.v2('POST', '/jobs?value=not-a-lock');
  await db.v2('POST', '/custom?value=owner&ttl=7000');
  const ctl = spawn(join(dirname(binary), 'quoratectl'),
    ['--endpoints', db.url, '--api', 'v2', 'elect', '--ttl', '7000', 'cron', 'host-1']);
  try {
    const [token] = `${await once(ctl.stdout, 'data', { signal: AbortSignal.timeout(30_000) })}`
      .split(' ');
    await ui.open('locks');
    await becomes(ui.items, ['/_elections/cron', '/custom', MARKUP, 'deploy']);
    await ui.item('/_elections/cron').click();
    await becomes(async () => (await ui.cells())[0]?.slice(2, 4), ['host-1', token]);
    await ui.sees(/^1h 5\dm$/);
  } finally {
    ctl.kill('SIGKILL');
  }
  await ui.item(MARKUP).click();
  await becomes(async () => (await ui.cells())[0]?.[2], MARKUP);
  await ui.assertContained();

  await ui.sees('2 waiters', ui.item('deploy'));
  await ui.item('deploy').click();
  const turns = async () => (await ui.cells()).map(cells => cells.slice(0, 2).join(' '));
  await becomes(turns, ['Holder c', 'Waiter 1 a', 'Waiter 2 b']);
  assert.equal((await ui.cells())[0][3], header.revision);
  await db.v3('lock/unlock', { key });
  await waiter;
  await becomes(turns, ['Holder a', 'Waiter 1 b']);
  await page.getByRole('link', { name: 'b', exact: true }).click();
  await becomes(ui.cells, [['/services/address'], ['deploy/b']]);
});

scenario('a restricted user sees only readable leases and locks', async ({ page, db, ui }) => {
  for (const id of [1, 2, 3]) await db.grant(id);
  await db.put('/app/lock/1', '', 1);
  await db.put('/app/shared', '', 2);
  await db.put('/secret/lock/2', '', 2);
  await db.put('/secret/lock/3', '', 3);
  await enableAuth(db, [['READ', '/app/', '/app0']]);
  await ui.open('leases?key=2');
  await signIn(ui, 'alice');
  await becomes(ui.items, ['1', '2']);
  await ui.sees('This lease has keys that you cannot read');
  await becomes(ui.cells, [['/app/shared']]);
  assert.doesNotMatch(await page.innerText('body'), /secret/);
  await ui.open('locks?key=/secret/lock/');
  await becomes(ui.items, ['/app/lock']);
  await ui.sees('Permission denied');
});
