// Gives each test its own cluster and page. Every test also fails on an uncaught exception, a
// violation of the content security policy or a request to another origin.

import assert from 'node:assert/strict';
import { after, test } from 'node:test';
import { launchBrowser } from './browser.mjs';
import { base64, eventually, startCluster } from './cluster.mjs';

const browser = await launchBrowser();
after(() => browser.close());

export function scenario(name, body, { size = 1, flags = [], pageOptions = {} } = {}) {
  test(name, async t => {
    const { members, startProxy, stop } = await startCluster(size, flags);
    t.after(stop);
    const page = await browser.newPage(pageOptions);
    page.setDefaultTimeout(30_000);
    const problems = [];
    page.on('pageerror', error => problems.push(error.stack));
    page.on('console', entry => {
      if (/Content Security Policy|Trusted/.test(entry.text())) problems.push(entry.text());
    });
    page.on('request', request => {
      const { origin } = new URL(request.url());
      if (!members.some(member => member.url === origin)) problems.push(request.url());
    });
    try {
      await body({ page, members, startProxy, db: members[0], ui: controls(page, members[0]) });
    } catch (error) {
      t.diagnostic([...problems, (await page.innerText('body')).slice(0, 1500)].join('\n'));
      throw error;
    } finally {
      await page.close();
    }
    assert.deepEqual(problems, []);
  });
}

function controls(page, first) {
  const role = (kind, name, scope = page) => scope.getByRole(kind, { name, exact: true });
  const dialog = page.getByRole('dialog').last();
  return {
    dialog,
    open: (fragment, member = first) => page.goto(`${member.url}/ui/#${fragment}`),
    row: name => role('treeitem', name),
    rows: () => page.locator('[role=treeitem] .name').allTextContents(),
    /** The names in the list of Leases, Locks, Users or Roles. */
    items: () => page.locator('.items a > :first-child').allTextContents(),
    item: name => page.locator('.items a').filter({ has: page.getByText(name, { exact: true }) }),
    /** The text of each cell in the tables of the details panel. */
    cells: () => role('region', 'Details').locator('tbody tr')
      .evaluateAll(rows => rows.map(row => [...row.cells].map(cell => cell.textContent))),
    /** Fails if stored text became an element, or made the page wider than the window. */
    async assertContained() {
      assert.equal(await page.locator(':is(main, dialog) :is(img, script, b)').count(), 0);
      const overflowing = await page.locator('html, main, .scroll, dialog').evaluateAll(all =>
        all.filter(it => it.scrollWidth > it.clientWidth).map(it => it.className || it.tagName));
      assert.deepEqual(overflowing, []);
    },
    region: name => role('region', name),
    button: name => role('button', name),
    field: name => dialog.getByLabel(name, { exact: true }),
    sees: (text, scope = page) => scope.getByText(text).filter({ visible: true }).first().waitFor(),
    async press(keys) {
      for (const key of keys.split(' ')) await page.keyboard.press(key);
    },
    /** Clicks a button in the topmost dialog. */
    choose: name => role('button', name, dialog).click(),
    /** Also waits until the dialog has closed. */
    async submit(name) {
      await this.choose(name);
      await page.locator('dialog').first().waitFor({ state: 'detached' });
    },
  };
}

/** Text that must stay text, and that is special in URLs. */
export const MARKUP = '<img src=x onerror=alert(1)><b>"\'&amp;#?%41';

/** Lets the next write reach the member, and hides its response from the page. */
export async function loseResponse(page, url = '**/kv/txn') {
  let isLost = false;
  await page.route(url, async route => {
    if (isLost || route.request().method() === 'GET') return route.fallback();
    isLost = true;
    await route.fetch();
    await route.abort();
  });
}

/** Waits until `read` returns `expected`. */
export const becomes = (read, expected) =>
  eventually(async () => assert.deepEqual(await read(), expected));

export async function assertValue(db, key, expected) {
  assert.equal((await db.get(key))?.value, base64(expected));
}
