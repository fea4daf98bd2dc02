// Dialogs report what became of their requests, also if the member is slow or the leader changes.

import assert from 'node:assert/strict';
import { execFileSync } from 'node:child_process';
import { dirname } from 'node:path';
import { enableAuth, signIn } from './accounts.mjs';
import { SLOW_ELECTIONS, base64, binary, eventually, leaderOf } from './cluster.mjs';
import { assertValue, becomes, loseResponse, scenario } from './fixture.mjs';

scenario('a request that was sent cannot be discarded', async ({ page, db, ui }) => {
  async function cancelDuringStall(submit, outcome) {
    await ui.dialog.waitFor();
    await db.freeze();
    await submit();
    await ui.choose('Cancel');
    await ui.sees('The request has been sent', ui.dialog);
    await ui.press('Escape Escape');
    assert.equal(await page.getByRole('dialog').count(), 1);
    await db.thaw();
    await ui.sees(outcome, ui.dialog);
  }
  await db.put('/dir/key', 'old');
  await ui.open('keys?key=/dir/key');
  await ui.button('Edit').click();
  await ui.field('Value').fill('mine');
  await cancelDuringStall(() => ui.choose('Save'), 'The key has been saved.');
  await ui.submit('Close');
  await assertValue(db, '/dir/key', 'mine');

  await ui.sees('mine', ui.region('Details'));
  await ui.button('Edit').click();
  await db.put('/dir/key', 'theirs');
  await cancelDuringStall(() => ui.choose('Save'), 'Your text has not been saved');
  await ui.submit('Cancel');

  await ui.row('dir/').click();
  await ui.button('Delete directory').click();
  await cancelDuringStall(() => ui.choose('Delete'), 'The directory has been deleted.');
  await ui.submit('Close');
  assert.equal(await db.get('/dir/key'), undefined);

  await ui.open('load');
  await ui.button('New limit').click();
  await ui.field('Name').fill('/dir/');
  await ui.field('Keys').fill('5');
  await cancelDuringStall(() => ui.choose('Save'), 'The limit has been saved.');
  await ui.submit('Close');

  await enableAuth(db, []);
  await page.reload();
  await cancelDuringStall(() => signIn(ui, 'root'), 'You are signed in.');
  await ui.submit('Close');
  await ui.sees('root', ui.region('Session'));
});

scenario('a save whose response was lost is no conflict with itself', async ({ page, db, ui }) => {
  await ui.open('keys');
  await ui.button('New key').click();
  await ui.field('Key').fill('/key');
  await ui.field('Value').fill('first');
  await ui.field('Expiry').selectOption('After a TTL');
  await ui.field('TTL in seconds').fill('600');
  await loseResponse(page);
  await ui.choose('Create');
  await ui.sees('The change may still take effect', ui.dialog);
  await ui.choose('Cancel');
  await ui.sees('It may have taken effect', ui.dialog);
  await ui.choose('Cancel');
  await ui.submit('Create');
  const { version, lease } = await db.get('/key');
  assert.deepEqual([version, await db.leases()], ['1', [{ ID: lease }]]);

  await ui.button('Edit').click();
  await ui.field('Value').fill('second');
  await loseResponse(page);
  await ui.choose('Save');
  await ui.sees('The change may still take effect', ui.dialog);
  await ui.field('Value').fill('third');
  await ui.choose('Save');
  await ui.sees('An earlier attempt for /key had taken effect', ui.dialog);
  await ui.submit('Close');
  await assertValue(db, '/key', 'third');

  // A proxy sends the request twice, and the page sees only the second response.
  await ui.sees('third', ui.region('Details'));
  await ui.button('Edit').click();
  await ui.field('Expiry').selectOption('After a TTL');
  await ui.field('TTL in seconds').fill('900');
  await page.route('**/kv/txn', route => route.fetch().then(() => route.continue()), { times: 1 });
  await ui.submit('Save');
  await assertValue(db, '/key', 'third');
});

