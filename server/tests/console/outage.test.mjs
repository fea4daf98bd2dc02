// Leases, locks, users and history on a member without a quorum.

import assert from 'node:assert/strict';

import { enableAuth, signIn } from './accounts.mjs';
import { becomes, scenario } from './fixture.mjs';

scenario('signs in and reads without a quorum', async ({ page, members, db, ui }) => {
  await enableAuth(db, [['READ', '\0', '\0'], ['WRITE', '/app/', '/app0']]);
  await db.put('/app/lock/a', 'owner', await db.grant(0xa));
  const revision = await db.put('/app/key', 'stored');
  await ui.open('history?dir=/app/');
  await signIn(ui, 'alice');
  await page.getByLabel(`Revision ${revision}`).getByText('Undo from here').click();
  await ui.sees('1 to delete');
  await members[1].kill();
  await ui.sees('No quorum');
  await ui.choose('Undo');
  await ui.sees('The undo stopped. The cluster has no leader.');
  await ui.choose('Cancel');
  await ui.sees(`It stopped with 1 key left. To finish, undo to revision ${revision - 1} again.`);

  await ui.open('leases?key=a');
  await page.reload();
  await signIn(ui, 'alice');
  await ui.sees('only leases with keys are listed');
  await ui.sees('the remaining time is unknown');
  await becomes(ui.cells, [['/app/lock/a']]);
  await ui.open('locks');
  await ui.item('/app/lock').click();
  await becomes(async () => (await ui.cells())[0]?.slice(0, 3), ['Holder', 'a', 'owner']);
  await ui.open('users?key=alice');
  await becomes(ui.cells, [['All keys', 'Read', 'range'], ['/app/', 'Write', 'prefix']]);

  await ui.open('history?key=/app/key');
  await ui.sees('stored', ui.region('Versions'));
}, { size: 2 });

scenario('keeps the line of a dead member, and lists its crash', async ({ page, members, ui }) => {
  await ui.open('cluster');
  await ui.sees('1 more member', ui.region('Can fail'));
  const chart = ui.region('Request rate');
  await chart.locator('.line.series-2').first().waitFor({ state: 'attached' });
  await members[2].kill();
  await ui.sees('0 more members', ui.region('Can fail'));
  await ui.sees('unknown', chart);
  assert.ok(await chart.locator('.line.series-2').count());
  await ui.sees('are missing', ui.region('Events'));

  await becomes(async () => {
    await chart.locator('[data-values]').first().hover();
    return page.locator('.plot > div').evaluateAll(columns =>
      columns.some(it => /ago.*\/s/.test(getComputedStyle(it, '::after').content)));
  }, true);
  await members[2].start();
  await ui.sees('after an unclean stop', ui.region('Events'));
}, { size: 3 });
