// Signing in, restricted users and token expiry.

import assert from 'node:assert/strict';
import { enableAuth, password, signIn } from './accounts.mjs';
import { eventually } from './cluster.mjs';
import { assertValue, becomes, scenario } from './fixture.mjs';

scenario('a restricted user has exactly the granted access', async ({ page, db, ui }) => {
  for (const key of ['/app/own', 'a', 'b', 'c', 'd', 'one', 'one2']) await db.put(key, 'old');
  await db.put('/secret/key', 'secret');
  await enableAuth(db, [['READWRITE', '/app/', '/app0'], ['READ', 'b', 'd'], ['READ', 'one', '']]);
  await ui.open('keys?key=b');
  await signIn(ui, 'nobody');
  await ui.sees('Wrong user name or password');
  await signIn(ui, 'alice');
  await eventually(async () => assert.deepEqual(await ui.rows(), ['/', 'app/', 'b', 'c', 'one']));
  await ui.sees('old');
  assert.equal(await ui.button('Edit').or(ui.button('Delete')).count(), 0);
  await ui.open('keys?key=/secret/key');
  await ui.sees('Permission denied');
  assert.doesNotMatch(await ui.region('Details').innerText(), /Read-only|History/);
  await ui.button('New key').click();
  await ui.choose('Create');
  await ui.sees('Permission denied', ui.dialog);
  await ui.submit('Cancel');

  await ui.open('history');
  await db.put('/secret/key', 'secret');
  await db.put('c', 'visible');
  await ui.sees('visible');
  assert.doesNotMatch(await page.innerText('body'), /secret/);

  // A password change ends the session, but keeps the draft.
  await ui.open('keys?key=/app/own');
  await ui.button('Edit').click();
  await ui.field('Value').fill('draft');
  await db.v3('auth/user/changepw', { name: 'alice', password: 'new' });
  await signIn(ui, 'alice', 'new');
  await ui.submit('Save');
  await assertValue(db, '/app/own', 'draft');

  assert.equal(await page.evaluate(() => localStorage.length + sessionStorage.length), 0);
  await ui.button('Sign out').click();
  await ui.sees('Sign in to quorate');
  assert.deepEqual(await ui.rows(), []);
});

scenario('Keys and History say what a restricted user cannot see', async ({ page, db, ui }) => {
  await db.v2('PUT', '/app?dir=true&ttl=7000');
  for (const key of ['/app/own/a', '/app/own/sub/b', '/app/read', '/app/secret']) {
    for (const value of ['old', 'new']) await db.put(key, value);
  }
  await enableAuth(db, [['READWRITE', '/app/own/', '/app/own0'], ['READ', '/app/read', '']]);
  const denied = [];
  page.on('response', response => {
    if ([401, 403].includes(response.status())) denied.push(new URL(response.url()).pathname);
  });
  await ui.open('keys?dir=/app/');
  await signIn(ui, 'alice');
  await ui.sees('3 keys', ui.region('Details'));
  await ui.sees('Keys that you cannot read are not counted');
  assert.doesNotMatch(await ui.region('Details').innerText(), /Delete|undo/);
  await ui.row('read').click();
  await ui.sees('None that you can see', ui.region('Details'));
  await ui.region('Details').getByRole('link', { name: 'History' }).click();
  await ui.sees('No earlier versions');
  assert.equal(await ui.button('Restore').count(), 0);
  await ui.open('history?key=/app/own/a');
  await ui.button('Restore').click();
  await ui.submit('Restore');
  await assertValue(db, '/app/own/a', 'old');

  await ui.open('keys?dir=/app/own/sub/');
  await ui.button('Delete directory').click();
  await ui.submit('Delete');
  await page.getByRole('link', { name: 'Undo the deletion' }).click();
  await ui.button('Undo from here').first().click();
  await ui.choose('Undo');
  await ui.submit('Close');
  await assertValue(db, '/app/own/sub/b', 'new');
  assert.doesNotMatch(await page.innerText('body'), /secret/);
  assert.deepEqual(denied, []);

  await ui.open('history?key=/app/own');
  await ui.sees('Permission denied');
  await page.getByRole('link', { name: 'the directory /app/own/' }).click();
  await ui.button('Undo from here').first().waitFor();
  await ui.open('keys');
  await ui.button('New key').click();
  await ui.field('Key').fill('/app/read');
  await ui.field('Expiry').selectOption('After a TTL');
  await ui.field('TTL in seconds').fill('600');
  await ui.choose('Create');
  await ui.sees('Permission denied', ui.dialog);
  assert.deepEqual(await db.leases(), []);
});

