// Charts of recent traffic, with a line for each member. The legends repeat the latest values.

import { POINT_SECONDS, WINDOW_SECONDS } from '../api/cluster.js';
import { h } from '../lib/dom.js';
import { duration, number } from '../lib/format.js';

/** @import { Point, Traffic } from '../api/types.js' */
/** @typedef {(point: Point) => number | null} Measure */

/** Points that are more seconds apart are not connected. */
const GAP_SECONDS = 10;
const COLORS = 5;

/** @param {Traffic} traffic */
export function trafficCharts(traffic) {
  /** @param {(keyof Point)[]} names @param {string} unit */
  const totals = (names, unit) =>
    names.map(name => `${name} ${latest(traffic.points, it => it[name], unit)}`).join(' · ');
  return h('div', 'charts',
    chart('Request rate', totals(['v2', 'v3', 'delayed'], '/s'), traffic, '/s',
      it => it.v2 + it.v3 + it.delayed),
    chart('Latency', totals(['p50', 'p99'], ' ms'), traffic, ' ms p99', it => it.p99),
    traffic.points.some(it => it.delayed > 0)
      && chart('Calls delayed by a limit', '', traffic, '/s', it => it.delayed));
}

/** @param {Point[]} points @param {Measure} measure @param {string} unit */
function latest(points, measure, unit) {
  const point = segments(points, measure).flat().findLast(it => it.ago <= GAP_SECONDS);
  return point ? `${number(point.value)}${unit}` : '–';
}

/** @param {string} tag @param {Record<string, string>} attributes */
function svg(tag, attributes) {
  const element = document.createElementNS('http://www.w3.org/2000/svg', tag);
  for (const [name, value] of Object.entries(attributes)) element.setAttribute(name, value);
  return element;
}

/** Splits a series at its gaps. @param {Point[]} points @param {Measure} measure */
function segments(points, measure) {
  /** @type {{ago: number, value: number}[][]} */
  const runs = [];
  let previous = Infinity;
  for (const point of points) {
    const [ago, value] = [point.ago, measure(point)];
    if (value === null) continue;
    if (previous - ago > GAP_SECONDS) runs.push([]);
    runs.at(-1)?.push({ ago, value });
    previous = ago;
  }
  return runs;
}

/**
 * @param {string} title @param {string} total @param {Traffic} traffic @param {string} unit
 * @param {Measure} measure
 */
function chart(title, total, { members = [], missing }, unit, measure) {
  const peak = Math.max(1, ...members.flatMap(it => it.points.map(point => measure(point) ?? 0)));
  const magnitude = 10 ** Math.floor(Math.log10(peak));
  const top = magnitude * ([2, 4, 6, 8].find(step => step * magnitude > peak) ?? 10);
  // The window grows, so that the first samples are already readable.
  const oldest = Math.max(0, ...members.map(it => it.points.at(0)?.ago ?? 0));
  const span = [60, 180].find(it => it >= oldest) ?? WINDOW_SECONDS;
  const plot = svg('svg', { viewBox: '0 0 100 100', preserveAspectRatio: 'none' });
  plot.append(svg('path', { class: 'grid', d: 'M0 0H100M0 50H100M0 100H100' }));
  const legend = members.filter(it => it.name).map((member, index) => {
    const series = `series-${index % COLORS}`;
    for (const run of segments(member.points, measure)) {
      const xy = run.map(it => [100 - 100 * it.ago / span, 100 - 100 * it.value / top]);
      plot.append(svg('path', { class: `line ${series}`, d: `M${xy.join('L')}h0` }));
    }
    const value = missing.includes(member.id) ? 'unknown' : latest(member.points, measure, unit);
    return h('span', `legend ${series}`, `${member.name} `, h('strong', {}, value));
  });
  return h('section', { className: 'card', ariaLabel: title },
    h('header', {}, h('h2', {}, title), h('span', 'muted', total)),
    h('div', { className: 'chart', ariaHidden: 'true' },
      h('div', 'y-axis', ...[top, top / 2, 0].map(value => h('span', {}, number(value)))),
      h('div', 'plot', plot, ...hoverColumns(members, span, unit, measure)),
      h('div', 'x-axis', h('span', {}, `${span / 60} min ago`), h('span', {}, 'now'))),
    h('div', 'legends', ...legend));
}

/**
 * A strip for each point in time. The style sheet shows its values, so they survive a redraw.
 * @param {NonNullable<Traffic['members']>} members @param {number} span @param {string} unit
 * @param {Measure} measure
 */
function hoverColumns(members, span, unit, measure) {
  return Array.from({ length: span / POINT_SECONDS + 1 }, (_, index) => {
    const ago = span - index * POINT_SECONDS;
    const values = members.flatMap(({ name, points }) => {
      const point = points.find(it => Math.abs(it.ago - ago) <= POINT_SECONDS / 2);
      const value = point && measure(point);
      return typeof value === 'number' ? `${name} ${number(value)}${unit}` : [];
    });
    const column = h('div', ago < span / 2 ? 'late' : '');
    if (values.length) column.dataset.values = [`${duration(ago)} ago`, ...values].join('\n');
    return column;
  });
}
