// Views say what is true, and say where their knowledge ends.

import assert from 'node:assert/strict';
import { enableAuth, signIn } from './accounts.mjs';
import { SLOW_ELECTIONS, base64, eventually, leaderOf } from './cluster.mjs';
import { becomes, scenario } from './fixture.mjs';

scenario('shows a TTL that a directory or a v2 refresh gives a key', async ({ page, db, ui }) => {
  const timer = ui.region('Details').getByRole('timer');
  await db.v2('PUT', '/jobs?dir=true&ttl=7000');
  await db.v2('PUT', '/jobs/nightly/state?value=x');
  await db.v2('PUT', '/plain?value=x');
  await ui.open('keys?key=/jobs/nightly/state');
  await ui.sees(/^1h 5\dm, with \/jobs\/$/, ui.region('Details'));
  await db.v2('PUT', '/jobs/nightly/state?refresh=true&ttl=600');
  await ui.sees(/^9m \d+s$/, ui.region('Details'));

  await ui.row('plain').click();
  await becomes(() => timer.textContent(), 'None');
  await db.v2('PUT', '/plain?refresh=true&ttl=600');
  // Other keys without a TTL are checked only every 30 seconds.
  page.setDefaultTimeout(15_000);
  await ui.sees(/^9m \d+s$/, ui.region('Details'));
  await ui.sees(/^9m \d+s$/, ui.row('plain'));
});

scenario('names a dead member, and invents no state for it', async ({ page, members, ui }) => {
  const old = await leaderOf(members);
  const [own, other] = members.filter(member => member !== old);
  const row = ({ name }) => ui.region('Members').getByRole('row', { name });
  const addresses = page.waitForResponse('**/admin/members');
  await ui.open('cluster', old);
  await ui.sees('3 of 3 voters in service');
  await (await addresses).finished();
  await old.kill();
  await ui.sees(`Member ${old.name} does not respond`);
  await ui.sees('Not responding', row(old));
  assert.doesNotMatch(await ui.region('Members').innerText(), /Healthy|in service|Leader/);
  await page.getByRole('link', { name: 'Keys', exact: true }).click();
  await becomes(() => page.locator('.banner a').allTextContents().then(names => names.sort()),
    [own.name, other.name]);
  await page.locator('.banner').getByRole('link', { name: own.name }).click();
  await page.waitForURL(`${own.url}/ui/#keys`);

  // The new leader has never heard from the old one, so it does not know that one's log.
  await ui.open('cluster', own);
  await ui.sees((await leaderOf([own, other])).name, ui.region('Leader'));
  await ui.sees('Unreachable', row(old));
  assert.equal(await row(old).getByTitle('Log entries behind the leader').textContent(), '–');
  assert.doesNotMatch(await ui.region('Findings').textContent(), /entries behind|lacks/);
  await ui.region('Findings').getByRole('listitem').filter({ hasText: `cannot reach ${old.name}` })
    .getByRole('link', { name: 'Runbook' }).click();
  await page.waitForURL(/a-lost-member$/);
}, { size: 3, flags: SLOW_ELECTIONS });

scenario('Space lists every limit, with the counts of all members', async ({ members, ui }) => {
  const limits = ui.region('Limits');
  await members[0].limit('/full/', { keys: 1 });
  await members[1].put('/full/a', '');
  await assert.rejects(members[1].put('/full/b', ''));
  await ui.open('space?dir=/other/');
  const full = limits.getByRole('row', { name: 'prefix /full/' });
  await becomes(() => full.locator('[data-key=Refused]').textContent(), '1');
  await members[0].v3('auth/user/add', { name: 'batch', options: { no_password: true } });
  for (const [kind, name] of [['Prefix', '/slow/'], ['User', 'batch']]) {
    await ui.button('New limit').click();
    await ui.field('Applies to').selectOption(kind);
    await ui.field('Name').pressSequentially(name);
    await ui.field('Calls/s').fill('5');
    await ui.submit('Save');
    await ui.sees('0 / 5', limits.getByRole('row', { name: `${kind} ${name}` }));
  }

  // The events, which anyone may read, name a rule only by its number.
  await ui.sees('rule 1', full);
  await ui.open('cluster');
  await ui.sees('rule 1 uses 1 of its 1 key', ui.region('Events'));
}, { size: 2, flags: SLOW_ELECTIONS });

scenario('History says how far it has looked, and where to go on', async ({ page, db, ui }) => {
  await db.put('/svc/key', 'early');
  let revision;
  for (let count = 0; count < 55; count++) revision = await db.put('/other', '');
  await ui.open('history');
  await ui.sees(`All events since revision ${revision - 49}`);
  await page.getByLabel('Filter by prefix').fill('/svc/key');
  await ui.sees(`No events since revision ${revision - 49}`);
  await page.getByRole('link', { name: 'Show the history of /svc/key' }).click();
  await ui.sees('early', ui.region('Versions'));

  await page.getByLabel('Key', { exact: true }).fill('/svc');
  await ui.button('Show history').click();
  await page.getByRole('link', { name: 'Show the history of the directory /svc/' }).click();
  await ui.button('Undo from here').waitFor();
});

scenario('Load shows denied calls', async ({ db, ui }) => {
  await enableAuth(db, []);
  await ui.open('load');
  await signIn(ui, 'root');
  await eventually(async () => {
    const { ok } = await fetch(`${db.url}/v3/kv/range`, {
      method: 'POST', headers: { 'User-Agent': 'anonymous' },
      body: JSON.stringify({ key: base64('/key') }),
    });
    assert.ok(!ok);
    const [titles, ...rows] = await ui.region('Clients').getByRole('row')
      .evaluateAll(all => all.map(row => [...row.cells].map(cell => cell.textContent)));
    const cells = rows.find(([name]) => name.includes('anonymous'));
    assert.ok(Number(cells[titles.indexOf('Denied/s')]) > 0);
  });
});

scenario('cuts JSON only if the stored value is large', async ({ page, db, ui }) => {
  const list = length => Array.from({ length }, (_, at) => ({ id: at % 10 }));
  const shown = async () => JSON.parse(await page.textContent('pre')).length;
  await db.put('/json', JSON.stringify(list(2700)));
  await ui.open('keys?key=/json');
  await ui.sees(/^JSON · 23\.7 KiB$/);
  assert.equal(await shown(), 2700);
  await db.put('/json', JSON.stringify(list(5000)));
  await ui.sees('showing the first 32 KiB of the formatted text');
  await ui.button('Show all').click();
  assert.equal(await shown(), 5000);
});

scenario('finds a lock by the name that quoratectl takes', async ({ page, db, ui }) => {
  for (const path of ['/_locks/plain', '/_locks/other', '/_elections/planner']) {
    await db.v2('POST', `${path}?value=owner&ttl=7000`);
  }
  await ui.open('locks');
  await page.getByLabel('Name prefix').fill('pla');
  await becomes(ui.items, ['/_locks/plain', '/_elections/planner']);
  await page.getByLabel('Name prefix').fill('/_locks/');
  await becomes(ui.items, ['/_locks/other', '/_locks/plain']);
});
