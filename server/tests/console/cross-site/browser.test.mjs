// Has pages of other origins call a member and a proxy from a Chromium that holds root's client
// certificate or cached password. Needs openssl, and certutil and pk12util from NSS.

import assert from 'node:assert/strict';
import { execFileSync } from 'node:child_process';
import { once } from 'node:events';
import { mkdirSync, mkdtempSync, rmSync, writeFileSync } from 'node:fs';
import { createServer, request } from 'node:http';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { after, test } from 'node:test';
import { launchProfile } from '../browser.mjs';
import { base64, openLauncher } from '../cluster.mjs';

const home = mkdtempSync(join(tmpdir(), 'quorate-cross-site-'));
after(() => rmSync(home, { recursive: true, force: true }));
const run = line => execFileSync('sh', ['-c', line], { cwd: home, stdio: 'pipe' });

const certify = 'openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes';
run(`${certify} -subj /CN=ca -keyout ca.key -out ca.crt`);
for (const name of ['server', 'root']) {
  run(`${certify} -subj /CN=${name} -keyout ${name}.key -out ${name}.crt -CA ca.crt -CAkey ca.key \
    -addext basicConstraints=CA:FALSE -addext subjectAltName=DNS:db.test,IP:127.0.0.1`);
}
run(`mkdir -p .pki/nssdb && certutil -d sql:.pki/nssdb -N --empty-password &&
  certutil -d sql:.pki/nssdb -A -n ca -t C,, -i ca.crt &&
  openssl pkcs12 -export -in root.crt -inkey root.key -passout pass: -out root.p12 &&
  pk12util -d sql:.pki/nssdb -i root.p12 -W ''`);
const TLS = [
  `--cert-file=${home}/server.crt`, `--key-file=${home}/server.key`,
  `--trusted-ca-file=${home}/ca.crt`, '--client-cert-auth',
];

/** Opens a browser that presents its certificate without asking, and resolves only to loopback. */
async function openBrowser(t, flags = []) {
  const profile = mkdtempSync(join(home, 'profile-'));
  mkdirSync(join(profile, 'Default'));
  const exceptions = { auto_select_certificate: { '*,*': { setting: { filters: [{}] } } } };
  const preferences = { profile: { content_settings: { exceptions } } };
  writeFileSync(join(profile, 'Default/Preferences'), JSON.stringify(preferences));
  const resolver = '--host-resolver-rules=MAP *.test 127.0.0.1, MAP * ~NOTFOUND, EXCLUDE 127.0.0.1';
  const browser = await launchProfile(profile, home, [resolver, '--no-proxy-server', ...flags]);
  t.after(() => browser.close());
  browser.setDefaultTimeout(60_000);
  return browser.newPage();
}

async function listen(t, handler) {
  const server = createServer(handler).listen(0, '127.0.0.1');
  await once(server, 'listening');
  t.after(() => server.close().closeAllConnections());
  return server.address().port;
}

const servePages = t => listen(t, (_, response) => {
  response.setHeader('Content-Type', 'text/html').end('<!doctype html><body>');
});

/** Starts a member. `plain` is the test's own way in; `secure` needs the TLS flags. */
async function start(t, memberFlags) {
  const { launch, stop } = openLauncher();
  t.after(stop);
  async function serve(command, flags) {
    if (!flags.includes(TLS[0])) return { plain: await launch(...command, ...flags) };
    const port = await launch('port');
    const listen = `--listen-client-urls={url},https://127.0.0.1:${port}`;
    return { plain: await launch(...command, listen, ...flags), secure: `https://db.test:${port}` };
  }
  const startProxy = flags => serve(['proxy', 'on'], flags);
  return { ...await serve(['cluster', '1'], memberFlags), startProxy };
}

const ROOT = { Authorization: `Basic ${base64('root:rp')}` };

async function asRoot(db, method, path, body) {
  const headers = { ...ROOT, 'Content-Type': 'application/json' };
  const response = await fetch(db.plain + path, { method, headers, body: JSON.stringify(body) });
  assert.ok(response.ok, `${path}: ${response.status}`);
  return response;
}

async function enableAuth(db) {
  await asRoot(db, 'PUT', '/v2/auth/roles/guest', { role: 'guest' });
  await asRoot(db, 'PUT', '/v2/auth/users/root', { user: 'root', password: 'rp' });
  await asRoot(db, 'PUT', '/v2/auth/enable');
}

/** Changes with every write, and with authentication. */
async function state(db) {
  const index = (await asRoot(db, 'GET', '/v2/keys/')).headers.get('X-Etcd-Index');
  return [index, await (await asRoot(db, 'GET', '/v2/auth/enable')).json()];
}

