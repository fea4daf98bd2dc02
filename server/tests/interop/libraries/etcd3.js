// Tests npm's etcd3 against the comma-separated URLs of a new cluster. libraries.py runs it.
'use strict';

const assert = require('node:assert/strict');
const { on, once } = require('node:events');
const etcd3 = require('etcd3');

const hosts = process.argv[2].split(',');

async function keys(client) {
  const space = client.namespace('keys/');
  const binary = Buffer.from([0, 255, 47]);
  await space.put('a').value('1');
  await space.put('b').value('2');
  assert.equal(String((await space.put('a').value('3').getPrevious()).value), '1');
  assert.deepEqual(await space.getAll().strings(), { a: '3', b: '2' });
  assert.deepEqual(await space.getAll().sort('Key', 'Descend').limit(1).keys(), ['b']);
  await space.put(binary).value(binary);
  assert.deepEqual(await space.get(binary).buffer(), binary);
  assert.equal(await space.getAll().count(), 3);
  assert.equal((await space.delete().all()).deleted, '3');
  assert.equal(await space.get('a'), null);
}

async function transactions(client) {
  const create = () => client.if('n', 'Create', '==', 0).then(client.put('n').value(0)).commit();
  assert.equal((await create()).succeeded, true);
  assert.equal((await create()).succeeded, false);
  const increment = async (tx) => tx.put('n').value((await tx.get('n').number()) + 1);
  await Promise.all([1, 2, 3, 4].map(() => client.stm({ retries: 20 }).transact(increment)));
  assert.equal(await client.get('n').number(), 4);
}

async function watches(client) {
  const watcher = await client.watch().prefix('watch/').withPreviousKV().create();
  const [puts, deletes] = [on(watcher, 'put'), on(watcher, 'delete')];
  const { header } = await client.put('watch/a').value('1');
  await client.delete().key('watch/a');
  const [put] = (await puts.next()).value;
  assert.equal(put.mod_revision, header.revision);
  const [, previous] = (await deletes.next()).value;
  assert.deepEqual(previous, put);
  const replay = client.watch().key('watch/a').startRevision(header.revision).watcher();
  assert.deepEqual((await once(replay, 'put'))[0], put);
  await watcher.cancel();
  await replay.cancel();
}

async function leases(client) {
  const lease = client.lease(600, { autoKeepAlive: false });
  await lease.put('leased').value('1');
  assert.equal((await lease.keepaliveOnce()).TTL, '600');
  await client.leaseClient.leaseRevoke({ ID: await lease.grant() });
  assert.equal(await client.get('leased'), null);
  await assert.rejects(lease.keepaliveOnce(), etcd3.EtcdLeaseInvalidError);
}

async function locks(client) {
  const lock = await client.lock('lock').acquire();
  await assert.rejects(client.lock('lock').acquire(), etcd3.EtcdLockFailedError);
  await lock.release();
  assert.equal(await client.lock('lock').do(() => 'acquired'), 'acquired');
}

async function elections(client) {
  const election = client.election('office');
  const first = await election.campaign('first').wait();
  assert.equal(await election.leader(), 'first');
  await first.proclaim('again');
  assert.equal(await election.leader(), 'again');
  await first.resign();
  const second = await election.campaign('second').wait();
  assert.equal(await election.leader(), 'second');
  await second.resign();
}

async function administration(client) {
  const { members } = await client.cluster.memberList({});
  assert.deepEqual(members.flatMap((member) => member.clientURLs).sort(), [...hosts].sort());
  const { leader } = await client.maintenance.status();
  assert.ok(members.some((member) => member.ID === leader));
}

async function authentication(client) {
  const role = await client.role('editor').create();
  await role.grant({ permission: 'Readwrite', range: client.range({ prefix: 'app/' }) });
  await assert.rejects(client.role('editor').create(), etcd3.EtcdRoleExistsError);
  await (await client.user('app').create('one')).addRole(role);
  await (await client.user('root').create('secret')).addRole('root');
  await client.auth.authEnable();
  const app = new etcd3.Etcd3({ hosts, auth: { username: 'app', password: 'one' } });
  await app.put('app/a').value('1');
  assert.equal(await app.get('app/a'), '1');
  await assert.rejects(app.get('n').string(), etcd3.EtcdPermissionDeniedError);
  app.close();
}

async function main() {
  // Node also exits when a promise can never settle, which must count as a failure.
  process.exitCode = 1;
  const client = new etcd3.Etcd3({ hosts });
  const cases = [keys, transactions, watches, leases, locks, elections];
  for (const test of [...cases, administration, authentication]) {
    await test(client);
    console.log(`ok npm etcd3: ${test.name}`);
  }
  process.exit(0);
}

main();
