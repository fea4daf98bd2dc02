// A line chart of recent traffic. The legend repeats the latest values as text.

import { CHART_WINDOW_MS } from '../api/cluster.js';
import { h } from '../lib/dom.js';
import { number } from '../lib/format.js';

/** @import { Point } from '../api/cluster.js' */

/** Points further apart than this are not connected. */
const GAP_MS = 10_000;

/** @param {string} tag @param {Record<string, string>} attributes */
function svg(tag, attributes) {
  const element = document.createElementNS('http://www.w3.org/2000/svg', tag);
  for (const [name, value] of Object.entries(attributes)) element.setAttribute(name, value);
  return element;
}

/** Splits a series at its gaps. @param {Point[]} points @param {keyof Point} name */
function segments(points, name) {
  /** @type {Point[][]} */
  const runs = [];
  let previous = -Infinity;
  for (const point of points.filter(it => !Number.isNaN(it[name]))) {
    if (point.time - previous > GAP_MS) runs.push([]);
    runs.at(-1)?.push(point);
    previous = point.time;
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
  const now = performance.now();
  // The window grows, so that the first samples are already readable.
  const age = now - (points.at(0)?.time ?? now);
  const span = [30_000, 60_000].find(it => it >= age) ?? CHART_WINDOW_MS;
  const plot = svg('svg', { viewBox: '0 0 100 100', preserveAspectRatio: 'none' });
  plot.append(svg('path', { class: 'grid', d: 'M0 0H100M0 50H100M0 100H100' }));
  const legend = names.map((name, index) => {
    for (const run of segments(points.filter(it => now - it.time <= span), name)) {
      const xy = run.map(it => [100 - 100 * (now - it.time) / span, 100 - 100 * it[name] / top]);
      const line = `M${xy.join('L')}h0`;
      plot.append(
        svg('path', { class: `area series-${index}`, d: `${line}V100H${xy[0][0]}Z` }),
        svg('path', { class: `line series-${index}`, d: line }));
    }
    const latest = points.findLast(it => now - it.time < GAP_MS && !Number.isNaN(it[name]));
    const value = latest ? `${number(latest[name])}${unit}` : '–';
    return h('span', `legend series-${index}`, `${name} `, h('strong', {}, value));
  });
  return h('section', { className: 'card', ariaLabel: title },
    h('header', {}, h('h2', {}, title), ...legend),
    h('div', { className: 'chart', ariaHidden: 'true' },
      h('div', 'y-axis', ...[top, top / 2, 0].map(value => h('span', {}, number(value)))),
      plot,
      h('div', 'x-axis', h('span', {}, `${span / 1000} s ago`), h('span', {}, 'now'))));
}
