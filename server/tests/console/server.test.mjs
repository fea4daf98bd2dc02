// The Cluster view, outages, and the flags that affect the console.

import assert from 'node:assert/strict';
import { readFile, readdir } from 'node:fs/promises';
import { join } from 'node:path';
import { SLOW_ELECTIONS, eventually, leaderOf } from './cluster.mjs';
import { assertValue, scenario } from './fixture.mjs';

scenario('follows a leader change and the loss of quorum', async ({ page, members, ui }) => {
  const old = await leaderOf(members);
  const [own, other] = members.filter(member => member !== old);
  const row = ({ name }) => page.getByRole('row', { name });
  await own.put('/key', 'stored');
  await ui.open('cluster', old);
  await ui.sees(/^0$/, row(own));
  await ui.open('cluster', own);
  await ui.sees('Leader', row(old));
  await old.kill();
  await ui.sees((await leaderOf([own, other])).name, ui.region('Leader'));
  await other.kill();
  await ui.sees('No quorum');
  await ui.sees('Unreachable', row(old));

  await ui.open('keys?key=/key', own);
  await page.reload();
  await ui.sees('stored');
  await ui.button('Edit').click();
  await ui.field('Value').fill('draft');
  await ui.choose('Save');
  await ui.sees('has no leader', ui.dialog);
  await other.start();
  await page.locator('.banner .notice').waitFor({ state: 'detached' });
  await ui.submit('Save');
  await assertValue(other, '/key', 'draft');
}, { size: 3, flags: SLOW_ELECTIONS });

scenario('shows whether a backup exists', async ({ db, ui }) => {
  await ui.open('cluster');
  await ui.sees('None', ui.region('Backup'));
  await (await fetch(`${db.url}/admin/backup`)).arrayBuffer();
  await ui.sees('Snapshot', ui.region('Backup'));
  await fetch(`${db.url}/admin/log?restorable-age=20`, { method: 'PUT' });
  await ui.sees('Under a minute old', ui.region('Backup'));
  await fetch(`${db.url}/admin/log?restorable-age=7200`, { method: 'PUT' });
  await ui.sees('Continuous', ui.region('Backup'));
  await ui.sees('2 h ago, and nothing newer');
});

scenario('opens every runbook that a finding can cite', async ({ page, ui }) => {
  await ui.open('cluster');
  const finding = ui.region('Findings').getByRole('listitem').filter({ hasText: 'backup: ' });
  await finding.locator('summary').click();
  await ui.sees('Fix: run `quoratectl backup run', finding);
  await finding.getByRole('link', { name: 'Runbook' }).click();
  await page.getByRole('heading', { name: 'Continuous backup', exact: true }).waitFor();

  const directory = join(import.meta.dirname, '../../health/src/findings');
  const files = (await readdir(directory, { recursive: true })).filter(it => it.endsWith('.rs'));
  files.push('../../../dist/alerts.yaml');
  const sources = await Promise.all(files.map(it => readFile(join(directory, it), 'utf8')));
  const runbooks = new Set(sources.join().match(/(?<=docs\/)[\w-]+\.md(#[\w-]+)?/g));
  assert.ok(runbooks.size > 20);
  for (const runbook of runbooks) {
    await ui.open(`manual?key=${encodeURIComponent(runbook)}`);
    const anchor = runbook.split('#')[1];
    await page.locator(anchor ? `[id="manual-${anchor}"]` : '.manual > p').first().waitFor();
    assert.doesNotMatch(await page.innerText('main'), /```|\]\(|<details>|<sup>|\|---/, runbook);
  }
  await ui.open('manual?key=../../new');
  await ui.sees('This page is not available here');
});

scenario('shows refused writes as an outage', async ({ page, db, ui }) => {
  await db.put('/key', 'stored');
  await assert.rejects(db.put('/large', 'x'.repeat(200_000)));
  await ui.open('keys');
  await ui.sees('has refused a write', page.locator('.banner .notice.bad'));
  await db.v3('kv/deleterange', { key: btoa('/key') });
  await page.locator('.banner .notice').waitFor({ state: 'detached' });
}, { flags: ['--quota-backend-bytes', '100000'] });

scenario('shows members, traffic and keys without the v2 API', async ({ page, db, ui }) => {
  await ui.open('cluster');
  const { members: [{ ID }] } = await db.v3('cluster/member/list');
  await ui.sees(BigInt(ID).toString(16), page.getByRole('row', { name: 'Leader' }));
  await eventually(async () => {
    await db.put('/dir/key', 'stored');
    assert.match(await ui.region('Request rate').innerText(), /v3 [1-9]/);
    assert.match(await ui.region('Latency').innerText(), /p99 [\d.,]+ ms/);
  });
  await ui.open('keys?dir=/dir/');
  await ui.row('key').waitFor();
  await ui.button('Delete directory').click();
  await ui.submit('Delete');
  await ui.sees('No keys');
}, { flags: ['--enable-v2=false'] });

scenario('serves its files under a strict policy, unless disabled', async ({ db }) => {
  const { url, headers } = await fetch(`${db.url}/ui`);
  assert.equal(url, `${db.url}/ui/`);
  assert.match(headers.get('Content-Security-Policy'), /default-src 'none'.*require-trusted-types/);
  assert.doesNotMatch(headers.get('Content-Security-Policy'), /unsafe|\*/);
  assert.equal((await fetch(`${url}missing.js`)).status, 404);
  assert.equal((await fetch(url, { method: 'POST' })).status, 405);
  await db.kill();
  await db.start(['--enable-ui=false']);
  for (const file of ['', 'main.js']) assert.equal((await fetch(url + file)).status, 404);
});

scenario('explains that keys need the JSON gateway', async ({ db, ui }) => {
  await ui.open('keys');
  await ui.sees('Remove --enable-grpc-gateway=false');
  await ui.open('cluster');
  await ui.sees(db.name, ui.region('Leader'));
}, { flags: ['--enable-grpc-gateway=false'] });

scenario('works through a proxy', async ({ page, db, startProxy, ui }) => {
  await ui.open('cluster', await startProxy('readonly'));
  await ui.sees('Healthy', page.getByRole('row', { name: 'Leader' }));
  await ui.region('Request rate').waitFor();
  async function create() {
    await page.getByRole('link', { name: 'Keys' }).click();
    await ui.button('New key').click();
    await ui.field('Key').fill('/key');
    await ui.choose('Create');
  }
  await create();
  await ui.sees(/^This proxy is read-only\. Open the console on a member\.$/);

  const proxy = await startProxy('on');
  await ui.open('cluster', proxy);
  await create();
  await ui.row('key').waitFor();
  await ui.open('history', proxy);
  await db.put('/key', 'live');
  await ui.sees('live', page.locator('.feed'));

  await proxy.kill();
  await proxy.start(['--enable-ui=false']);
  for (const path of ['ui', 'ui/', '%75i/main.js']) {
    assert.equal((await fetch(`${proxy.url}/${path}`)).status, 404);
  }
});

scenario('a member takes one line on a phone', async ({ page, ui }) => {
  await page.setViewportSize({ width: 360, height: 740 });
  await ui.open('cluster');
  await ui.sees('Authentication off', ui.region('Session'));
  const { height } = await page.getByRole('row', { name: 'Healthy Leader' }).boundingBox();
  assert.ok(height < 50, `${height} px`);
  assert.equal(await page.locator('html').evaluate(it => it.scrollWidth), 360);
});
