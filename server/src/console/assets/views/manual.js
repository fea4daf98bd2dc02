// Shows the runbooks, which the member serves from the manual of its own version. It understands
// only the Markdown that the manual uses.

import { emptyState, fill, h } from '../lib/dom.js';
import { link } from '../lib/route.js';
import { latestOnly } from '../lib/tasks.js';
import { row, table } from './panel.js';

const BLOCK = new RegExp([
  /^ *```.*\n(?<code>[^]*?)^ *```/,
  /^<!--[^]*?-->|^<a id=.*/,
  /^(?<level>#+) (?<title>.+)/,
  /(?<rows>(?:^ *\|.*\n)+)/,
  /^ *(?<marker>- |\d+\. )?(?<prose>.+(?:\n(?! *(?:- |\d+\. |```|\|)).+)*)/,
].map(it => it.source).join('|'), 'gm');
const SPAN = /`([^`]+)`|\*\*([^]+?)\*\*|\*(\w[^*]*)\*|!?\[([^\]]+)\]\(([^)]+)\)|\\?[^][^`*![\\]*/g;
// The properties and tests that a guarantee cites are of no use without the source.
const CITATION = /<sup>.*?<\/sup>|^\[\^.*|\[\^[\w-]+\]/gm;
const TARGET = /^([\w-]+\.md)?(?:#([\w-]+))?$/;

/** @param {AbortSignal} signal @returns {import('../lib/route.js').View} */
export function manualView(signal) {
  const [element, loadSignal] = [h('div', 'manual stack'), latestOnly(signal)];
  /** @param {string} target */
  async function load(target) {
    const [wanted, [, page, anchor]] = [loadSignal(), TARGET.exec(target) ?? []];
    const text = page
      && await fetch(`manual/${page}`).then(it => (it.ok ? it.text() : '')).catch(() => '');
    if (wanted.aborted) return;
    fill(element, ...(text ? blocks(text.replace(CITATION, ''), page)
      : [emptyState('This page is not available here', `See docs/${target} in the source.`)]));
    (document.getElementById(`manual-${anchor}`) ?? element).scrollIntoView();
  }
  return { element, select: ({ key }) => load(key) };
}

/** @param {string} text @param {string} page @returns {import('../lib/dom.js').Child[]} */
function blocks(text, page) {
  return [...text.matchAll(BLOCK)].map(({ groups = {} }) => {
    const { code, level, title, rows, marker, prose } = groups;
    if (code) return h('pre', {}, code);
    if (title) {
      const id = `manual-${title.toLowerCase().replace(/[^\w -]/g, '').replaceAll(' ', '-')}`;
      return h(level.length > 2 ? 'h3' : 'h2', { id }, ...spans(title, page));
    }
    if (rows) {
      const [head, , ...body] = rows.trim().split('\n').map(line => line.split(/(?<!\\)\|/)
        .slice(1, -1).map(cell => h('span', {}, ...spans(cell.replaceAll('\\|', '|'), page))));
      return table(head, h('tbody', {}, ...body.map(cells => row(...cells))));
    }
    const bullet = marker?.replace('-', '•');
    return prose && h('p', bullet ? 'item' : '', bullet, ...spans(prose, page));
  });
}

/** @param {string} text @param {string} page @returns {(Node | string)[]} */
function spans(text, page) {
  return [...text.matchAll(SPAN)].flatMap(([plain, code, strong, emphasis, label, target]) => {
    if (code) return h('code', {}, code.replace(/\n */g, ' '));
    if (strong) return h('strong', {}, ...spans(strong, page));
    if (emphasis) return h('em', {}, emphasis);
    if (!label) return plain.replace(/^\\/, '');
    if (!TARGET.test(target)) return spans(label, page);
    const href = link('manual', target.startsWith('#') ? page + target : target);
    return h('a', { href }, ...spans(label, page));
  });
}
