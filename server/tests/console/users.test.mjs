// The Users and Roles views.

import assert from 'node:assert/strict';
import { enableAuth, signIn } from './accounts.mjs';
import { MARKUP, becomes, scenario } from './fixture.mjs';

scenario('shows v3 ranges and v2 patterns, to root and to their user', async ({ page, db, ui }) => {
  const kv = { read: ['/app/*', '/exact', 'relative*'], write: ['/app/*'] };
  const body = JSON.stringify({ role: 'old', permissions: { kv } });
  assert.ok((await fetch(`${db.url}/v2/auth/roles/old`, { method: 'PUT', body })).ok);
  await ui.open('roles?key=old');
  await ui.sees('Authentication is off');
  await enableAuth(db, [
    ['READWRITE', '/app/', '/app0'], ['WRITE', 'b', 'd'], ['READ', 'one', ''], ['READ', 'x', '\0'],
  ]);
  await db.v3('auth/user/grant', { user: 'alice', role: 'old' });
  await page.reload();
  await signIn(ui, 'root');
  await becomes(ui.items, ['alice', 'old', 'root']);
  await ui.region('Details').getByRole('link', { name: 'alice' }).click();
  const ranges = [
    ['/app/', 'ReadWrite', 'v3 prefix'], ['b ≤ key < d', 'Write', 'v3 range'],
    ['one', 'Read', 'v3 key'], ['x ≤ key', 'Read', 'v3 range'],
  ];
  await becomes(ui.cells, [
    ...ranges, ['/app/*', 'ReadWrite', 'v2 pattern'], ['/exact', 'Read', 'v2 pattern'],
    ['relative*', 'Read', 'v2 pattern'],
  ]);
  await ui.item('root').click();
  await ui.sees('Has access to all keys');

  await ui.item('alice').click();
  await ui.button('Sign out').click();
  await signIn(ui, 'alice');
  await becomes(ui.items, ['alice']);
  await becomes(async () => (await ui.cells()).map(([keys]) => keys),
    [...ranges.map(([keys]) => keys), '/app/', '/exact']);
  await ui.open('roles?key=root');
  await becomes(ui.items, ['alice', 'old']);
  await ui.open('users?key=root');
  await ui.sees('Permission denied');
});

scenario('pages through users without reading them all', async ({ page, db, ui }) => {
  const name = `${MARKUP}/é${'x'.repeat(100)}`;
  const names = Array.from({ length: 110 }, (_, at) => `user-${1000 + at}`);
  await db.many('auth/user/add',
    [name, ...names].map(it => ({ name: it, options: { no_password: true } })));
  await db.v3('auth/role/add', { name });
  for (const user of [name, 'user-1109']) await db.v3('auth/user/grant', { user, role: name });
  let reads = 0;
  page.on('request', request => { reads += request.url().endsWith('auth/user/get'); });
  await ui.open('users');
  await ui.sees('1–100 of 111');
  await ui.item(name).click();
  await ui.sees('No permissions');
  await ui.assertContained();
  assert.equal(reads, 1);
  await page.getByLabel('Search users').fill('USER-110');
  await becomes(ui.items, names.slice(100));
  await db.v3('auth/user/delete', { name: 'user-1100' });
  await becomes(ui.items, names.slice(101));

  await ui.region('Details').getByRole('link').click();
  await becomes(() => page.locator('p.names a').allTextContents(), [name, 'user-1109']);
  await ui.assertContained();
  assert.ok(reads <= 113, `${reads} users were read`);
}, { flags: ['--enable-v2=false'] });
