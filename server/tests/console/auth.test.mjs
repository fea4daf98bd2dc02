// Signing in, restricted users and token expiry.

import assert from 'node:assert/strict';
import { enableAuth, password, signIn } from './accounts.mjs';
import { eventually } from './cluster.mjs';
import { assertValue, scenario } from './fixture.mjs';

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