/** Runs in a page: tries each way to send a request, and returns those that revealed anything. */
async function tryEverything(url) {
  const { document, Image, WebSocket } = globalThis;
  const revealed = [];
  const writes = [
    ['/v2/keys/queue?value=1', ''], ['/v3/kv/put', '{"key":"L2E="}'], ['/v3/auth/disable', '{}'],
  ];
  const reads = ['/admin/status', '/admin/backup', '/v2/keys/', '/new', '/ui/session'];
  for (const mode of ['no-cors', 'cors']) {
    for (const referrerPolicy of ['origin', 'no-referrer']) {
      for (const [path, body] of [...writes, ...reads.map(path => [path])]) {
        const method = body === undefined ? 'GET' : 'POST';
        // Without TLS, nothing distinguishes this request from one that the user typed.
        const isAnonymous = mode === 'no-cors' && referrerPolicy === 'no-referrer';
        if (isAnonymous && method === 'GET' && url.startsWith('http:')) continue;
        const options = { method, body, mode, referrerPolicy, credentials: 'include' };
        if ((await fetch(url + path, options).catch(() => {}))?.ok) revealed.push(path);
      }
    }
  }
  await fetch(`${url}/v2/keys/a`, { method: 'PUT', credentials: 'include' }).catch(() => {});
  await new Promise(done => {
    Object.assign(new Image(), { onload: done, onerror: done, src: `${url}/new` });
  });
  document.body.innerHTML = `<iframe name=out></iframe>
    <form method=post target=out action="${url}/v2/keys/queue"><input name=value value=1></form>`;
  await new Promise(done => {
    document.querySelector('iframe').onload = done;
    document.forms[0].submit();
  });
  await new Promise(done => {
    const socket = new WebSocket(`${url.replace('http', 'ws')}/v3/watch`);
    socket.onopen = () => socket.send('{"create_request":{"key":"L2E="}}');
    socket.onclose = done;
    socket.onmessage = ({ data }) => {
      const { result } = JSON.parse(data);
      if (result?.created && !result.canceled) revealed.push('WebSocket');
      done();
    };
  });
  return revealed;
}

async function assertHarmless(page, origins, url, db) {
  const before = await state(db);
  for (const origin of origins) {
    await page.goto(origin);
    assert.deepEqual(await page.evaluate(tryEverything, url), [], origin);
    assert.deepEqual(await state(db), before, origin);
  }
}

/** Appends to a queue from the current page, and returns the status. */
const append = (page, url, headers = {}) => page.evaluate(async ([url, headers]) =>
  (await fetch(`${url}/v2/keys/own?value=1`, { method: 'POST', headers })).status, [url, headers]);

for (const [protocol, flags] of [['h2', []], ['http/1.1', ['--disable-http2']]]) {
  test(`only the server's own pages use the client certificate over ${protocol}`, async t => {
    const [page, port] = await Promise.all([openBrowser(t, flags), servePages(t)]);
    const origins = [`http://other.test:${port}`, `http://db.test:${port}`];
    const db = await start(t, [...TLS, '--cors=*']);
    const proxy = await db.startProxy([...TLS, `--cors=${origins[0]}`]);
    async function check({ secure }) {
      // A link from another site still opens the console, whose requests use the certificate.
      await page.goto(origins[0]);
      await page.evaluate(url => { globalThis.location = url; }, `${secure}/ui/`);
      await page.waitForURL(`${secure}/ui/**`);
      assert.equal(await append(page, secure), 201);
      const used = () => performance.getEntriesByType('navigation')[0].nextHopProtocol;
      assert.equal(await page.evaluate(used), protocol);
      await assertHarmless(page, origins, secure, db);
    }
    await check(db);
    await check(proxy);
    await enableAuth(db);
    await check(db);
  });
}

test('other sites cannot use a cached password or a cookie, but can send their own', async t => {
  const [page, port] = await Promise.all([openBrowser(t), servePages(t)]);
  const db = await start(t, ['--cors=*', '--host-whitelist=*']);
  await enableAuth(db);
  // quorate never asks for a password, so it takes a reverse proxy to make a browser cache one.
  const front = await listen(t, (incoming, response) => {
    const { method, headers, url } = incoming;
    if (!headers.authorization && method !== 'OPTIONS') {
      response.writeHead(401, { 'WWW-Authenticate': 'Basic realm="db"' }).end();
      return;
    }
    incoming.pipe(request(db.plain + url, { method, headers }, reply => {
      reply.pipe(response.writeHead(reply.statusCode, reply.headers));
    }).on('error', () => response.destroy()));
  });
  // Browsers send Sec-Fetch-Site to the first host, but not to the second.
  for (const host of ['127.0.0.1', 'db.test']) {
    const [url, origin] = [front, port].map(it => `http://${host}:${it}`);
    await page.goto(`http://root:rp@${host}:${front}/version`);
    await page.goto(`${url}/version`);
    assert.equal(await append(page, url), 201);
    await assertHarmless(page, [origin], url, db);
    assert.equal(await append(page, url, { ...ROOT, 'Content-Type': 'application/json' }), 201);
  }

  const login = { name: 'root', password: 'rp' };
  const options = { method: 'POST', body: JSON.stringify(login) };
  const { token } = await (await fetch(`${db.plain}/v3/auth/authenticate`, options)).json();
  await page.context().addCookies([{ name: 'token', value: token, url: db.plain }]);
  await assertHarmless(page, [`http://127.0.0.1:${port}`], db.plain, db);
});

test('--cors keeps out every site that it does not list', async t => {
  const [page, port] = await Promise.all([openBrowser(t), servePages(t)]);
  const [listed, other] = ['listed', 'other'].map(it => `http://${it}.test:${port}`);
  const db = await start(t, [`--cors=${listed}`]);
  for (const { plain } of [db, await db.startProxy([`--cors=${listed}`])]) {
    for (const url of [plain, plain.replace('127.0.0.1', 'db.test')]) {
      await assertHarmless(page, [other], url, db);
      await page.goto(listed);
      assert.equal(await append(page, url), 201);
    }
  }
});
