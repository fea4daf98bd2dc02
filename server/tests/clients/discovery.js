// Service discovery with node-etcd: instances register under a TTL, and a client tracks them.
"use strict";

const assert = require("node:assert/strict");
const { once } = require("node:events");
const { promisify } = require("node:util");
const Etcd = require("node-etcd");

const store = new Etcd(process.argv[2]);
const directory = `/services-${process.pid}/web`;
const set = promisify(store.set.bind(store));
const get = promisify(store.get.bind(store));

const register = (name, port, ttl) =>
  set(`${directory}/${name}`, JSON.stringify({ port }), { ttl });

async function main() {
  const began = Date.now();
  await register("lasting", 3000, 60);

  const { node: listing } = await get(directory, { recursive: true });
  const instances = new Map(listing.nodes.map((node) => [node.key, JSON.parse(node.value)]));
  const actions = [];
  const next = Math.max(...listing.nodes.map((node) => node.modifiedIndex)) + 1;
  const watcher = store.watcher(directory, next, { recursive: true });
  watcher.on("set", ({ node }) => instances.set(node.key, JSON.parse(node.value)));
  watcher.on("expire", ({ node }) => instances.delete(node.key));
  watcher.on("change", ({ action, node }) => actions.push(`${action} ${node.key}`));

  // One instance renews its registration with a new port, and another stops renewing.
  await register("lasting", 3001, 60);
  await register("brief", 3002, 1);
  while (actions.length < 3) await once(watcher, "change");

  const [lasting, brief] = [`${directory}/lasting`, `${directory}/brief`];
  assert.deepEqual(actions, [`set ${lasting}`, `set ${brief}`, `expire ${brief}`]);
  assert.deepEqual([...instances], [[lasting, { port: 3001 }]]);
  console.log(`service discovery: passed (${Date.now() - began} ms)`);
  process.exit(0);
}

main();
