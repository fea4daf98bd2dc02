// Starts quorate clusters on loopback, and calls their APIs as another client would.

import assert from 'node:assert/strict';
import { execFileSync, spawn } from 'node:child_process';
import { once } from 'node:events';
import { mkdtempSync, rmSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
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

class Member {
  /** @type {import('node:child_process').ChildProcess | undefined} */
  #process;
  #log = '';
  token = '';

  /** @param {string} name @param {string} url @param {string[]} flags */
  constructor(name, url, flags) {
    this.name = name;
    this.url = url;
    this.flags = flags;
  }

  /** @param {string[]} flags */
  async start(flags = []) {
    this.#process = spawn(binary, [...this.flags, ...flags]);
    this.#process.stderr?.on('data', text => { this.#log = (this.#log + text).slice(-4000); });
    await eventually(async () => {
      const response = await fetch(`${this.url}/health`).catch(() => undefined);
      assert.ok(response?.ok, `${this.name} did not start: ${this.#log}`);
    });
  }

  async kill() {
    if (this.#process?.kill('SIGKILL')) await once(this.#process, 'exit');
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

/** @param {number} count */
export const freeUrls = count =>
  execFileSync('python3', [join(root, '.ci/cluster.py'), 'urls', `${count}`])
    .toString().trim().split(' ');

/** @param {number} size @param {string[]} flags */
export async function startCluster(size, flags = []) {
  const directory = mkdtempSync(join(tmpdir(), 'quorate-console-'));
  const urls = freeUrls(2 * size);
  const names = Array.from({ length: size }, (_, at) => `node-${at + 1}`);
  const peers = ['--initial-cluster', names.map((name, at) => `${name}=${urls[at]}`).join()];
  const members = names.map((name, at) => new Member(name, urls[size + at], [
    '--name', name, '--data-dir', join(directory, name),
    '--listen-client-urls', urls[size + at], '--advertise-client-urls', urls[size + at],
    '--listen-peer-urls', urls[at], '--initial-advertise-peer-urls', urls[at], ...peers,
  ]));
  /** Adds a proxy to `members`. @param {'on' | 'readonly'} mode */
  async function startProxy(mode) {
    const [url] = freeUrls(1);
    const proxy = new Member('proxy', url, [
      '--proxy', mode, '--data-dir', join(directory, mode), '--listen-client-urls', url, ...peers,
    ]);
    members.push(proxy);
    await proxy.start();
    return proxy;
  }
  async function stop() {
    await Promise.all(members.map(member => member.kill()));
    rmSync(directory, { recursive: true, force: true });
  }
  try {
    await Promise.all(members.map(member => member.start(flags)));
  } catch (error) {
    await stop();
    throw error;
  }
  return { members, startProxy, stop };
}
