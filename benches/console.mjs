// Measures how long the web console takes to open a directory of 100,000 keys, interleaved with
// one of 100 keys. Exits with status 1 if a median exceeds one second.
//
//     npm ci && QUORATE_BINARY=target/release/quorate node benches/console.mjs

import { launchBrowser } from '../server/tests/console/browser.mjs';
import { startCluster } from '../server/tests/console/cluster.mjs';

const DIRECTORIES = [
  { name: '100 keys', path: '/small/', count: 100, groupSize: 0 },
  { name: '100,000 keys', path: '/flat/', count: 100_000, groupSize: 0 },
  { name: '100,000 keys in 1,000 subdirectories', path: '/nested/', count: 1000, groupSize: 100 },
];
const ROUNDS = 5;
const TARGET_MS = 1000;

/**
 * Follows a link to a directory with an empty cache, and waits until its first page is painted.
 * @param {import('playwright-core').Browser} browser @param {string} url
 */
async function measure(browser, url) {
  const page = await browser.newPage();
  await page.goto(url, { waitUntil: 'commit' });
  const result = await page.evaluate(async () => {
    const nextFrame = () => new Promise(requestAnimationFrame);
    while (!document.querySelector('[role=treeitem][aria-level="3"]')) {
      if (performance.now() > 30_000) throw new Error('the directory did not open');
      await nextFrame();
    }
    await nextFrame();
    const bytes = performance.getEntriesByType('resource')
      .filter(entry => entry instanceof PerformanceResourceTiming)
      .filter(entry => /\/v[23]\//.test(entry.name))
      .reduce((sum, entry) => sum + entry.decodedBodySize, 0);
    return { milliseconds: performance.now(), bytes };
  });
  await page.close();
  return result;
}

/** @param {number[]} values */
const median = values => Math.round(values.toSorted((a, b) => a - b)[values.length >> 1]);

const browser = await launchBrowser();
const { members: [member], stop } = await startCluster(1);
try {
  for (const { path, count, groupSize } of DIRECTORIES) {
    if (!groupSize) await member.fill(path, count);
    else for (let at = 0; at < count; at++) await member.fill(`${path}${at}/`, groupSize);
  }
  const samples = [];
  for (let round = 0; round < ROUNDS; round++) {
    for (const { name, path } of DIRECTORIES) {
      samples.push({ name, ...await measure(browser, `${member.url}/ui/#keys?dir=${path}`) });
    }
  }
  for (const { name } of DIRECTORIES) {
    const own = samples.filter(sample => sample.name === name);
    const times = own.map(sample => sample.milliseconds);
    console.log(`${name}: median ${median(times)} ms,`,
      `slowest ${Math.round(Math.max(...times))} ms,`,
      `${median(own.map(sample => sample.bytes / 1024))} KiB of API responses`);
    if (median(times) > TARGET_MS) process.exitCode = 1;
  }
} finally {
  await Promise.all([browser.close(), stop()]);
}
