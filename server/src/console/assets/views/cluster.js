// The Cluster view: whether the cluster is healthy, its members, the findings and the charts.

import { badge, emptyState, h } from '../lib/dom.js';
import { duration, number, plural, size } from '../lib/format.js';
import { keyed, patch, retained } from '../lib/patch.js';
import { trafficCharts } from './chart.js';
import { eventsCard } from './events.js';
import {
  TONES, findingItem, memberState, noteItem, otherConsoles, problems, verdict,
} from './findings.js';
import { table } from './panel.js';

/** @import { Monitor, Snapshot } from '../api/cluster.js' */
/** @import { Member } from '../api/types.js' */

/** The backup process reports its age to the members no more precisely than this. */
const BACKUP_REPORT_SECONDS = 60;

const COLUMNS = [
  'Member', 'Status', 'Role', 'Lag', 'Free disk', 'Memory', 'Uptime', 'Recent elections',
  'Version', 'ID',
];

/**
 * @param {Monitor} monitor @param {AbortSignal} signal @returns {import('../lib/route.js').View}
 */
export function clusterView(monitor, signal) {
  const element = h('div', 'stack cluster');
  const events = retained(eventsCard(signal));

  function render() {
    const { snapshot, isReachable } = monitor;
    if (!snapshot) return patch(element, emptyState('Connecting…', 'Waiting for the member.'));
    const { text, tone, title = text, cause } = verdict(monitor);
    const serving = snapshot.members.find(it => it.id === snapshot.id)?.name;
    const heading = h('header', `verdict ${cause ? tone : 'good'}`,
      h('div', { role: 'status' }, h('h2', {}, title),
        h('p', {}, cause ?? `As collected by member ${serving}.`), otherConsoles(monitor)),
      ...(isReachable ? summary(snapshot) : []));
    const rows = snapshot.members.map(member =>
      keyed(member.id, (isReachable ? memberRow : silentRow)(snapshot, member)));
    const findings = [
      ...problems(snapshot).map(findingItem),
      ...(snapshot.notes ?? []).filter(it => it.check !== 'tolerance').map(noteItem),
    ];
    element.classList.toggle('outdated', !isReachable);
    patch(element,
      h('section', { className: 'card', ariaLabel: 'Members' },
        heading, h('div', 'scroll', table(COLUMNS, h('tbody', {}, ...rows)))),
      findings.length > 0 && h('section', { className: 'card', ariaLabel: 'Findings' },
        h('ul', 'findings', ...findings)),
      snapshot.traffic && trafficCharts(snapshot.traffic), events);
  }
  monitor.addEventListener('change', render, { signal });
  render();
  return { element };
}

/** @param {number | null | undefined} value */
const known = (value, format = number) => (typeof value === 'number' ? format(value) : '–');

/** @param {string} name @param {string} value @param {string} detail */
const tile = (name, value, detail) => h('section', { className: 'tile', ariaLabel: name },
  h('h3', {}, name), h('strong', {}, value), h('span', {}, detail));

/** @param {Snapshot} snapshot */
function summary({ leader, members, tolerance }) {
  const [newest] = members.toSorted((a, b) => (b.applied ?? -1) - (a.applied ?? -1));
  const { term, keys, applied, liveBytes, quotaBytes } = newest;
  const leaderName = members.find(member => member.id === leader)?.name ?? 'None';
  return [
    tile('Leader', leaderName, `Term ${known(term)}`),
    tolerance && tile('Can fail', plural(tolerance.failures, 'more member'),
      `${tolerance.healthyVoters} of ${plural(tolerance.voters, 'voter')} in service`),
    tile('Keys', known(keys), `Log index ${known(applied)}`),
    tile('Live data', known(liveBytes, size), quotaBytes ? `of ${size(quotaBytes)}` : 'No quota'),
    backupTile(members),
  ];
}

/** @param {Member[]} members */
function backupTile(members) {
  const continuous = Math.min(...members.map(it => it.continuousBackupAgeSeconds ?? Infinity));
  const snapshot = Math.min(...members.map(it => it.snapshotAgeSeconds ?? Infinity));
  if (continuous < BACKUP_REPORT_SECONDS) return tile('Backup', 'Under a minute old', 'Continuous');
  if (continuous < Infinity) return tile('Backup', `${duration(continuous)} old`, 'Continuous');
  if (snapshot < Infinity) return tile('Backup', `${duration(snapshot)} old`, 'Snapshot');
  return tile('Backup', 'None', 'reported');
}

/**
 * While the serving member is silent, no member's state is known.
 * @param {Snapshot} snapshot @param {Member} member
 */
function silentRow(snapshot, { id, name }) {
  const state = id === snapshot.id ? badge('Not responding', 'bad') : badge('Unknown');
  return h('tr', {}, h('th', { scope: 'row' }, name || '–'), h('td', {}, state),
    ...COLUMNS.slice(2, -1).map(() => h('td', {}, '–')), h('td', 'mono muted', id));
}

/** @param {Snapshot} snapshot @param {Member} member */
function memberRow(snapshot, member) {
  const { id, leaderPriority, diskTotalBytes, oldestDiskOperationSeconds: stalled } = member;
  const { text, tone } = memberState(snapshot, member);
  const own = problems(snapshot).filter(it => it.member === id && it.severity !== 'unknown');
  let role = snapshot.leader && !member.error ? 'Follower' : 'Voter';
  if (member.isLearner) role = 'Learner';
  /** @param {string} detail */
  const note = detail => h('span', 'muted', ` ${detail}`);
  return h('tr', tone === 'bad' ? 'bad' : '',
    h('th', { scope: 'row' }, member.name || '–'),
    h('td', { title: member.error ?? '' }, badge(text, tone), ' ', tone === 'good' && own.length > 0
      && badge(plural(own.length, 'finding'), TONES[own[0].severity])),
    h('td', {}, id === snapshot.leader ? badge('Leader', 'info') : role,
      Boolean(leaderPriority) && note(`priority ${leaderPriority}`)),
    h('td', { title: 'Log entries behind the leader' }, known(member.lag)),
    h('td', {}, known(member.diskFreeBytes, size), ' ', stalled && stalled >= 2
      ? badge(`stalled ${duration(stalled)}`, 'bad')
      : Boolean(diskTotalBytes) && note(`of ${known(diskTotalBytes, size)}`)),
    h('td', {}, known(member.memoryBytes, size)),
    h('td', {}, known(member.uptimeSeconds, duration)),
    h('td', {}, known(member.recentElections)),
    h('td', 'muted', member.version ?? '–'),
    h('td', 'mono muted', id));
}
