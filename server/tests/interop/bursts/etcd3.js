// A burst from npm's etcd3. See `run`.
'use strict';

const assert = require('node:assert');
const { once } = require('node:events');
const { Etcd3 } = require('etcd3');

const [hosts, kind] = process.argv.slice(2);
const [count, bytes] = process.argv.slice(4).map(Number);
const [HOLDER, WAITER] = [1, 2];
const client = new Etcd3({ hosts });

function fail(...words) {
  console.error(...words.map(String));
  process.exit(1);
}

async function allOf(length, call) {
  const results = await Promise.allSettled(Array.from({ length }, (_, number) => call(number)));
  const errors = results.filter((it) => it.status === 'rejected');
  if (errors.length > 0) fail(errors.length, 'calls failed, the first with', errors[0].reason);
}

// The library has no messages for the Lock service.
function callLock(method, text, ...rest) {
  const request = Buffer.from([0x0a, text.length, ...Buffer.from(text), ...rest]);
  const same = (it) => it;
  return client.pool.withConnection('KV', (connection) => new Promise((resolve, reject) => {
    const done = (error) => (error ? reject(error) : resolve());
    connection.client.makeUnaryRequest(`/v3lockpb.Lock/${method}`, same, same, request, done);
  }));
}

async function openWatch(key) {
  const stream = await client.watchClient.watch();
  stream.on('error', (error) => fail('a watch ended:', error));
  stream.write({ create_request: { key: Buffer.from(key) } });
  const [response] = await once(stream, 'data');
  assert(response.created && !response.canceled, response.cancel_reason);
  return stream;
}

async function streams() {
  const locks = Math.floor(count / 10);
  for (const ID of [HOLDER, WAITER]) await client.leaseClient.leaseGrant({ ID, TTL: 3600 });
  await allOf(locks, (number) => callLock('Lock', `lock${number}`, 0x10, HOLDER));
  const waiting = allOf(locks, (number) => callLock('Lock', `lock${number}`, 0x10, WAITER));
  await allOf(count, () => openWatch('idle'));
  await client.put('key').value('');
  await allOf(locks, (number) => callLock('Unlock', `lock${number}/${HOLDER}`));
  await waiting;
}

async function main() {
  const value = Buffer.alloc(bytes, 'v');
  const put = () => client.put('key').value(value).exec();
  const get = async () => assert.equal((await client.get('key').buffer()).length, bytes);
  await put();
  const lease = client.lease(30)
    .on('keepaliveFailed', (error) => fail('a keepalive failed:', error))
    .on('lost', (error) => fail('the lease was lost:', error));
  await once(lease, 'keepaliveSucceeded');
  const watch = await openWatch('watched');
  console.log('ready');
  await once(process.stdin, 'data');

  await (kind === 'streams' ? streams() : allOf(count, { put, get }[kind]));
  const [[response]] = await Promise.all([once(watch, 'data'), client.put('watched').exec()]);
  assert.equal(response.events.length, 1);
  await lease.keepaliveOnce();
  process.exit(0);
}

main().catch(fail);