scenario('a save and an undo survive a change of leader', async ({ page, members, ui }) => {
  /** The leader stalls as the page sends a write to its follower, and then dies. */
  async function acrossElection(action, skipped) {
    const old = await leaderOf(members);
    const own = members.find(it => page.url().startsWith(it.url));
    let isSent = false;
    let count = 0;
    await page.route('**/kv/txn', async route => {
      const isChosen = count++ === skipped;
      if (isChosen) await old.freeze();
      await route.continue();
      isSent ||= isChosen;
    });
    await ui.choose(action);
    await becomes(() => isSent, true);
    await old.kill();
    await leaderOf([own, ...members.filter(it => it !== old)]);
    await page.unrouteAll({ behavior: 'wait' });
    await old.start(SLOW_ELECTIONS);
  }
  async function openOnFollower(fragment) {
    const leader = await leaderOf(members);
    await ui.open(fragment, members.find(it => it !== leader));
  }
  /** The follower may complete the write itself, or fail it. Then the user tries again. */
  const finish = (retry, isDone) => eventually(async () => {
    if (await ui.dialog.getByRole('alert').count()) {
      assert.match(await ui.dialog.innerText(), /may still take effect|has no leader/);
      await ui.choose(retry);
    }
    assert.ok(await isDone());
  });

  const [db] = members;
  await db.put('/key', 'old');
  await openOnFollower('keys?key=/key');
  await ui.button('Edit').click();
  await ui.field('Value').fill('new');
  await acrossElection('Save', 0);
  await finish('Save', async () => !await ui.dialog.count());
  const { value, version } = await db.get('/key');
  assert.deepEqual([value, version], [base64('new'), '2']);

  await db.fill('/app/', 20);
  await db.delete('/app/', '/app0');
  await openOnFollower('history?dir=/app/');
  await ui.button('Undo from here').first().click();
  await acrossElection('Undo', 8);
  await finish('Continue', () => ui.button('Close').count());
  await ui.sees('The undo is complete');
  await ui.sees('Restored 20 keys.');
  const { kvs } = await db.v3('kv/range', { key: base64('/app/'), range_end: base64('/app0') });
  assert.deepEqual(kvs.map(kv => kv.version), Array(20).fill('1'));
}, { size: 3, flags: SLOW_ELECTIONS });

scenario('a diff shows every change, and expands what it folds', async ({ page, db, ui }) => {
  const half = 'x'.repeat(500);
  const marks = scope => scope.locator('del mark').allTextContents();
  await db.put('/key', `a${half}ours${half}b`);
  await ui.open('keys?key=/key');
  await ui.button('Edit').click();
  await ui.field('Value').fill(`A${half}ours${half}B`);
  const theirs = `a${half}THEIRS${half}b`;
  await db.put('/key', theirs);
  await ui.choose('Save');
  await becomes(() => marks(ui.dialog), ['a', 'THEIRS', 'b']);
  const folded = ui.dialog.locator('del').getByRole('button', { name: 'unchanged bytes' });
  for (let left = 2; left > 0; left--) await folded.first().click();
  assert.equal(await ui.dialog.locator('del').textContent(), theirs);
  await ui.submit('Overwrite');
  await ui.open('history?key=/key');
  await becomes(() => marks(page.locator('article').first()), ['a', 'THEIRS', 'b']);

  const lines = (name, count) => Array.from({ length: count }, (_, at) => `${name} ${at}`);
  await db.put('/lines', [...lines('same', 10), ...lines('old', 300)].join('\n'));
  await db.put('/lines', [...lines('same', 10), ...lines('new', 300)].join('\n'));
  await ui.open('history?key=/lines');
  await page.getByRole('button', { name: '6 unchanged lines' }).click();
  await ui.sees('same 5', page.locator('.diff'));
  await page.getByRole('button', { name: 'Show further lines' }).click();
  assert.deepEqual(await page.locator('ins').allTextContents(), lines('new', 300));
});

scenario('an undo names what it leaves out, and how to get it', async ({ page, db, ui }) => {
  const directory = "/the app's/";
  await db.put(`${directory}plain`, 'old');
  const left = [];
  for (const id of [0xa, 0xb]) {
    left.push(`${directory}nodes/${id.toString(16)}`);
    await db.put(left.at(-1), 'old', await db.grant(id));
    left.push((await db.v2('POST', `${directory}jobs?value=old&ttl=7000`)).node.key);
  }
  await ui.open(`keys?dir=${encodeURIComponent(directory)}`);
  await ui.button('Delete directory').click();
  await ui.submit('Delete');
  await page.getByRole('link', { name: 'Undo the deletion' }).click();
  await ui.button('Undo from here').first().click();
  await ui.choose('Undo');
  await ui.sees('The undo left out some keys');
  await ui.sees('Restored 1 key.');
  assert.deepEqual(await ui.dialog.locator('.plan code').allTextContents(), left.sort());

  const command = await ui.dialog.getByText('--include-locks').textContent();
  const env = { PATH: `${dirname(binary)}:${process.env.PATH}`, QUORATECTL_ENDPOINTS: db.url };
  execFileSync('bash', ['-c', `${command} --yes --settle 0s`], { env, stdio: 'pipe' });
  for (const key of [...left, `${directory}plain`]) await assertValue(db, key, 'old');
});
