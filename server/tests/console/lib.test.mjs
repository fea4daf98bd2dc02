// The console's pure functions, mostly checked on every short input over a small alphabet.

import assert from 'node:assert/strict';
import { test } from 'node:test';
import * as bytes from '../../src/console/assets/lib/bytes.js';
import { diff } from '../../src/console/assets/lib/diff.js';
import { covers, keyRange, merge, prefixRange } from '../../src/console/assets/lib/ranges.js';
import { treemap } from '../../src/console/assets/lib/treemap.js';

function words(alphabet, length) {
  if (!length) return [''];
  return ['', ...words(alphabet, length - 1).flatMap(word => [...alphabet].map(it => word + it))];
}

test('bytes survive text fields and URLs', () => {
  const alphabet = [...'\\%\r\n\0\xc2\xa0\xed\x80', 'x41', '41', '\xef\xbb\xbf', '\xf0\x9f\x98'];
  for (const value of words(alphabet, 3)) {
    const { show, parse } = bytes.FORMATS[bytes.detectFormat(value)];
    assert.equal(parse(show(value).replace(/\r\n?/g, '\n')), value);
    assert.equal(bytes.unescapeBytes(bytes.escapeBytes(value).replace(/[\r\n]/g, '')), value);
    assert.equal(bytes.percentDecode(bytes.percentEncode(value)), value);
  }
  assert.equal(bytes.label(bytes.fromText('é\u202e')), 'é\\xe2\\x80\\xae');
  assert.equal(bytes.label(bytes.fromText('ééééé'), 6), 'é…é');
});

test('merged prefix ranges cover exactly the keys with those prefixes', () => {
  const prefixes = words('\0\xfe\xff', 2);
  for (const pair of prefixes.flatMap(a => prefixes.map(b => [a, b]))) {
    const ranges = merge(pair.map(prefixRange));
    for (const key of words('\0\xfe\xff', 3).filter(Boolean)) {
      assert.equal(covers(ranges, keyRange(key)), pair.some(prefix => key.startsWith(prefix)));
    }
  }
});

test('a diff reproduces both sides and keeps common lines', () => {
  const texts = words('abc', 4);
  const large = ['ab'.repeat(5000), 'ba'.repeat(5000)];
  for (const [a, b] of [large, ...texts.flatMap(a => texts.map(b => [a, b]))]) {
    const hunks = diff([...a], [...b]);
    assert.equal(hunks.flatMap(it => [...it.same, ...it.removed]).join(''), a);
    assert.equal(hunks.flatMap(it => [...it.same, ...it.added]).join(''), b);
  }
  assert.deepEqual(diff([...'xabyc'], [...'abzcw']).flatMap(it => it.same), [...'abc']);
});

test('a treemap has boxes of the right areas that do not overlap', () => {
  for (const sizes of words('129', 5).map(word => [...word].map(digit => digit ** 3))) {
    const boxes = treemap(sizes, 30, 10);
    const total = sizes.reduce((a, b) => a + b, 0);
    const isBefore = (a, b) => a.x + a.width < b.x + 1e-9 || a.y + a.height < b.y + 1e-9;
    for (const [at, box] of boxes.entries()) {
      assert.ok(Math.abs(box.width * box.height - 300 * sizes[at] / total) < 1e-9);
      assert.ok(box.x + box.width < 30 + 1e-9 && box.y + box.height < 10 + 1e-9);
      assert.ok(boxes.slice(0, at).every(it => isBefore(it, box) || isBefore(box, it)));
    }
  }
});
