// Three members behind one TCP load balancer, whose URL they all advertise.

import assert from 'node:assert/strict';
import { once } from 'node:events';
import { connect, createServer } from 'node:net';
import { pipeline } from 'node:stream';
import { after } from 'node:test';
import { base64, eventually } from './cluster.mjs';
import { becomes, scenario } from './fixture.mjs';

let [backends, turn] = [[], 0];
const server = createServer(client => {
  const { hostname, port } = new URL(backends[turn++ % backends.length].url);
  pipeline(client, connect(port, hostname), client, () => {});
});
await once(server.listen(0, '127.0.0.1'), 'listening');
after(() => server.close());
const balancer = { url: `http://127.0.0.1:${server.address().port}` };
const options = {
  size: 3, flags: ['--election-timeout=3000', `--advertise-client-urls=${balancer.url}`],
};

const cells = (region, count) => region.locator('tbody tr').evaluateAll((rows, end) =>
  rows.map(row => [...row.cells].slice(0, end).map(it => it.firstChild?.textContent)), count);

scenario('shows each member once, and the clients of all', async ({ page, members, ui }) => {
  const [first, second, third] = members;
  backends = [first, second];
  members.push(balancer);
  await ui.open('', balancer);
  await ui.sees('All 3 members are up and healthy');
  const states = () => cells(ui.region('Members'), 2);
  await becomes(states, [['m0', 'Healthy'], ['m1', 'Healthy'], ['m2', 'Healthy']]);
  assert.doesNotMatch(await page.getByRole('row', { name: 'Follower' }).first().innerText(), /–/);
  await ui.assertContained();

  await third.limit('/slow/', { callsPerSecond: 5 });
  await eventually(async () => {
    await third.many('kv/range', Array(10).fill({ key: base64('/slow/key') }));
    const legend = await ui.region('Calls delayed by a limit').allInnerTexts();
    assert.match(legend.join(), /m0 0\/s\s+m1 0\/s\s+m2 (?!0\/s)\d/);
  });

  await fetch(`${third.url}/v3/kv/put`, {
    method: 'POST', headers: { 'User-Agent': 'heavy' },
    body: JSON.stringify({ key: base64('/large'), value: base64('x'.repeat(1_000_000)) }),
  });
  await third.grant(1);
  await ui.open('load', balancer);
  await page.getByLabel('Period').selectOption('Last 10 minutes');
  await becomes(async () => (await cells(ui.region('Clients'), 2)).find(([it]) => /heavy/.test(it)),
    ['127.0.0.1 (heavy)', 'm2']);
  await ui.sees('Leases held', ui.region('Clients'));
  await becomes(() => cells(ui.region('Members'), 1), [['m0'], ['m1'], ['m2']]);

  await third.kill();
  await ui.sees('The load of m2 is unknown, because it is not connected.');
  await ui.open('cluster', balancer);
  await becomes(states, [['m0', 'Healthy'], ['m1', 'Healthy'], ['m2', 'Unreachable']]);
  await ui.sees('m2 is unreachable');
  await ui.sees('2 of 3 healthy');
  await ui.sees('m2 unknown', ui.region('Request rate'));
}, options);
