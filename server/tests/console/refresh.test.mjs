// Refreshes disturb neither the user nor the cluster, also on a phone.

import assert from 'node:assert/strict';
import { setTimeout as sleep } from 'node:timers/promises';
import { enableAuth } from './accounts.mjs';
import { base64, eventually } from './cluster.mjs';
import { becomes, scenario } from './fixture.mjs';

const PHONE = { viewport: { width: 390, height: 740 }, hasTouch: true };

/** Calls `write` about ten times a second while `body` runs. */
async function underTraffic(write, body) {
  let isDone = false;
  async function traffic() {
    for (let count = 0; !isDone; count++) await write(count).then(() => sleep(100));
  }
  await Promise.all([traffic(), body().finally(() => { isDone = true; })]);
}

/** Focuses `control` and scrolls `scroller`. Both must stay while `changing` changes twice. */
async function assertUndisturbed({ control, scroller, changing }) {
  const [focused, scrolled] = [await control.elementHandle(), await scroller.elementHandle()];
  const position = () => scrolled.evaluate(it => [it.isConnected, it.scrollLeft, it.scrollTop]);
  await focused.focus();
  await scrolled.evaluate(it => it.scrollTo(40, 40));
  const before = await position();
  assert.notDeepEqual(before, [true, 0, 0], 'it does not scroll');
  for (let count = 0; count < 2; count++) {
    const text = await changing.textContent();
    await eventually(async () => assert.notEqual(await changing.textContent(), text));
  }
  assert.deepEqual(await position(), before);
  assert.ok(await focused.evaluate(it => it === document.activeElement), 'the focus was lost');
}

/** Waits until `control` has the focus, and is not scrolled out of sight. */
const assertFocused = control => becomes(() => control.evaluate(it => {
  const { x, y, width, height } = it.getBoundingClientRect();
  const isInSight = it.contains(document.elementFromPoint(x + width / 2, y + height / 2));
  return { hasFocus: it === document.activeElement, isInSight };
}), { hasFocus: true, isInSight: true });

scenario('Load and Cluster keep focus and scroll under traffic', async ({ page, db, ui }) => {
  await db.limit('/app/', { keys: 1_000_000, callsPerSecond: 1000 });
  await db.limit('/full/', { keys: 1000 });
  await db.fill('/full/', 900);
  const write = count => db.put(count % 20 ? `/app/${count}` : `/full/new-${count}`, 'value');
  await underTraffic(write, async () => {
    await ui.open('load');
    const rule = ui.region('Limits').getByRole('row', { name: '/app/' });
    await assertUndisturbed({
      control: rule.getByRole('button', { name: 'Remove' }), changing: rule,
      scroller: ui.region('Clients').locator('.scroll'),
    });
    await ui.press('Enter');
    await ui.sees('prefix /app/', ui.dialog);
    await ui.submit('Remove');
    await rule.waitFor({ state: 'detached' });

    await ui.open('cluster');
    const finding = ui.region('Findings').getByRole('listitem').filter({ hasText: 'limits: ' });
    await finding.locator('summary').click();
    await assertUndisturbed({
      control: finding.getByRole('link'), changing: finding,
      scroller: ui.region('Members').locator('.scroll'),
    });
    await ui.sees('Fix: delete keys', finding);
    assert.equal(await page.getByRole('dialog').count(), 0);
  });
}, { pageOptions: PHONE });

scenario('values, lists and the feed keep focus and scroll under traffic', async ({ db, ui }) => {
  const lease = await db.grant(1);
  const details = ui.region('Details');
  await db.fill('/many/', 100);
  await db.many('lease/grant', Array.from({ length: 40 }, (_, at) => ({ ID: at + 2, TTL: 7000 })));
  async function write(count) {
    await db.put('/json', JSON.stringify({ count, rest: Array(200).fill(0) }));
    await db.put(`/leased/${count}`, '', lease);
  }
  await underTraffic(write, async () => {
    await ui.open('keys?key=/json');
    await assertUndisturbed({
      control: ui.button('Raw'), scroller: details.locator('.scroll'),
      changing: details.locator('pre'),
    });
    await ui.press('Enter');
    const { version } = await db.get('/json');
    await eventually(async () =>
      assert.ok(Number(await details.locator('dd').first().textContent()) > Number(version)));
    await ui.sees('{"count":', details);

    await ui.open('leases');
    await assertUndisturbed({
      control: ui.item('1'), scroller: ui.region('Leases').locator('.scroll'),
      changing: ui.item('1').locator('.name.muted'),
    });
  });

  await ui.open('history');
  const event = await ui.region('Events').locator('.feed a').first().elementHandle();
  await event.focus();
  await db.fill('/flood/', 300);
  await ui.sees('/flood/000299');
  assert.ok(await event.evaluate(it => it === document.activeElement));
});

