// The Space and Load views, and the sizes of directories.

import assert from 'node:assert/strict';
import { enableAuth, signIn } from './accounts.mjs';
import { MARKUP, becomes, scenario } from './fixture.mjs';

scenario('shows what fills and loads a member, as text', async ({ page, db, ui }) => {
  await db.put('/app/large/key', 'x'.repeat(300_000));
  await db.put(`/app/${MARKUP}\n/key`, 'x'.repeat(100_000));
  await fetch(`${db.url}/version`, { headers: { 'User-Agent': '<b>bold</b>' } });
  await ui.open('space');
  const boxes = ui.region('Treemap').locator('.box .box');
  const colors = () => boxes.evaluateAll(all => all.map(it => getComputedStyle(it).background));
  await becomes(async () => new Set(await colors()).size, 2);
  await ui.region('Treemap').getByRole('link', { name: '/app/ 391 KiB' }).click();
  await ui.region('Treemap').getByRole('link', { name: MARKUP }).click();
  await ui.sees('97.8 KiB in 1 key');
  await ui.sees(`/app/${MARKUP}\\x0a/key`, ui.region('Busiest keys'));
  await ui.assertContained();
  await ui.open('load');
  await page.getByLabel('Period').selectOption('Last 10 minutes');
  await ui.sees(`/app/${MARKUP}\\x0a/`, ui.region('Prefixes'));
  await ui.sees('(<b>bold</b>)', ui.region('Clients'));
  await ui.assertContained();
  await ui.open('keys');
  await ui.sees('391 KiB', ui.row('app/'));

  await enableAuth(db, [['READ', '/app/large/', '/app/large0']]);
  await ui.open('space');
  await page.reload();
  await signIn(ui, 'alice');
  await ui.sees('293 KiB in 1 key');
  await ui.open('load');
  await ui.sees('alice@127.0.0.1', ui.region('Clients'));
  assert.doesNotMatch(await page.innerText('main'), /onerror|bold/);
});

scenario('sets, edits and removes a limit', async ({ page, db, ui }) => {
  const press = (name, scope) => scope.getByRole('button', { name, exact: true }).click();
  const fill = (name, text) => ui.dialog.getByLabel(name, { exact: true }).fill(text);
  await db.put(`/${MARKUP}/key`, 'value');
  await ui.open('load');
  await press('New limit', page);
  await fill('Name', `/${MARKUP}/`);
  await fill('Size', 'much');
  await press('Save', ui.dialog);
  await ui.sees('Size must be a number', ui.dialog);
  await fill('Size', '1.5 MiB');
  await fill('Keys', '1');
  await press('Save', ui.dialog);
  await ui.sees(`prefix /${MARKUP}/`, ui.region('Limits'));
  await assert.rejects(db.put(`/${MARKUP}/second`, 'value'));
  await ui.assertContained();
  await ui.open('space');
  await ui.sees('1 / 1', ui.region('Limits'));
  await press('Edit', ui.region('Limits'));
  assert.equal(await ui.dialog.getByLabel('Size', { exact: true }).inputValue(), '1536 KiB');
  await fill('Keys', '');
  await fill('Calls/s', '500');
  await press('Save', ui.dialog);
  await ui.sees('0 / 500', ui.region('Limits'));
  await db.put(`/${MARKUP}/second`, 'value');
  await press('Remove', ui.region('Limits'));
  await press('Remove', ui.dialog);
  await ui.region('Limits').getByRole('table').waitFor({ state: 'detached' });
});

scenario('asks before it limits a user that does not exist', async ({ db, ui }) => {
  async function enter(user) {
    await ui.button('New limit').click();
    await ui.field('Applies to').selectOption('User');
    await ui.field('Name').fill(user);
    await ui.field('Calls/s').fill('5');
  }
  await db.v3('auth/user/add', { name: 'app', options: { no_password: true } });
  await ui.open('load');
  for (const [user, shown] of [[MARKUP, MARKUP], ['app ', 'app\\x20']]) {
    await enter(user);
    await ui.choose('Save');
    await ui.sees(`There is no user ${shown}.`, ui.dialog);
    await ui.assertContained();
    await ui.submit('Save anyway');
  }
  await enter('app');
  await ui.submit('Save');
  assert.equal((await db.limits()).length, 3);
});
