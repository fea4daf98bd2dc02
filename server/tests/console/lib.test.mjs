// The console's pure functions, mostly checked on every short input over a small alphabet.

import assert from 'node:assert/strict';
import { test } from 'node:test';
import { exactSize, parseAmount } from '../../src/console/assets/lib/amount.js';
import * as bytes from '../../src/console/assets/lib/bytes.js';
import { diff, diffLine } from '../../src/console/assets/lib/diff.js';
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

test('a diff is minimal, however far apart the changes are', () => {
  const common = (a, b) => (!a || !b ? 0
    : a[0] === b[0] ? 1 + common(a.slice(1), b.slice(1))
      : Math.max(common(a.slice(1), b), common(a, b.slice(1))));
  const texts = words('abc', 4);
  for (const [a, b] of texts.flatMap(a => texts.map(b => [a, b]))) {
    assert.equal(diff(a, b).map(it => it.same).join('').length, common(a, b), `${a} ${b}`);
  }
  const lines = Array.from({ length: 100_000 }, (_, at) => `${at}`);
  const hunks = diff(lines, lines.with(0, 'a').with(50_000, 'b').with(-1, 'c'));
  assert.deepEqual(hunks.flatMap(it => it.removed), ['0', '50000', '99999']);
});

test('the changes in a line reproduce both sides, and split no character', () => {
  const texts = words(['é', 'è', 'ɩ', 'a', '€'.repeat(12)], 3).map(bytes.fromText);
  for (const [a, b] of texts.flatMap(a => texts.map(b => [a, b]))) {
    const hunks = diffLine(a, b);
    for (const [side, line] of [['removed', a], ['added', b]]) {
      const parts = hunks.flatMap(it => [it.same, it[side]]);
      assert.equal(parts.map(bytes.toText).join(''), bytes.toText(line));
    }
  }
});

test('amounts follow the rules of quoratectl, and may be grouped by commas', () => {
  for (const [kind, text, amount] of [
    ['count', ' 0 ', 0], ['count', '1,000', 1000], ['count', '12,345,678', 12_345_678],
    ['size', '512 B', 512], ['size', '10MB', 10_000_000], ['size', '1.5 mib', 1_572_864],
    ['size', '.5k', 512], ['size', '2Gi', 2 ** 31], ['size', '1,023 KiB', 1023 * 1024],
    ['size', '4.35 kB', 4350], ['size', '0.9999 KiB', 1023],
  ]) {
    assert.equal(parseAmount('It', text, kind), amount, text);
  }
  const wrong = ['', '.', '1.000', '2.9', '1,5', '0,500', '1,0000', '1 000', '-1', '1e3', '0x10'];
  for (const text of [...wrong, '1k', '1 B']) {
    assert.throws(() => parseAmount('It', text, 'count'), /It must be a whole number/, text);
  }
  for (const text of [...wrong, '1.5 B', 'MiB', '1,5 MiB', '1.2.3 MiB', '1 Mbit']) {
    assert.throws(() => parseAmount('It', text, 'size'), /It must be a number of bytes/, text);
  }
  assert.throws(() => parseAmount('It', '9007199254740993', 'count'), /too large/);
  for (const amount of [0, 1, 1024, 1025, 3 << 19, 10 ** 9, 2 ** 52]) {
    assert.equal(parseAmount('It', exactSize(amount), 'size'), amount);
  }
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