scenario('the focus moves from a removed limit to its neighbor', async ({ db, ui }) => {
  const rule = prefix => ui.region('Limits').getByRole('row', { name: prefix });
  const control = (prefix, name) => rule(prefix).getByRole('button', { name });
  for (const prefix of ['/a/', '/b/', '/c/']) await db.limit(prefix, { keys: 10 });
  await ui.open('load');
  await control('/b/', 'Remove').press('Enter');
  await ui.submit('Remove');
  await assertFocused(control('/c/', 'Edit'));

  // The row disappears while its dialog is open.
  const row = await rule('/c/').elementHandle();
  await control('/c/', 'Remove').press('Enter');
  await fetch(`${db.url}/admin/limits?prefix=${base64('/c/')}`, { method: 'DELETE' });
  await becomes(() => row.evaluate(it => it.isConnected), false);
  await ui.submit('Remove');
  await assertFocused(control('/a/', 'Edit'));

  await control('/a/', 'Remove').press('Enter');
  await ui.submit('Remove');
  await assertFocused(ui.button('New limit'));
});

scenario('a list and the tree follow the focused row to another page', async ({ db, ui }) => {
  const names = (prefix, count) => Array.from({ length: count }, (_, at) => prefix + (100 + at));
  const addUsers = users =>
    db.many('auth/user/add', users.map(name => ({ name, options: { no_password: true } })));
  await addUsers(names('u', 90));
  await ui.open('users');
  await ui.item('u170').focus();
  await addUsers(names('a', 40));
  await ui.sees('101–130 of 130');
  await assertFocused(ui.item('u170'));
  await ui.button('Previous').press('Enter');
  await assertFocused(ui.button('Next'));

  await db.fill('/big/', 90);
  await ui.open('keys?key=/big/000000');
  await ui.row('000060').focus();
  await db.fill('/big/000030-', 120);
  await ui.row('First page').waitFor();
  await assertFocused(ui.row('000060'));

  // New keys push the directory of the focused row off its page.
  await db.fill('/a', 120);
  await becomes(() => ui.row('First page').count(), 2);
  await assertFocused(ui.row('000060'));
});

scenario('a phone shows all tabs and limits, and marks cut tables', async ({ page, db, ui }) => {
  const assertOnScreen = async locator => {
    const { x, width } = await locator.boundingBox();
    assert.ok(x >= 0 && x + width <= 390, `${await locator.textContent()} is at ${x}`);
  };
  await db.limit('/quota/', { bytes: 1 << 20, keys: 1000 });
  await db.limit('/slow/', { bytesPerSecond: 1024 });
  await ui.open('load');
  const rule = ui.region('Limits').getByRole('row', { name: '/slow/' });
  const remove = rule.getByRole('button', { name: 'Remove' });
  for (const it of [remove, rule.getByText('/ 1 KiB'), ...await page.locator('nav a').all()]) {
    await assertOnScreen(it);
  }
  assert.doesNotMatch(await rule.innerText(), /–/);
  await remove.tap();
  await ui.submit('Remove');
  assert.deepEqual((await db.limits()).map(it => it.prefix), ['/quota/']);

  await ui.open('cluster');
  const scroller = ui.region('Members').locator('.scroll');
  await ui.sees('Healthy', scroller);
  const { x, width } = await scroller.boundingBox();
  const { y } = await scroller.locator('tbody').boundingBox();
  /** A pixel in the padding above the first row's text. */
  const pixel = left => page.screenshot({ clip: { x: left, y: y + 3, width: 1, height: 1 } });
  const shadows = async () => {
    const plain = await pixel(x + width / 2);
    return [!plain.equals(await pixel(x + 2)), !plain.equals(await pixel(x + width - 3))];
  };
  await becomes(shadows, [false, true]);
  await scroller.evaluate(it => it.scrollTo(it.scrollWidth, 0));
  await becomes(shadows, [true, false]);
}, { pageOptions: PHONE });

scenario('a tab that is signed out sends no request that is denied', async ({ page, db, ui }) => {
  await enableAuth(db, []);
  const denied = [];
  page.on('response', response => {
    if (response.status() >= 400 && response.status() !== 404) denied.push(response.url());
  });
  await ui.open('keys');
  await ui.submit('Cancel');
  await ui.open('cluster');
  await page.waitForResponse('**/ui/session');
  await page.waitForResponse('**/admin/health*');
  assert.deepEqual(denied, []);
  const headers = { Authorization: db.token };
  const { summary } = await (await fetch(`${db.url}/admin/top?seconds=600`, { headers })).json();
  assert.ok(summary.total.calls > 0);
  assert.equal(summary.total.denied, 0);
});
