// After an attempt whose outcome is unknown, a dialog still saves what its form says, and reports
// the earlier attempt.

import assert from 'node:assert/strict';
import { MARKUP, assertValue, loseResponse, scenario } from './fixture.mjs';

const LIMITS = '**/admin/limits*';
const REPLACED = 'had taken effect. This one has replaced it.';
const REMINDER = 'An earlier attempt was not confirmed, and may have taken effect.';

/** Submits the dialog. The member applies the write, but the page gets no response. */
async function submitUnconfirmed(page, ui, action, url) {
  await loseResponse(page, url);
  await ui.choose(action);
  await ui.sees('The change may still take effect', ui.dialog);
}

async function submitWithReport(ui, action, report) {
  await ui.choose(action);
  await ui.sees(report, ui.dialog);
  await ui.assertContained();
  await ui.submit('Close');
}

scenario('a retry keeps the expiry from before the first attempt', async ({ page, db, ui }) => {
  async function changeAndKeep(key, expiry) {
    await ui.open(`keys?key=${key}`);
    await ui.sees(key, ui.region('Details'));
    await ui.button('Edit').click();
    await ui.field('Value').fill('new');
    await ui.field('Expiry').selectOption(expiry);
    if (expiry === 'After a TTL') await ui.field('TTL in seconds').fill('600');
    await submitUnconfirmed(page, ui, 'Save');
    await ui.field('Expiry').selectOption('Keep as it is');
  }
  const [lease, ending] = [await db.grant(1), await db.grant(2)];
  await db.put('/plain', 'old');
  await db.put('/leased', 'old', lease);
  await db.put('/ending', 'old', ending);
  await db.v2('PUT', '/v2?value=old&ttl=7000');

  for (const [key, expiry, expected] of [
    ['/plain', 'After a TTL', undefined], ['/leased', 'Never', lease],
  ]) {
    await changeAndKeep(key, expiry);
    await submitWithReport(ui, 'Save', `${key} ${REPLACED}`);
    await assertValue(db, key, 'new');
    assert.equal((await db.get(key)).lease, expected);
  }

  await changeAndKeep('/v2', 'Never');
  await submitWithReport(ui, 'Save', REPLACED);
  const { TTL } = await db.v3('lease/timetolive', { ID: (await db.get('/v2')).lease });
  assert.ok(TTL > 6800 && TTL <= 7000, TTL);

  await changeAndKeep('/ending', 'Never');
  await db.v3('lease/revoke', { ID: ending });
  await ui.choose('Save');
  await ui.sees('its former TTL or lease has ended', ui.dialog);
});

scenario('a retry saves the limits that the form shows', async ({ page, db, ui }) => {
  const stored = async prefix => (await db.limits()).filter(it => it.prefix === prefix)
    .map(it => [it.keys, it.callsPerSecond]);
  await db.limit('/old/', { keys: 1000 });
  await ui.open('load');
  await ui.button('Edit').click();
  await ui.field('Keys').fill('5');
  await submitUnconfirmed(page, ui, 'Save', LIMITS);
  await ui.field('Keys').fill('1000');
  await submitWithReport(ui, 'Save', `prefix /old/ ${REPLACED}`);
  assert.deepEqual(await stored('/old/'), [[1000, null]]);

  await ui.button('New limit').click();
  await ui.field('Name').fill('/new/');
  await ui.field('Keys').fill('5');
  await submitUnconfirmed(page, ui, 'Save', LIMITS);
  await ui.field('Keys').fill('');
  await ui.field('Calls/s').fill('9');
  await submitWithReport(ui, 'Save', `prefix /new/ ${REPLACED}`);
  assert.deepEqual(await stored('/new/'), [[null, 9]]);
});

scenario('a retry under another name reports the first name', async ({ page, db, ui }) => {
  await ui.open('keys');
  await ui.button('New key').click();
  await ui.field('Key').fill(`/${MARKUP}`);
  await ui.field('Value').fill('value');
  await submitUnconfirmed(page, ui, 'Create');
  await ui.field('Key').fill('/right');
  await submitWithReport(ui, 'Create', `/${MARKUP} took effect too`);
  for (const key of [`/${MARKUP}`, '/right']) await assertValue(db, key, 'value');

  await ui.button('New key').click();
  await ui.field('Key').fill('/gone');
  await submitUnconfirmed(page, ui, 'Create');
  await db.delete('/gone');
  await ui.field('Key').fill('/other');
  await submitWithReport(ui, 'Create', '/gone may have taken effect');

  await ui.open('load');
  await ui.button('New limit').click();
  await ui.field('Name').fill('/typo/');
  await ui.field('Keys').fill('5');
  await submitUnconfirmed(page, ui, 'Save', LIMITS);
  await ui.field('Name').fill('/right/');
  await submitWithReport(ui, 'Save', 'prefix /typo/ took effect too');
  assert.deepEqual((await db.limits()).map(it => it.prefix).sort(), ['/right/', '/typo/']);
});

scenario('a conflict does not deny an unconfirmed attempt', async ({ page, db, ui }) => {
  const remove = () => db.delete('/dir/key');
  const write = () => db.put('/dir/key', 'theirs');
  for (const [fragment, opener, action, interfere] of [
    ['keys?key=/dir/key', 'Edit', 'Save', remove],
    ['history?key=/dir/key', 'Restore', 'Restore', remove],
    ['keys?key=/dir/key', 'Delete', 'Delete', write],
    ['keys?dir=/dir/', 'Delete directory', 'Delete', write],
  ]) {
    await db.put('/dir/key', 'first');
    await db.put('/dir/key', 'second');
    await ui.open(fragment);
    await ui.button(opener).first().click();
    await submitUnconfirmed(page, ui, action);
    await interfere();
    await ui.choose(action);
    await ui.sees(REMINDER, ui.dialog);
    assert.doesNotMatch(await ui.dialog.innerText(), /has not been saved/);
    await ui.choose('Cancel');
    await ui.submit('Close anyway');
  }

  await remove();
  await ui.open('history?dir=/dir/');
  await ui.button('Undo from here').first().click();
  await submitUnconfirmed(page, ui, 'Undo');
  await db.put('/dir/key', 'newer');
  await ui.choose('Continue');
  await ui.sees('An unconfirmed write may have restored it', ui.dialog);
});
