// The Cluster view: summary, findings, charts and members.

import { badge, emptyState, h, notice, patch } from '../lib/dom.js';
import { duration, number, size } from '../lib/format.js';
import { chart } from './chart.js';
import { findingNotice, problems } from './findings.js';

/** @import { Monitor, Snapshot } from '../api/cluster.js' */

/** The backup process reports its age to the members no more precisely than this. */
const BACKUP_REPORT_SECONDS = 60;

/**
 * @param {Monitor} monitor @param {AbortSignal} signal @returns {import('../lib/route.js').View}
 */
export function clusterView(monitor, signal) {
  const element = h('div', 'stack');
  const [rows, footer] = [h('tbody'), h('div')];
  const columns = ['Name', 'Role', 'Connection', 'Lag (entries)', 'Client URLs', 'ID'];
  const members = h('section', 'card',
    h('header', {}, h('h2', {}, 'Members')),
    h('div', 'scroll', h('table', {},
      h('thead', {}, h('tr', {}, ...columns.map(name => h('th', { scope: 'col' }, name)))), rows)),
    footer);

  function render() {
    const { snapshot } = monitor;
    if (!snapshot) return patch(element, emptyState('Connecting…', 'Waiting for the member.'));
    const sorted = snapshot.members.toSorted((a, b) => (a.name ?? '').localeCompare(b.name ?? ''));
    patch(rows, ...sorted.map(member => memberRow(snapshot, member)));
    patch(footer, memberNote(snapshot));
    const { points = [], missing = [] } = snapshot.traffic ?? {};
    const omitted = sorted.filter(it => it.name && missing.includes(it.id)).map(it => it.name);
    element.classList.toggle('outdated', !monitor.isReachable);
    patch(element,
      snapshot.hasMetrics ? summary(snapshot) : notice('info',
        h('strong', {}, 'A proxy hides the members’ metrics.'),
        ' For lag, disk space and charts, open a member’s client URL below.'),
      ...problems(snapshot).map(findingNotice),
      snapshot.hasMetrics && h('div', 'charts',
        chart('Request rate', '/s', points, ['v2', 'v3']),
        chart('Latency', ' ms', points, ['p50', 'p99'])),
      omitted.length > 0 && h('p', 'muted', `The charts lack ${omitted.join(', ')}.`),
      members);
  }
  monitor.addEventListener('change', render, { signal });
  render();
  return { element };
}

/** @param {string} name @param {string} value @param {string} detail */
const tile = (name, value, detail) => h('section', { className: 'card tile', ariaLabel: name },
  h('h2', {}, name), h('strong', {}, value), h('span', 'muted', detail));

/** @param {Snapshot} snapshot */
function summary({ leader, members, metrics, status }) {
  /** @param {string} name */
  const metric = (name, format = number) => {
    const value = metrics.value(name);
    return value === undefined ? '–' : format(value);
  };
  const quota = metrics.value('etcd_server_quota_backend_bytes') ?? 0;
  const leaderName = members.find(member => member.id === leader)?.name ?? leader ?? 'None';
  return h('div', 'tiles',
    tile('Leader', leaderName, `Term ${metric('quorate_term')}`),
    tile('Keys', metric('etcd_debugging_mvcc_keys_total'),
      `Log index ${metric('etcd_server_proposals_applied_total')}`),
    tile('Live data', metric('quorate_live_bytes', size),
      quota > 0 ? `of a quota of ${size(quota)}` : 'No quota'),
    tile('Free disk space', metric('quorate_disk_free_bytes', size),
      status ? `This member uses ${size(status.dataBytes)}` : 'On this member'),
    backupTile(metrics));
}

/** @param {Snapshot['metrics']} metrics */
function backupTile(metrics) {
  // A continuous backup counts before a snapshot.
  for (const kind of ['Continuous', 'Snapshot']) {
    const age = metrics.value('quorate_backup_age_seconds', { kind: kind.toLowerCase() });
    if (age === undefined) continue;
    const isCurrent = kind === 'Continuous' && age < BACKUP_REPORT_SECONDS;
    return tile('Backup', isCurrent ? 'Under a minute old' : `${duration(age)} old`, kind);
  }
  return tile('Backup', 'None', 'Known to this member');
}

/** @param {Snapshot} snapshot @param {import('../api/types.js').Member} member */
function peerState({ id: self, leader, metrics }, { id, name: peer = '' }) {
  return {
    isConnected: id === self || metrics.value('etcd_network_active_peers', { Remote: id }) !== 0,
    lag: leader === self ? metrics.value('quorate_follower_lag_entries', { peer }) : undefined,
  };
}

/** @param {Snapshot} snapshot @param {import('../api/types.js').Member} member */
function memberRow(snapshot, { id, name, clientURLs, isLearner }) {
  const { isConnected, lag } = peerState(snapshot, { id, name });
  const isLeader = id === snapshot.leader;
  let role = snapshot.leader && isConnected && name ? 'Follower' : 'Voter';
  if (isLearner) role = 'Learner';
  let connection = badge(id === snapshot.id ? 'This member' : 'Connected', 'good');
  if (!isConnected) connection = badge('Unreachable', 'bad');
  if (!snapshot.hasMetrics) connection = badge('Unknown');
  if (!name) connection = badge('Not started', 'warn');
  return h('tr', {},
    h('th', { scope: 'row' }, name || '–'),
    h('td', {}, isLeader ? badge('Leader', 'info') : badge(role)),
    h('td', {}, connection),
    h('td', {}, isLeader || lag === undefined ? '–' : number(lag)),
    h('td', 'mono', ...(clientURLs ?? []).map(url => h('div', {}, consoleLink(url, url)))),
    h('td', 'mono muted', id));
}

/** @param {string} url @param {string} text */
const consoleLink = (url, text) =>
  (/^https?:\/\//.test(url) ? h('a', { href: `${url}/ui/` }, text) : text);

/** @param {Snapshot} snapshot */
function memberNote({ id, leader, members, hasMetrics }) {
  if (!members.length) return h('footer', {}, 'The member list is unavailable.');
  const url = members.find(member => member.id === leader)?.clientURLs?.[0] ?? '';
  return hasMetrics && leader !== null && leader !== id && h('footer', {},
    'Only the leader measures lag. ', consoleLink(url, 'Open the leader’s console'));
}
