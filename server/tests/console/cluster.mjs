// Starts quorate clusters through ../launcher, and calls their APIs as another client would.

import assert from 'node:assert/strict';
import { spawn } from 'node:child_process';
import { once } from 'node:events';
import { join } from 'node:path';
import { createInterface } from 'node:readline';
import { setTimeout as sleep } from 'node:timers/promises';

const root = join(import.meta.dirname, '../../..');
export const binary = process.env.QUORATE_BINARY ?? join(root, 'target/debug/quorate');

/** @param {string | Buffer} data */
export const base64 = data => Buffer.from(data).toString('base64');

/** Retries until the assertions in `check` hold. @template T @param {() => Promise<T>} check */
export async function eventually(check) {
  for (const deadline = Date.now() + 30_000; ; await sleep(50)) {
    try {
      return await check();
    } catch (error) {
      if (Date.now() > deadline) throw error;
    }
  }
}

/** Runs the launcher, whose `__main__.py` lists the commands. It serves one cluster. */
export function openLauncher() {
  const child = spawn('python3', [join(root, 'server/tests/launcher'), binary],
    { stdio: ['pipe', 'pipe', 'inherit'] });
  const exit = once(child, 'exit');
  const replies = createInterface(child.stdout)[Symbol.asyncIterator]();
  /** Returns the reply. @param {string[]} words */
  async function launch(...words) {
    assert.equal(child.exitCode, null, 'the launcher has failed');
    child.stdin.write(`${words.map(word => JSON.stringify(word)).join(' ')}\n`);
    const { value, done } = await replies.next();
    assert.ok(!done, `the launcher failed to run: ${words.join(' ')}`);
    return `${value}`;
  }
  async function stop() {
    await launch('kill');
    child.stdin.end();
    assert.deepEqual(await exit, [0, null]);
  }
  return { launch, stop };
}

class Member {
  #launch;
  token = '';

  /** @param {(...words: string[]) => Promise<string>} launch */
  constructor(launch, name = '', url = '') {
    this.#launch = launch;
    this.name = name;
    this.url = url;
  }

  /** @param {string[]} flags */
  start(flags = []) {
    return this.#launch('start', this.url, ...flags);
  }

  kill() {
    return this.#launch('kill', this.url);
  }

  /** Stalls the process. The kernel still accepts its connections and requests. */
  freeze() {
    return this.#launch('freeze', this.url);
  }

  thaw() {
    return this.#launch('thaw', this.url);
  }

  /** Sets a rule. @param {string} prefix @param {object} limits */
  async limit(prefix, limits) {
    const query = new URLSearchParams({ prefix: base64(prefix) });
    const response = await fetch(`${this.url}/admin/limits?${query}`,
      { method: 'PUT', body: JSON.stringify(limits) });
    assert.ok(response.ok, await response.text());
  }

  async limits() {
    return (await (await fetch(`${this.url}/admin/limits`)).json()).limits;
  }

  async leases() {
    return (await this.v3('lease/leases')).leases ?? [];
  }

  /** @param {string} path @param {object} request */
  async v3(path, request = {}) {
    const response = await fetch(`${this.url}/v3/${path}`, {
      method: 'POST',
      headers: this.token ? { Authorization: this.token } : {},
      body: JSON.stringify(request),
    });
    const text = await response.text();
    assert.ok(response.ok, `${path}: ${text}`);
    return JSON.parse(text);
  }

  /** @param {string} method @param {string} path */
  async v2(method, path) {
    return (await fetch(`${this.url}/v2/keys${path}`, { method })).json();
  }

  /** Returns the revision. @param {string | Buffer} key @param {string | Buffer} value */
  async put(key, value, lease = '0') {
    const { header } = await this.v3('kv/put', { key: base64(key), value: base64(value), lease });
    return header.revision;
  }

  /** Creates keys whose names are six digits. @param {string} prefix @param {number} count */
  async fill(prefix, count) {
    const puts = Array.from({ length: count }, (_, at) => ({
      request_put: { key: base64(prefix + `${at}`.padStart(6, '0')), value: base64('value') },
    }));
    while (puts.length) await this.v3('kv/txn', { success: puts.splice(0, 128) });
  }

  /** Returns the ID. @param {number | string} ID */
  async grant(ID, TTL = 7000) {
    return (await this.v3('lease/grant', { ID, TTL })).ID;
  }

  /** Makes many calls, some at a time. @param {string} path @param {object[]} requests */
  async many(path, requests) {
    for (let at = 0; at < requests.length; at += 50) {
      await Promise.all(requests.slice(at, at + 50).map(request => this.v3(path, request)));
    }
  }

  /** @param {string | Buffer} key */
  async get(key) {
    return (await this.v3('kv/range', { key: base64(key) })).kvs?.[0];
  }

  /** @param {string} key */
  delete(key, end = '') {
    return this.v3('kv/deleterange', { key: base64(key), range_end: base64(end) });
  }
}

/** With the default timeout, a busy machine can cause elections of its own. */
export const SLOW_ELECTIONS = ['--election-timeout', '3000'];

/** @param {Member[]} members */
export const leaderOf = members => eventually(async () => {
  const { name } = await (await fetch(`${members[0].url}/v2/members/leader`)).json();
  return members.find(member => member.name === name) ?? assert.fail('no leader');
});

/** @param {number} size @param {string[]} flags */
export async function startCluster(size, flags = []) {
  const { launch, stop } = openLauncher();
  const urls = (await launch('cluster', `${size}`, ...flags)).split(' ');
  const members = urls.map((url, at) => new Member(launch, `m${at}`, url));
  /** Adds a proxy to `members`. @param {'on' | 'readonly'} mode */
  async function startProxy(mode) {
    const proxy = new Member(launch, 'proxy', await launch('proxy', mode));
    members.push(proxy);
    return proxy;
  }
  return { members, startProxy, stop };
}
