// JSON, Kubernetes objects and binary values.
//
// kubernetes-objects.json has what kube-apiserver 1.34 stored, and what it `served` as JSON.

import assert from 'node:assert/strict';
import { readFileSync } from 'node:fs';
import { test } from 'node:test';
import { formatJson, parseJson } from '../../src/console/assets/lib/json.js';
import { protobufObject } from '../../src/console/assets/lib/kubernetes.js';
import { toYaml } from '../../src/console/assets/lib/yaml.js';
import { MARKUP, assertValue, becomes, scenario } from './fixture.mjs';

const readJson = path => JSON.parse(readFileSync(new URL(path, import.meta.url)));
const objects = readJson('../../testdata/kubernetes-objects.json');
const schema = readJson('../../src/console/assets/kubernetes.json');

test('formatting JSON changes only white space', () => {
  const sample = { a: [], b: {}, c: [[], [{}], { 'd"{': '\\' }, null, -1.5], e: ' [,:\n' };
  assert.equal(formatJson(JSON.stringify(sample)), JSON.stringify(sample, null, 2));
  const exact = '{"2":9007199254740993,"1":1.0E+400,"1":"\\u0041"}';
  assert.equal(formatJson(exact).replace(/\s/g, ''), exact);
  for (const text of ['', '1', '"a"', '{', '[1,]', '{} {}', '['.repeat(1e5) + ']'.repeat(1e5)]) {
    assert.equal(formatJson(text), undefined);
  }
  assert.ok(formatJson(JSON.stringify(['\\'.repeat(700_000)])));
});

test('fields are written so that a value cannot pose as other fields', () => {
  const tree = parseJson(JSON.stringify({
    list: [{ a: 1, b: [true] }, [], 'true'], text: 'x\ny: z\n', 'k: v': 'a\u202eb', none: {},
  }));
  assert.deepEqual(toYaml(tree).split('\n'), [
    'list:', '- a: 1', '  b:', '  - true', '- []', '- "true"', 'text: |', '  x', '  y: z',
    '"k: v": "a\\u202eb"', 'none: {}',
  ]);
});

test('protobuf objects have the fields that the API server serves', () => {
  function plain(tree) {
    if (tree instanceof Map) return Object.fromEntries([...tree].map(([k, v]) => [k, plain(v)]));
    if (Array.isArray(tree)) return tree.map(plain);
    if (typeof tree === 'string') return tree;
    return tree.literal.split('!!binary ')[1] ?? JSON.parse(tree.literal);
  }
  for (const { value, served } of [objects.deployment, objects.configMap]) {
    const decoded = plain(protobufObject(atob(value)).fields(schema));
    // The version is the key's revision, which is not stored in the value.
    decoded.metadata.resourceVersion = served.metadata.resourceVersion;
    assert.deepEqual(decoded, served);
  }
});

test('an unknown kind keeps its metadata, and no corruption makes decoding fail', () => {
  const value = atob(objects.deployment.value);
  const unknown = toYaml(protobufObject(value.replace('apps/v1', 'apps/v9')).fields(schema));
  assert.match(unknown, /^metadata:\n {2}name: web$[^]*^field 2:\n {2}field 1: 3$/m);
  for (let at = 0; at < value.length; at += 3) {
    for (const byte of ['', '\0', '\x08', '\xff']) {
      const object = protobufObject(value.slice(0, at) + byte + value.slice(at + 1));
      if (object) assert.match(toYaml(object.fields(schema)), /^apiVersion: /);
    }
  }
});

scenario('formats JSON for display, and saves its own bytes', async ({ page, db, ui }) => {
  const json = id => `{"id":${id},\t"note":${JSON.stringify(MARKUP)},"é":[1.10]}`;
  await db.put('/json', json('9007199254740992'));
  await db.put('/json', json('9007199254740993'));
  await ui.open('keys?key=/json');
  const text = () => page.textContent('pre');
  await becomes(text, [
    '{', '  "id": 9007199254740993,', `  "note": ${JSON.stringify(MARKUP)},`, '  "é": [',
    '    1.10', '  ]', '}',
  ].join('\n'));
  await ui.assertContained();
  await ui.button('Raw').click();
  await becomes(text, json('9007199254740993'));
  await ui.button('Formatted').click();
  await ui.button('Edit').click();
  await ui.submit('Save');
  assert.equal((await db.get('/json')).version, '3');
  await assertValue(db, '/json', json('9007199254740993'));

  // Values that differ only in white space still have a difference to show.
  await db.put('/json', `${json('9007199254740993')} `);
  await ui.open('history?key=/json');
  await becomes(() => page.locator('ins').allTextContents(),
    [`${json('9007199254740993')} `, '  "id": 9007199254740993,']);
});

scenario('shows Kubernetes objects, and warns before editing them', async ({ page, db, ui }) => {
  const { deployment, configMap, secret, widget } = objects;
  for (const it of Object.values(objects)) await db.put(it.key, Buffer.from(it.value, 'base64'));
  await page.route('**/kubernetes.json', route => route.abort(), { times: 1 });
  await ui.open(`keys?key=${deployment.key}`);
  await ui.sees('Deployment shop/web');
  await ui.sees('did not send Kubernetes’ field names');
  await ui.button('Formatted').click();
  await ui.sees(/^ {2}replicas: 3$[^]*^ {8}image: nginx:1\.27$/m);
  await ui.button('Edit').click();
  await ui.sees('Use kubectl edit instead', ui.dialog);
  await ui.submit('Cancel');
  await ui.button('Edit').click();
  await ui.choose('Edit anyway');
  await ui.submit('Save');
  assert.equal((await db.get(deployment.key)).value, deployment.value);

  await ui.open(`keys?key=${configMap.key}`);
  await ui.sees('markup: "<img src=x');
  await ui.assertContained();
  await ui.open(`keys?key=${widget.key}`);
  await ui.sees('Widget shop/blue');
  await ui.sees('serial: 9007199254740993');
  await ui.open(`keys?key=${secret.key}`);
  await ui.sees('Encrypted at rest. Kubernetes used the provider aescbc and the key key1.');
  await ui.button('Edit').click();
  await ui.sees('cannot decrypt it', ui.dialog);
  await ui.submit('Cancel');

  const upgraded = atob(deployment.value).replace('1.27', '1.28');
  await db.put(deployment.key, Buffer.from(upgraded, 'latin1'));
  await ui.open(`history?key=${deployment.key}`);
  await becomes(() => page.locator('ins').allTextContents(), ['        image: nginx:1.28']);
  await ui.sees('ConfigMap shop/settings', ui.region('Events'));
});
