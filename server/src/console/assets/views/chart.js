// A line chart of recent traffic. The legend repeats the latest values as text.

import { h } from '../lib/dom.js';
import { number } from '../lib/format.js';

/** @typedef {import('../api/types.js').Traffic['points'][number]} Point */

/** Points that are more seconds apart are not connected. */
const GAP_SECONDS = 10;
const WINDOW_SECONDS = 600;

/** @param {string} tag @param {Record<string, string>} attributes */
function svg(tag, attributes) {
  const element = document.createElementNS('http://www.w3.org/2000/svg', tag);
  for (const [name, value] of Object.entries(attributes)) element.setAttribute(name, value);
  return element;
}

/** Splits a series at its gaps. @param {Point[]} points @param {keyof Point} name */
function segments(points, name) {
  /** @type {{ago: number, value: number}[][]} */
  const runs = [];
  let previous = Infinity;
  for (const { ago, [name]: value } of points) {
    if (value === null) continue;
    if (previous - ago > GAP_SECONDS) runs.push([]);
    runs.at(-1)?.push({ ago, value });
    previous = ago;
  }
  return runs;
}

/**
 * @param {string} title @param {string} unit @param {Point[]} points @param {(keyof Point)[]} names
 */
export function chart(title, unit, points, names) {
  const peak = Math.max(1, ...points.flatMap(point => names.map(name => point[name] || 0)));
  const magnitude = 10 ** Math.floor(Math.log10(peak));
  const top = magnitude * ([2, 4, 6, 8].find(step => step * magnitude > peak) ?? 10);
  // The window grows, so that the first samples are already readable.
  const span = [60, 180].find(it => it >= (points.at(0)?.ago ?? 0)) ?? WINDOW_SECONDS;
  const plot = svg('svg', { viewBox: '0 0 100 100', preserveAspectRatio: 'none' });
  plot.append(svg('path', { class: 'grid', d: 'M0 0H100M0 50H100M0 100H100' }));
  const legend = names.map((name, index) => {
    const runs = segments(points, name);
    for (const run of runs) {
      const xy = run.map(it => [100 - 100 * it.ago / span, 100 - 100 * it.value / top]);
      const line = `M${xy.join('L')}h0`;
      plot.append(
        svg('path', { class: `area series-${index}`, d: `${line}V100H${xy[0][0]}Z` }),
        svg('path', { class: `line series-${index}`, d: line }));
    }
    const latest = runs.flat().findLast(it => it.ago <= GAP_SECONDS);
    const value = latest ? `${number(latest.value)}${unit}` : '–';
    return h('span', `legend series-${index}`, `${name} `, h('strong', {}, value));
  });
  return h('section', { className: 'card', ariaLabel: title },
    h('header', {}, h('h2', {}, title), ...legend),
    h('div', { className: 'chart', ariaHidden: 'true' },
      h('div', 'y-axis', ...[top, top / 2, 0].map(value => h('span', {}, number(value)))),
      plot,
      h('div', 'x-axis', h('span', {}, `${span / 60} min ago`), h('span', {}, 'now'))));
}