scenario('a user with v2 patterns sees those keys and their TTLs', async ({ db, ui }) => {
  await db.v2('PUT', '/app/session?value=x&ttl=7000');
  await db.v2('PUT', '/other?value=x');
  for (const [path, body] of Object.entries({
    'roles/app': { role: 'app', permissions: { kv: { read: ['/app/*'], write: [] } } },
    'roles/guest': { role: 'guest', permissions: { kv: { read: ['/*'], write: ['/*'] } } },
    'users/root': { user: 'root', password },
    'users/alice': { user: 'alice', password, roles: ['app'] },
    'enable': {},
  })) {
    const request = { method: 'PUT', body: JSON.stringify(body) };
    assert.ok((await fetch(`${db.url}/v2/auth/${path}`, request)).ok);
  }
  await ui.open('keys?dir=/app/');
  await signIn(ui, 'alice');
  await ui.sees(/^1h 5\dm$/, ui.row('session'));
  assert.deepEqual(await ui.rows(), ['/', 'app/', 'session']);
  await ui.button('Sign out').click();
  await signIn(ui, 'root');
  await ui.row('other').waitFor();
  await ui.open('cluster');
  await ui.sees('guests without credentials may read /*, write /*');
});

// Use would extend a `simple` token, so polling with one would keep it valid.
scenario('renews an expired token without asking', async ({ page, db, ui }) => {
  await db.put('/key', 'old');
  await enableAuth(db, []);
  await ui.open('keys?key=/key');
  const login = page.waitForResponse('**/auth/authenticate');
  await signIn(ui, 'root');
  db.token = (await (await login).json()).token;
  await ui.button('Edit').click();
  await ui.field('Value').fill('renewed');
  await eventually(() => assert.rejects(db.get('/key'), /invalid auth token/));
  await ui.submit('Save');
  await ui.sees('renewed', ui.region('Details'));

  /** Waits for the end of a new token, which outlives the one that the page has now. */
  async function untilExpired() {
    db.token = '';
    db.token = (await db.v3('auth/authenticate', { name: 'root', password })).token;
    await eventually(() => assert.rejects(db.get('/key'), /invalid auth token/));
  }
  await ui.open('history?dir=/');
  await ui.button('Undo from here').first().click();
  await ui.sees('1 to update');
  await untilExpired();
  await ui.choose('Undo');
  await ui.sees('The undo is complete');
  await ui.submit('Close');
  await becomes(() => page.locator('.feed .preview').allTextContents(), ['old', 'renewed', 'old']);

  await ui.open('load');
  await ui.button('New limit').click();
  await ui.field('Name').fill('/app/');
  await ui.field('Keys').fill('5');
  await untilExpired();
  await ui.submit('Save');
  await ui.sees('prefix /app/', ui.region('Limits'));
}, { flags: ['--auth-token', 'jwt,ttl=3s'] });

scenario('finds the keys of a user whom the browser identifies', async ({ page, db, ui }) => {
  await db.put('/app/key', 'stored');
  await enableAuth(db, [['READ', '/app/', '/app0']]);
  // To the page, a header that the browser adds looks like a client certificate.
  const { token } = await db.v3('auth/authenticate', { name: 'alice', password });
  await page.setExtraHTTPHeaders({ Authorization: token });
  await ui.open('keys?dir=/app/');
  await ui.sees('alice', ui.region('Session'));
  await ui.row('key').click();
  await ui.sees('stored');
});

scenario('signs in through a read-only proxy', async ({ db, startProxy, ui }) => {
  await db.put('/app/key', 'stored');
  await enableAuth(db, [['READ', '/app/', '/app0']]);
  await ui.open('keys?key=/app/key', await startProxy('readonly'));
  await signIn(ui, 'alice');
  await ui.sees('stored');
});
