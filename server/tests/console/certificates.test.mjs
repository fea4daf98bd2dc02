// Users whom a client certificate from `quoratectl init` identifies.

import assert from 'node:assert/strict';
import { execFileSync } from 'node:child_process';
import { mkdtempSync, rmSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { after } from 'node:test';
import { enableAuth, signIn } from './accounts.mjs';
import { binary, openLauncher } from './cluster.mjs';
import { MARKUP, becomes, scenario } from './fixture.mjs';

const directory = mkdtempSync(join(tmpdir(), 'quorate-certificates-'));
after(() => rmSync(directory, { recursive: true }));
const quoratectl = (...words) => execFileSync(`${binary}ctl`, words, { stdio: 'pipe' });
quoratectl('init', directory, 'a=127.0.0.1');
for (const name of ['alice', 'unknown']) quoratectl('cert', 'add', directory, name);

const launcher = openLauncher();
after(launcher.stop);
const secure = { url: `https://127.0.0.1:${await launcher.launch('port')}` };

/** The page has this user's certificate. The test itself calls the member's plain URL. */
const as = user => ({
  flags: [
    `--listen-client-urls={url},${secure.url}`, '--client-cert-auth',
    `--cert-file=${directory}/a/server.crt`, `--key-file=${directory}/a/server.key`,
    `--trusted-ca-file=${directory}/a/client-ca.crt`,
  ],
  pageOptions: {
    ignoreHTTPSErrors: true,
    clientCertificates: [{
      origin: secure.url,
      certPath: join(directory, user, 'client.crt'),
      keyPath: join(directory, user, 'client.key'),
    }],
  },
});

scenario('tells root whether authentication is on', async ({ page, members, db, ui }) => {
  members.push(secure);
  const { header } = await db.v3('maintenance/status');
  await ui.open('users', secure);
  await ui.sees(`Cluster ${BigInt(header.cluster_id).toString(16)}`, ui.region('Session'));
  await ui.sees('Authentication is off');
  await enableAuth(db, []);
  await ui.sees('root by certificate', ui.region('Session'));
  await becomes(ui.items, ['alice', 'root']);
  assert.doesNotMatch(await page.innerText('body'), /Authentication (is )?off/);
}, as('root'));

scenario('a certificate has the roles of its user', async ({ members, db, ui }) => {
  members.push(secure);
  for (const key of ['granted', 'secret']) await db.put(key, 'value');
  await enableAuth(db, [['READ', 'granted', '']]);
  await ui.open('keys', secure);
  await ui.sees('alice by certificate', ui.region('Session'));
  await becomes(ui.rows, ['granted']);
  assert.equal(await ui.button('New key').count(), 0);
  await ui.open('users', secure);
  await becomes(ui.items, ['alice']);
}, as('alice'));

scenario('a password overrides a certificate that names no user', async ({ members, db, ui }) => {
  members.push(secure);
  await db.put('key', 'value');
  await db.v3('auth/user/add', { name: MARKUP, password: 'secret' });
  await enableAuth(db, []);
  await db.v3('auth/user/grant', { user: MARKUP, role: 'root' });
  await ui.open('keys', secure);
  await ui.sees('unknown by certificate', ui.region('Session'));
  await ui.sees('No keys');
  await ui.button('Sign in').click();
  await signIn(ui, MARKUP, 'secret');
  await ui.sees(MARKUP, ui.region('Session'));
  await becomes(ui.rows, ['key']);
}, as('unknown'));
